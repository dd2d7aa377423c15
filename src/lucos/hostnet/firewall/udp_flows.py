"""Deletes stale UDP conntrack entries of published ports.

NAT decides at a flow's first packet, and UDP flows never close. So a client that keeps sending would stay
bound to a VM that no longer exists, or to the host itself if it started before the port was published. Once
its entry is deleted, the rules apply again. Source: include/uapi/linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from lucos.actors.links import Arrange
from lucos.common.errors import LucError
from lucos.hostnet.firewall import netlink
from lucos.hostnet.firewall.published_rules import target_of
from lucos.hostnet.programs import read
from lucos.model.ve.network import UDP

log = logging.getLogger("lucos.links")

# In a migration there can be a moment in which no host reports the VM.
GRACE_S = 3.0

_GET, _DELETE = 1 << 8 | 1, 1 << 8 | 2
_ORIGINAL, _REPLY, _ID, _ZONE, _FILTER = 1, 2, 12, 18, 25
_ADDRESSES, _PORTS = 1, 2
_PROTOCOL, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_ORIGINAL_FLAGS, _BY_PROTOCOL = 1, 1 << 3
_UDP = bytes([socket.IPPROTO_UDP])

End = tuple[bytes, int]
"""A packed address and a port."""


class Way(NamedTuple):
    """The published `port` leads to the VM `to`."""

    port: int
    to: End


class UdpFlows:
    def __init__(self) -> None:
        self._ways: set[Way] = set()
        self._leaving: dict[Way, asyncio.TimerHandle] = {}
        self._own: set[bytes] = set()  # this host's addresses in the networks of VEs
        self._settled = False
        self._first: asyncio.TimerHandle | None = None
        self._due = False
        self._task: asyncio.Task[None] | None = None

    def follow(self, request: Arrange) -> None:
        """Schedule the removal of stale flows. Call this after the request's rules are loaded."""
        before, later = self._ways, asyncio.get_running_loop().call_later
        self._ways = {
            Way(port.port, (ip_address(address).packed, at))
            for port in request.passing
            if port.protocol == UDP
            for address, at in map(target_of, (*port.to, *port.farther))
        }
        self._own = {
            ip_interface(own).ip.packed for s in request.segments for own in (s.host, s.host6) if own
        }
        for way in self._ways & self._leaving.keys():
            self._leaving.pop(way).cancel()
        for way in before - self._ways:
            self._leaving[way] = later(GRACE_S, self._left, way)
        if self._ways - before:
            self._sweep()
        if self._ways and not self._first:  # a new agent may not know all VMs yet
            self._first = later(GRACE_S, self._left, None)

    async def close(self) -> None:
        for timer in filter(None, (self._first, *self._leaving.values())):
            timer.cancel()
        self._due = False
        if self._task:
            await self._task

    def _left(self, way: Way | None) -> None:
        self._settled = True
        if way:
            del self._leaving[way]
        self._sweep()

    def _sweep(self) -> None:
        self._due = True
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._keep_sweeping())

    async def _keep_sweeping(self) -> None:
        while self._due:
            self._due = False
            try:
                links = await read("ip", "address", "show")
                local = {ip_address(a["local"]).packed for link in links for a in link["addr_info"] if a}
                await asyncio.to_thread(_forget, self._judge(local))
            except (LucError, OSError) as error:
                log.warning("UDP flows may stay with VMs that do not answer: %s", error)

    def _judge(self, local: set[bytes]) -> Callable[[End, End, End], bool]:
        ways, own = self._ways | self._leaving.keys(), self._own if self._settled else set()
        ports = {(way.port, len(way.to[0])) for way in self._ways}

        def is_wrong(called: End, answering: End, answered: End) -> bool:
            if called == answering:
                return called[0] in local and (called[1], len(called[0])) in ports
            return answered[0] in own and Way(called[1], answering) not in ways

        return is_wrong


def _forget(is_wrong: Callable[[End, End, End], bool]) -> None:
    """Delete flows, judged by the destination of their packets and by both ends of the replies."""
    only_udp = {
        _ORIGINAL | netlink.NESTED: netlink.packed(
            {_PORTS | netlink.NESTED: netlink.packed({_PROTOCOL: _UDP})}
        ),
        _FILTER | netlink.NESTED: netlink.packed({_ORIGINAL_FLAGS: struct.pack("=I", _BY_PROTOCOL)}),
    }
    with netlink.netfilter_socket() as listing, netlink.netfilter_socket() as deleting:
        for family in (socket.AF_INET, socket.AF_INET6):
            netlink.ask(listing, _GET, netlink.DUMP, netlink.packed(only_udp), family)
            for flow in netlink.answers(listing):
                original, reply = _ends(flow[_ORIGINAL]), _ends(flow[_REPLY])
                if original and reply and is_wrong(original[1], *reply):
                    which = {name: flow[name] for name in (_ID, _ZONE) if name in flow}
                    which[_ORIGINAL | netlink.NESTED] = flow[_ORIGINAL]
                    netlink.ask(deleting, _DELETE, netlink.ACK, netlink.packed(which), family)
                    with suppress(FileNotFoundError):  # it has just expired
                        list(netlink.answers(deleting))


def _ends(direction: bytes) -> tuple[End, End] | None:
    """The source and destination of one direction of a UDP flow."""
    parts = netlink.attributes(direction)
    ports = netlink.attributes(parts[_PORTS])
    if ports[_PROTOCOL] != _UDP:
        return None
    source, destination = (address for _, address in sorted(netlink.attributes(parts[_ADDRESSES]).items()))
    return (source, int.from_bytes(ports[_SOURCE_PORT])), (
        destination,
        int.from_bytes(ports[_DESTINATION_PORT]),
    )
