"""Sets up this host's LANs when the agent starts, and repairs them when other programs change them.

`lan_bridges` and `lan_trial` make the changes, in separate processes.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from lucos.common.errors import OperationFailed, Refused
from lucos.common.file_locks import try_lock
from lucos.hostnet.lan_bridges import settled
from lucos.hostnet.lan_trial import KEEP, Verdict
from lucos.hostnet.taps import lan_bridge

log = logging.getLogger("lucos.lans")

# RTMGRP_LINK and RTMGRP_IPV4_IFADDR of include/uapi/linux/rtnetlink.h: links and addresses that change.
_GROUPS = 0x1 | 0x10
_HEADER = struct.Struct("=IHHII")
_INDEX = struct.Struct("=4xi")
_RECEIVE_BYTES = 1 << 16
# A reconfiguration comes as a burst of changes. Wait this long for its end.
_SETTLE_S = 1.0


class Lans:
    """`complain(text)` is called when a LAN fails. A process that changes LANs holds the file `lock`."""

    def __init__(self, lock: Path, complain: Callable[[str], None]) -> None:
        self._lock = lock
        self._complain = complain
        self._watching: asyncio.Task[None] | None = None
        self.devices: dict[str, str] = {}
        """The interface of each LAN that was set up."""
        self.failed: dict[str, list[str]] = {}
        """The error and hint of each LAN that the start or the last repair could not set up."""

    async def start(self, wanted: Mapping[str, str]) -> None:
        """Set up these LANs (name -> interface), and remove all others."""
        async with self._turn() as lock:
            left = {name for _, name in socket.if_nameindex() if name.startswith(lan_bridge(""))}
            if left != {*map(lan_bridge, wanted)} or not await asyncio.to_thread(settled, wanted):
                await self._arrange(wanted, lock)
        self.devices = {lan: device for lan, device in wanted.items() if lan not in self.failed}
        self._start_watching()

    def _start_watching(self) -> None:
        if self.devices and not self._watching:
            changes = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            changes.setblocking(False)
            changes.bind((0, _GROUPS))
            self._watching = asyncio.create_task(self._watch(changes))

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[int]:
        """Wait for other changes, including the rollback that a dead agent has left running."""
        self._lock.parent.mkdir(parents=True, exist_ok=True)
        with self._lock.open("a") as file:
            while not try_lock(file):
                await asyncio.sleep(_SETTLE_S / 5)
            yield file.fileno()

    @asynccontextmanager
    async def trial(self, lan: str, device: str) -> AsyncIterator[None]:
        """Move a LAN to `device` ("" removes it). The change is rolled back unless the block succeeds.

        Raises `Refused`, or `OperationFailed` if the attempt may have disturbed the host's traffic.
        """
        async with self._turn() as lock:
            process = await _spawn("lan_trial", lock, lan, self.devices.get(lan, ""), device)
            assert process.stdin
            assert process.stdout
            try:
                if line := await process.stdout.readline():
                    if (verdict := Verdict(*json.loads(line))).error:
                        raise (OperationFailed if verdict.disruptive else Refused)(
                            verdict.error, hint=verdict.hint
                        )
                    yield
                    process.stdin.write(KEEP.encode())
            finally:
                process.stdin.close()
                if rest := b"".join(await process.communicate()):
                    log.error("the trial of the LAN %s: %s", lan, rest.decode(errors="replace"))
                    self._complain(f"the LAN {lan} may not have been rolled back; the agent's log says more")
            if process.returncode:
                raise OperationFailed("the trial ended early", hint="the agent's log says more")
            self.devices = {name: port for name, port in (self.devices | {lan: device}).items() if port}
            self.failed.pop(lan, None)
        self._start_watching()

    async def close(self) -> None:
        """Stop watching. The LANs stay as they are."""
        if self._watching:
            self._watching.cancel()
            with suppress(asyncio.CancelledError):
                await self._watching

    async def _arrange(self, wanted: Mapping[str, str], lock: int) -> None:
        process = await _spawn("lan_bridges", lock, json.dumps(dict(wanted)))
        output, errors = await process.communicate()
        before = self.failed
        if process.returncode:
            log.error("the LANs of this host could not be set up: %s", errors.decode(errors="replace"))
            self.failed = {lan: ["it could not be set up", "the agent's log says more"] for lan in wanted}
        else:
            self.failed = json.loads(output)
        for lan, (why, hint) in self.failed.items():
            if lan not in before:
                self._complain(f"the LAN {lan}: {why}{f' ({hint})' if hint else ''}")

    async def _watch(self, changes: socket.socket) -> None:
        """Repair the ready LANs whenever one of their interfaces changes."""
        loop = asyncio.get_running_loop()
        with changes:
            while True:
                try:
                    data = await loop.sock_recv(changes, _RECEIVE_BYTES)
                except OSError:
                    data = b""  # the socket's buffer overflowed, so changes were lost
                if data and not self._concerns(data):
                    continue
                await asyncio.sleep(_SETTLE_S)
                with suppress(BlockingIOError):
                    while changes.recv(_RECEIVE_BYTES):
                        pass
                # A repair causes netlink messages too. They trigger one more pass, which changes nothing.
                async with self._turn() as lock:
                    if self.failed or not await asyncio.to_thread(settled, self.devices):
                        await self._arrange(self.devices, lock)

    def _concerns(self, data: bytes) -> bool:
        """Whether these netlink messages concern an interface of a LAN."""
        names = {name for device in self.devices.values() for name in (device, device.rpartition(".")[0])}
        while len(data) >= _HEADER.size + _INDEX.size:
            length = max(_HEADER.unpack_from(data)[0], _HEADER.size)
            with suppress(OSError):
                if socket.if_indextoname(_INDEX.unpack_from(data, _HEADER.size)[0]) in names:
                    return True
            data = data[(length + 3) & ~3 :]
        return False


async def _spawn(module: str, lock: int, *arguments: str) -> asyncio.subprocess.Process:
    """In its own session, the process finishes even if the agent is stopped meanwhile."""
    pipe, command = asyncio.subprocess.PIPE, (sys.executable, "-m", f"lucos.hostnet.{module}", *arguments)
    return await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True, pass_fds=[lock]
    )
