"""`/v1/socket`: a WebSocket that carries one connection of the agent's socket, byte for byte."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from starlette.websockets import WebSocket, WebSocketDisconnect

from lucos.api.web import END
from lucos.common.streams import copy_stream
from lucos.common.tasks import running
from lucos.web.agent_link import AgentLink
from lucos.web.clients import subprotocols_of

SUBPROTOCOL = "luc"


async def carry(client: WebSocket, link: AgentLink) -> None:
    async def inward() -> None:
        ended = False
        while (message := await client.receive())["type"] == "websocket.receive":
            if message.get("text") == END:
                ended = True
                link.finish()
            elif not ended:
                ended = not await link.write(message.get("bytes") or message.get("text", "").encode())

    async def outward() -> None:
        with suppress(WebSocketDisconnect, RuntimeError):  # the client has gone
            await copy_stream(link.read, client.send_bytes)
            await client.close()

    await client.accept(SUBPROTOCOL if SUBPROTOCOL in subprotocols_of(client) else None)
    async with running(inward(), outward()) as both:
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
