"""Relays raw bytes between a client and a guest, for consoles and forwarded ports."""

from __future__ import annotations

import asyncio

from lucos.common.jsonlines import encode_line
from lucos.common.streams import ByteStream, copy_stream
from lucos.common.tasks import cancel_and_wait

OPENED = encode_line({"ok": True, "result": None})
"""The success reply to a client. The guest's raw bytes follow it."""


async def pump(client: ByteStream, guest: ByteStream, linger_s: float = 0.0) -> None:
    """Relay bytes both ways until either side closes, then close `guest`.

    With `linger_s`, the client's EOF only half-closes `guest`, which is read until idle for that long.
    """

    async def send() -> None:
        await copy_stream(client.read, guest.write)
        if linger_s:
            await guest.finish()

    sending, hearing = asyncio.ensure_future(send()), asyncio.ensure_future(guest.read())
    try:
        while linger_s or not sending.done():
            await asyncio.wait({sending, hearing}, return_when=asyncio.FIRST_COMPLETED)
            if not hearing.done():
                await asyncio.wait({hearing}, timeout=linger_s)
            if not hearing.done() or not (data := hearing.result()):
                return
            await client.write(data)
            hearing = asyncio.ensure_future(guest.read())
    finally:
        await cancel_and_wait(sending, hearing)
        await guest.close()
