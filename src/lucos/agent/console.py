"""The serial line and the screen of a guest, carried raw between a client's socket and the guest's host."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import Protocol, cast

from lucos.agent.parts import Parts
from lucos.errors import LucError

READ_BYTES = 65536


class ByteStream(Protocol):
    async def read(self) -> bytes: ...
    async def write(self, data: bytes) -> None: ...
    async def finish(self) -> None:
        """Nothing more will be written."""

    async def close(self) -> None: ...


class _Terminal:
    """The open pty of a guest's serial line."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._loop = asyncio.get_running_loop()
        os.set_blocking(fd, False)

    async def read(self) -> bytes:
        while True:
            try:
                return os.read(self._fd, READ_BYTES)
            except BlockingIOError:
                await self._ready(self._loop.add_reader, self._loop.remove_reader)
            except OSError:  # the guest has ended
                return b""

    async def write(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:
                await self._ready(self._loop.add_writer, self._loop.remove_writer)

    async def finish(self) -> None:
        pass

    async def _ready(self, add, remove) -> None:  # type: ignore[no-untyped-def]
        ready = asyncio.Event()
        add(self._fd, ready.set)
        try:
            await ready.wait()
        finally:
            remove(self._fd)

    async def close(self) -> None:
        os.close(self._fd)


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


async def _copy(source: ByteStream, sink: ByteStream) -> None:
    while data := await source.read():
        await sink.write(data)


async def join(one: ByteStream, other: ByteStream) -> None:
    """Carry bytes both ways until either end closes, then close `other`."""
    copies = {asyncio.ensure_future(_copy(one, other)), asyncio.ensure_future(_copy(other, one))}
    try:
        done, _ = await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        for copy in done:
            copy.result()
    finally:
        for copy in copies:
            copy.cancel()
        await asyncio.gather(*copies, return_exceptions=True)
        await other.close()


async def open_line(agent: Parts, kind: str, vm: str) -> ByteStream:
    """The `console` or the `screen` of a VM on this host."""
    if kind == "console":
        return _Terminal(await agent.hypervisor.console(vm))
    return SocketStream(*await asyncio.open_unix_connection(sock=await agent.hypervisor.screen(vm)))


async def pump(agent: Parts, kind: str, vm: str, node: str, client: ByteStream) -> None:
    """Answer `console` or `screen`: the line `ok`, then the raw bytes of `vm` on `node`."""
    line = await (
        open_line(agent, kind, vm) if node == agent.node else agent.transport.tunnel(node, kind, vm)
    )
    try:
        # A VNC server sends first. Wait for that, so a refusal by the other host is raised before `ok`.
        greeting = await line.read() if kind == "screen" else b""
        await client.write(b'{"ok": true, "result": null}\n' + greeting)
    except BaseException:
        await line.close()
        raise
    with suppress(LucError, OSError):  # the client would take an error's JSON for the guest's bytes
        await join(client, line)
