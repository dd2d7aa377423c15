"""Streams of bytes in asyncio, and relays between two of them."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Protocol, cast

from lucos.common.errors import Unreachable
from lucos.common.tasks import cancel_and_wait, running

READ_BYTES = 65536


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


class RawStream:
    """Unlike an asyncio transport, it can still read the answer after a write has failed."""

    def __init__(self, connection: socket.socket, read_bytes: int = READ_BYTES) -> None:
        connection.setblocking(False)
        self._socket = connection
        self._read_bytes = read_bytes

    async def read(self) -> bytes:
        with suppress(ConnectionResetError):
            return await asyncio.get_running_loop().sock_recv(self._socket, self._read_bytes)
        return b""

    async def write(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def finish(self) -> None:
        self._socket.shutdown(socket.SHUT_WR)

    async def close(self) -> None:
        self._socket.close()


@asynccontextmanager
async def closed_after(stream: ByteStream) -> AsyncIterator[ByteStream]:
    try:
        yield stream
    finally:
        await stream.close()


@asynccontextmanager
async def closed_on_error(stream: ByteStream) -> AsyncIterator[ByteStream]:
    try:
        yield stream
    except BaseException:
        await stream.close()
        raise


async def copy_stream(
    read: Callable[[], Awaitable[bytes]],
    write: Callable[[bytes], Awaitable[object]],
    due_s: Callable[[int], float] | None = None,
) -> None:
    """Copy until EOF. `due_s` limits the rate: it gets each size, and returns the time of the next read."""
    while data := await read():
        await write(data)
        # Also without a limit, a disk transfer must not starve other tasks.
        await asyncio.sleep(due_s(len(data)) - time.monotonic() if due_s else 0)


async def feed(client: ByteStream, server: ByteStream, due_s: Callable[[int], float] | None = None) -> None:
    """Copy all that the client sends, and half-close `server`. Raises only the client's errors."""

    async def write(data: bytes) -> None:
        with suppress(OSError, Unreachable):  # the answer says why the server has stopped reading
            await server.write(data)

    await copy_stream(client.read, write, due_s)
    with suppress(OSError, Unreachable):
        await server.finish()


async def relay(client: ByteStream, server: ByteStream, due_s: Callable[[int], float] | None = None) -> None:
    """Copy bytes both ways until the server ends its answer. Raises if either connection is lost."""
    directions = feed(client, server, due_s), copy_stream(server.read, client.write)
    async with running(*directions) as (sending, receiving):
        await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        if not receiving.done():
            await sending
        await receiving


async def pump(client: ByteStream, server: ByteStream, linger_s: float = 0.0) -> None:
    """Relay bytes both ways until either side closes, then close `server`.

    With `linger_s`, the client's EOF only half-closes `server`, which is read until idle for that long.
    Unlike `relay`, it suits a server that may never end its answer, such as a guest's console.
    """

    async def send() -> None:
        await copy_stream(client.read, server.write)
        if linger_s:
            await server.finish()

    sending, hearing = asyncio.ensure_future(send()), asyncio.ensure_future(server.read())
    try:
        while linger_s or not sending.done():
            await asyncio.wait({sending, hearing}, return_when=asyncio.FIRST_COMPLETED)
            if not hearing.done():
                await asyncio.wait({hearing}, timeout=linger_s)
            if not hearing.done() or not (data := hearing.result()):
                return
            await client.write(data)
            hearing = asyncio.ensure_future(server.read())
    finally:
        await cancel_and_wait(sending, hearing)
        await server.close()
