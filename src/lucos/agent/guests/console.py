"""Relays a guest's serial or graphical console between a client's socket and the guest's host."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import ClassVar

from lucos.common.errors import LucError
from lucos.common.jsonlines import OPENED
from lucos.common.streams import READ_BYTES, ByteStream, SocketStream, closed_on_error, pump
from lucos.control.components import AgentComponents

BACKLOG_BYTES_MAX = 256 * 1024
"""A client that lags by more than this loses the oldest output."""


class Terminal:
    """The open pty of a guest's serial console, for one client.

    A pty delivers each byte to one reader, whose client may be gone. So each reader copies to the others.
    """

    _open: ClassVar[set[Terminal]] = set()

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._device = os.fstat(fd)
        self._loop = asyncio.get_running_loop()
        self._backlog = b""
        self._readable = asyncio.Event()
        os.set_blocking(fd, False)
        self._open.add(self)

    async def read(self) -> bytes:
        while not self._backlog:
            try:
                if not (data := os.read(self._fd, READ_BYTES)):
                    return b""
                self._share(data)
            except BlockingIOError:
                await self._ready(self._loop.add_reader, self._loop.remove_reader, self._readable)
            except OSError:  # the guest has ended
                return b""
        data, self._backlog = self._backlog[:READ_BYTES], self._backlog[READ_BYTES:]
        return data

    def _share(self, data: bytes) -> None:
        for viewer in self._open:
            if os.path.samestat(viewer._device, self._device):
                viewer._backlog = (viewer._backlog + data)[-BACKLOG_BYTES_MAX:]
                viewer._readable.set()

    async def write(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:
                await self._ready(self._loop.add_writer, self._loop.remove_writer, asyncio.Event())

    async def finish(self) -> None:
        pass

    async def _ready(self, add, remove, ready: asyncio.Event) -> None:  # type: ignore[no-untyped-def]
        ready.clear()
        add(self._fd, ready.set)
        try:
            await ready.wait()
        finally:
            remove(self._fd)

    async def close(self) -> None:
        self._open.discard(self)
        os.close(self._fd)


async def open_line(agent: AgentComponents, kind: str, vm: str) -> ByteStream:
    """Open the serial (`console`) or graphical (`screen`) console of a VM on this host."""
    if kind == "console":
        return Terminal(await agent.hypervisor.console(vm))
    return SocketStream(*await asyncio.open_unix_connection(sock=await agent.hypervisor.screen(vm)))


async def serve_line(agent: AgentComponents, kind: str, vm: str, node: str, client: ByteStream) -> None:
    """Answer `console` or `screen`: the line `ok`, then the raw bytes of `vm` on `node`."""
    line = await (
        open_line(agent, kind, vm) if node == agent.node else agent.transport.tunnel(node, kind, vm)
    )
    async with closed_on_error(line):
        # A VNC server sends first. Wait for that, so a refusal by the other host is raised before `ok`.
        greeting = await line.read() if kind == "screen" else b""
        await client.write(OPENED + greeting)
    with suppress(LucError, OSError):  # the client would take an error's JSON for the guest's bytes
        await pump(client, line)
