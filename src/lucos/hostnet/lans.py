"""Sets up this host's LANs when the agent starts, and repairs them when other programs change them.

`lan_bridges` makes the changes, in a separate process.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import struct
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress

from lucos.hostnet.lan_bridges import settled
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
    """`wanted` maps each LAN's name to its interface. `complain(text)` is called when a LAN fails."""

    def __init__(self, wanted: Mapping[str, str], complain: Callable[[str], None]) -> None:
        self._wanted = wanted
        self._complain = complain
        self._failed: dict[str, list[str]] = {}
        self._watching: asyncio.Task[None] | None = None
        self.ready: tuple[str, ...] = ()

    async def start(self) -> None:
        """Set up the LANs. Afterwards `ready` names those that work."""
        left = {name for _, name in socket.if_nameindex() if name.startswith(lan_bridge(""))}
        if left == {*map(lan_bridge, self._wanted)} and await asyncio.to_thread(settled, self._wanted):
            self.ready = tuple(sorted(self._wanted))
        elif self._wanted or left:
            self.ready = await self._arrange(self._wanted)
        if self.ready:
            changes = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            changes.setblocking(False)
            changes.bind((0, _GROUPS))
            self._watching = asyncio.create_task(self._watch(changes))

    async def close(self) -> None:
        """Stop watching. The LANs stay as they are."""
        if self._watching:
            self._watching.cancel()
            with suppress(asyncio.CancelledError):
                await self._watching

    async def _arrange(self, wanted: Mapping[str, str]) -> tuple[str, ...]:
        """Set up these LANs and remove all others. Return those that work."""
        command = [sys.executable, "-m", "lucos.hostnet.lan_bridges", json.dumps(dict(wanted))]
        pipe = asyncio.subprocess.PIPE
        # In its own session, the process finishes even if the agent is stopped meanwhile.
        process = await asyncio.create_subprocess_exec(
            *command, stdout=pipe, stderr=pipe, start_new_session=True
        )
        output, errors = await process.communicate()
        if process.returncode:
            log.error("the LANs of this host could not be set up: %s", errors.decode(errors="replace"))
            self._complain("the LANs of this host could not be set up; the agent's log says more")
            return ()
        before, self._failed = self._failed, json.loads(output)
        for lan, (why, hint) in self._failed.items():
            if lan not in before:
                self._complain(f"the LAN {lan}: {why}{f' ({hint})' if hint else ''}")
        return tuple(sorted(wanted.keys() - self._failed.keys()))

    async def _watch(self, changes: socket.socket) -> None:
        """Repair the ready LANs whenever one of their interfaces changes."""
        loop = asyncio.get_running_loop()
        ready = {lan: self._wanted[lan] for lan in self.ready}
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
                await self._arrange(ready)

    def _concerns(self, data: bytes) -> bool:
        """Whether these netlink messages concern an interface of a LAN."""
        names = {*self._wanted.values()}
        while len(data) >= _HEADER.size + _INDEX.size:
            length = max(_HEADER.unpack_from(data)[0], _HEADER.size)
            with suppress(OSError):
                if socket.if_indextoname(_INDEX.unpack_from(data, _HEADER.size)[0]) in names:
                    return True
            data = data[(length + 3) & ~3 :]
        return False
