"""Adopts the targets that other sites offer, and connects this host's processes to them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import NoneType

import msgspec

from lucos.backups.control.offer_server import ADOPT, KEY, OBJECTS, SILENCE_S, OfferServer
from lucos.backups.operations.offers import adopt_offers, gateway_socket
from lucos.backups.operations.run import SCHEDULER
from lucos.common.errors import LucError
from lucos.common.streams import ByteStream, SocketStream, closed_after, closed_on_error, relay
from lucos.control.components import AgentComponents
from lucos.control.context import Context, drop_event
from lucos.control.controller import Controller
from lucos.control.federation.link import decode, site_timeout, unreachable
from lucos.control.federation.resumption import STREAMS_PER_CELL_MAX
from lucos.disks.mirrors.transfer import Throttle
from lucos.model.ve.backup import REMOTE
from lucos.storage.repository.site_store import FRAMES, Reply, framed

REDIRECTS_MAX = 2


class SiteTargets(Controller):
    name = "site-backup-targets"
    period_s = 10.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, self._context = agent, Context(agent, SCHEDULER, drop_event)
        self._listener: asyncio.Server | None = None
        self._streams = asyncio.Semaphore(STREAMS_PER_CELL_MAX // 2)
        self._throttle = Throttle(agent.config.images.standby_mbps * 1e6 / 8)
        server = OfferServer(agent)
        agent.sites.answer(KEY, str, server.key_for)
        agent.sites.serve(OBJECTS, server.serve)
        agent.sites.answer(ADOPT, NoneType, lambda *_: self._adopt())

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated

    def cancel(self) -> None:
        super().cancel()
        if self._listener:
            self._listener.close()

    async def step(self) -> None:
        await self._adopt()

    async def _adopt(self) -> dict[str, str]:
        if not self._listener:
            path = gateway_socket(self._agent)
            self._listener = await asyncio.start_unix_server(self._accept, path, start_serving=False)
            path.chmod(0o600)
            await self._listener.start_serving()
        return await adopt_offers(self._context)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.spawn(self._carry(SocketStream(reader, writer)))

    async def _carry(self, client: ByteStream) -> None:
        with suppress(LucError, OSError):  # the client repeats its call
            async with closed_after(client), self._streams:
                if not (hello := await FRAMES.receive(client.read, bytearray())):
                    return
                try:
                    server = await self._connect(*hello.body.decode().removeprefix(REMOTE).split("/"))
                except LucError as error:
                    await client.write(framed(Reply.of(error)))
                    return
                async with closed_after(server):
                    await client.write(framed(Reply()))
                    await relay(client, server, self._throttle.due_s)

    async def _connect(self, site: str, target: str) -> ByteStream:
        address = ""
        for _ in range(1 + REDIRECTS_MAX):
            stream = await self._agent.sites.open(site, OBJECTS, address, resumable=True)
            async with closed_on_error(stream), site_timeout(site, SILENCE_S):
                await stream.write(msgspec.json.encode(target))
                if not (address := decode(await stream.read(), str)):
                    return stream
            await stream.close()
        raise unreachable(site, f"the runner of {target} keeps changing")
