"""The serial line and the screen of a guest, carried raw between a client's socket and the guest's host."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from lucos.agent.components import AgentComponents
from lucos.agent.guests.streams import OPENED, READ_BYTES, ByteStream, SocketStream, pump
from lucos.errors import LucError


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


async def open_line(agent: AgentComponents, kind: str, vm: str) -> ByteStream:
    """The `console` or the `screen` of a VM on this host."""
    if kind == "console":
        return _Terminal(await agent.hypervisor.console(vm))
    return SocketStream(*await asyncio.open_unix_connection(sock=await agent.hypervisor.screen(vm)))


async def serve_line(agent: AgentComponents, kind: str, vm: str, node: str, client: ByteStream) -> None:
    """Answer `console` or `screen`: the line `ok`, then the raw bytes of `vm` on `node`."""
    line = await (
        open_line(agent, kind, vm) if node == agent.node else agent.transport.tunnel(node, kind, vm)
    )
    try:
        # A VNC server sends first. Wait for that, so a refusal by the other host is raised before `ok`.
        greeting = await line.read() if kind == "screen" else b""
        await client.write(OPENED + greeting)
    except BaseException:
        await line.close()
        raise
    with suppress(LucError, OSError):  # the client would take an error's JSON for the guest's bytes
        await pump(client, line)
