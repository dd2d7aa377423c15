"""Relays raw bytes between a client and a guest, for consoles and forwarded ports."""

from __future__ import annotations

import asyncio
from typing import Protocol, cast

from lucos.common.jsonlines import encode_line

READ_BYTES = 65536
OPENED = encode_line({"ok": True, "result": None})
"""The success reply to a client. The guest's raw bytes follow it."""


class ByteStream(Protocol):
    async def read(self) -> bytes: ...
    async def write(self, data: bytes) -> None: ...
    async def finish(self) -> None:
        """Half-close: signal the end of writing."""

    async def close(self) -> None: ...


class SocketStream:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        return await self._reader.read(READ_BYTES)

    async def write(self, data: bytes) -> None:
        self._writer.write(data)
        await self._writer.drain()

    def lend(self) -> int:
        """Stop reading, so that a child process can. Returns the descriptor, which stays this stream's."""
        cast(asyncio.Transport, self._writer.transport).pause_reading()
        return int(self._writer.get_extra_info("socket").fileno())

    async def finish(self) -> None:
        if self._writer.can_write_eof():
            self._writer.write_eof()

    async def close(self) -> None:
        self._writer.close()


async def pump(client: ByteStream, guest: ByteStream, linger_s: float = 0.0) -> None:
    """Relay bytes both ways until either side closes, then close `guest`.

    With `linger_s`, the client's EOF only half-closes `guest`, which is read until idle for that long.
    """

    async def send() -> None:
        while data := await client.read():
            await guest.write(data)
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
        sending.cancel()
        hearing.cancel()
        await asyncio.gather(sending, hearing, return_exceptions=True)
        await guest.close()
