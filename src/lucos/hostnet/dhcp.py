"""A DHCP server that gives each guest its recorded address, on whichever host it runs.

A host answers only its own VMs. Addresses never change, so leases are infinite and need no renewal. Sources:
RFC 2131 and RFC 2132; MTU is option 26.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface

from lucos.actors.links import Segment
from lucos.hostnet.checksum import checksum

SERVER_PORT, CLIENT_PORT = 67, 68
_FIXED_BYTES = 236
_MAGIC_COOKIE = b"\x63\x82\x53\x63"
BOOTREQUEST, BOOTREPLY = 1, 2
DHCPDISCOVER, DHCPOFFER, DHCPREQUEST, DHCPACK, DHCPNAK, DHCPINFORM = 1, 2, 3, 5, 6, 8
_INFINITY = b"\xff" * 4
_BROADCAST = IPv4Address("255.255.255.255")
_DEVICE_NAME_BYTES = 16

Listen = Callable[[str], socket.socket]
Handler = Callable[[socket.socket, Segment], None]


class DhcpServer:
    """One socket for each network that has VMs on this host.

    `listen` opens the socket on a bridge, and `handle` answers a request. Both default to IPv4.
    """

    def __init__(self, listen: Listen | None = None, handle: Handler | None = None) -> None:
        self._listen, self._handle = listen or _listening, handle or _handle
        self._segments: dict[int, Segment] = {}
        self._sockets: dict[int, socket.socket] = {}

    def serve(self, devices: Mapping[int, str], segments: Iterable[Segment]) -> None:
        """Answer the guests of these segments, whose bridges are `devices`, and no others."""
        self._segments = {segment.network: segment for segment in segments if segment.guests}
        for network in self._sockets.keys() - self._segments.keys():
            self._close(network)
        for network in self._segments.keys() - self._sockets.keys():
            # If another program has the port, serve no DHCP. Guests with cloud-init do not need it.
            with suppress(OSError):
                self._sockets[network] = self._listen(devices[network])
                asyncio.get_running_loop().add_reader(self._sockets[network], self._read, network)

    def close(self) -> None:
        for network in [*self._sockets]:
            self._close(network)

    def _close(self, network: int) -> None:
        asyncio.get_running_loop().remove_reader(self._sockets[network])
        self._sockets.pop(network).close()

    def _read(self, network: int) -> None:
        with suppress(OSError):
            self._handle(self._sockets[network], self._segments[network])


def _listening(device: str) -> socket.socket:
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        server.setblocking(False)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        server.bind(("", SERVER_PORT))
    except OSError:
        server.close()
        raise
    return server


def _handle(server: socket.socket, segment: Segment) -> None:
    """Answer one request, through a raw socket.

    With a UDP socket the kernel offloads the checksum to the NIC. Under vhost it is never completed, and
    clients that read raw packets drop the answer.
    """
    if not (reply := answer(server.recv(2048), segment)):
        return
    address, _ = next(iter(segment.guests.values()))
    device = server.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, _DEVICE_NAME_BYTES)
    with socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
        raw.sendto(_broadcast(_server_of(IPv4Interface(address)), reply), (str(_BROADCAST), 0))


def _broadcast(source: bytes, reply: bytes) -> bytes:
    """An IPv4 packet to all clients. The kernel fills in the length and checksum of its header: raw(7)."""
    ends, length = source + _BROADCAST.packed, 8 + len(reply)
    udp = struct.pack(">HHH", SERVER_PORT, CLIENT_PORT, length)
    summed = checksum(ends + struct.pack(">HH", socket.IPPROTO_UDP, length) + udp + reply)
    return struct.pack(">B7xBB2x", 0x45, 64, socket.IPPROTO_UDP) + ends + udp + summed + reply


def _server_of(link: IPv4Interface) -> bytes:
    return link.network[1].packed


def answer(packet: bytes, segment: Segment) -> bytes | None:
    """The reply to a guest's DHCP request. None for an unknown guest or any other packet."""
    if (
        len(packet) < _FIXED_BYTES + 4
        or packet[0] != BOOTREQUEST
        or packet[_FIXED_BYTES:][:4] != _MAGIC_COOKIE
    ):
        return None
    mac = packet[28:34].hex(":")
    address, name = segment.guests.get(mac, ("", ""))
    asked = _options(packet[_FIXED_BYTES + 4 :])
    kind = asked.get(53, b"\0")[0]
    if not address or kind not in (DHCPDISCOVER, DHCPREQUEST, DHCPINFORM):
        return None
    link = IPv4Interface(address)
    server = _server_of(link)
    if kind == DHCPREQUEST and asked.get(54, server) != server:
        return None  # the guest has accepted another server's offer
    wanted = asked.get(50, packet[12:16])
    if kind == DHCPREQUEST and wanted not in (link.ip.packed, bytes(4)):
        return _reply(packet, DHCPNAK, IPv4Address(0), [(54, server)])
    reply_options = [(54, server), (1, link.netmask.packed), (26, struct.pack(">H", segment.mtu))]
    reply_options += [(12, name.encode())]
    reply_options += [(3, server), (6, server)] if segment.gateway else []
    if kind == DHCPINFORM:  # RFC 2131, 4.3.5: no address and no lease time
        return _reply(packet, DHCPACK, IPv4Address(0), reply_options)
    return _reply(
        packet, DHCPOFFER if kind == DHCPDISCOVER else DHCPACK, link.ip, [*reply_options, (51, _INFINITY)]
    )


def _options(data: bytes) -> dict[int, bytes]:
    """Parse DHCP options. Skip truncated and empty ones."""
    found = {}
    while len(data) > 1 and data[0] != 255:
        if data[0] == 0:
            data = data[1:]
            continue
        value = data[2 : 2 + data[1]]
        if value and len(value) == data[1]:
            found[data[0]] = value
        data = data[2 + data[1] :]
    return found


def _reply(
    packet: bytes, kind: int, address: IPv4Address, reply_options: Iterable[tuple[int, bytes]]
) -> bytes:
    head = bytes([BOOTREPLY]) + packet[1:12] + packet[12:16] + address.packed + bytes(4) + packet[24:44]
    options = b"".join(
        bytes([code, len(value)]) + value for code, value in [(53, bytes([kind])), *reply_options]
    )
    return (head.ljust(_FIXED_BYTES, b"\0") + _MAGIC_COOKIE + options + b"\xff").ljust(300, b"\0")
