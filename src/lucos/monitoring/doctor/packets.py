"""Sends test packets to another host's VXLAN port, to check reachability and the path's MTU.

The kernel owns that port once a VE has a network, so a raw socket listens. It receives only what the host's
firewall admits. The packets begin with zeros, which VXLAN ignores.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from lucos.hostnet.firewall.host_rules import VXLAN_PORT

_MARK = bytes(8) + b"luc doctor"
_UDP_BYTES = 8
_HEADER_BYTES = {socket.AF_INET: 20, socket.AF_INET6: 40}
# Linux's PMTUDISC_PROBE: never fragment, and ignore the kernel's cached path MTU.
_NEVER_CUT = {
    socket.AF_INET: (socket.IPPROTO_IP, 10, 3),
    socket.AF_INET6: (socket.IPPROTO_IPV6, 23, 3),
}


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class PacketListener:
    """A context manager that receives test packets from `address`.

    `longest_bytes` is -1 without permission to listen. `own` is the local address to bind, if the route to
    `address` does not determine it.
    """

    def __init__(self, address: str, own: str = "") -> None:
        self._address, self._own = address, own
        self._family = _family(address)
        self._socket: socket.socket | None = None
        self.longest_bytes = -1

    def __enter__(self) -> PacketListener:
        with suppress(OSError):
            self._socket = socket.socket(self._family, socket.SOCK_RAW, socket.IPPROTO_UDP)
            self._socket.setblocking(False)
            if self._own:
                self._socket.bind((self._own, 0))
            self._socket.connect((self._address, 0))
            asyncio.get_running_loop().add_reader(self._socket, self._hear, self._socket)
            self.longest_bytes = 0
        return self

    def __exit__(self, *_: object) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()

    def _hear(self, source: socket.socket) -> None:
        with suppress(OSError):
            packet = source.recv(65536)
            # IPv4 comes with its header, IPv6 without.
            header = (packet[0] & 15) * 4 if self._family == socket.AF_INET else 0
            port = int.from_bytes(packet[header + 2 : header + 4], "big")
            if port == VXLAN_PORT and packet[header + _UDP_BYTES :].startswith(_MARK):
                whole = len(packet) + (0 if header else _HEADER_BYTES[self._family])
                self.longest_bytes = max(self.longest_bytes, whole)


class PacketSender:
    """Sends packets of these lengths, headers included, to `address`; use it in a `with`."""

    def __init__(self, address: str, lengths: tuple[int, ...]) -> None:
        family = _family(address)
        header_bytes = _HEADER_BYTES[family] + _UDP_BYTES
        self._to = (address, VXLAN_PORT)
        self._packets = [_MARK.ljust(length - header_bytes, b"\0") for length in lengths]
        self._socket = socket.socket(family, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._socket.setsockopt(*_NEVER_CUT[family])

    def __enter__(self) -> PacketSender:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def speak(self) -> None:
        for packet in self._packets:
            with suppress(OSError):  # too long for this host's link, or no route
                self._socket.sendto(packet, self._to)
