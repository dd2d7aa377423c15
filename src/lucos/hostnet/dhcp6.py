"""Gives each guest that asks its recorded IPv6 address, on whichever host it runs.

A booting guest solicits routers. Its host advertises no default route and refers the guest to DHCPv6, which
it also serves. The host reads raw frames, which carry the guest's MAC address, and so needs no IPv6 itself.
Sources: RFC 4861 (advertisements), RFC 8415 (DHCPv6).
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv6Address, IPv6Interface

from lucos.actors.links import Segment
from lucos.hostnet.checksum import checksum
from lucos.hostnet.taps import link_local
from lucos.model import mac_of

_IPV6, _UDP, _ICMP = 0x86DD, 17, 58
_HEADER_BYTES, _UDP_BYTES = 40, 8
_SERVER_PORT, _CLIENT_PORT = 547, 546
_SOLICITATION, _ADVERTISEMENT = 133, 134
_SOLICIT, _ADVERTISE, _REQUEST, _CONFIRM, _RENEW, _REBIND, _REPLY = 1, 2, 3, 4, 5, 6, 7
_RELEASE, _DECLINE, _INFORMATION_REQUEST = 8, 9, 11
_CLIENT_ID, _SERVER_ID, _IA_NA, _IA_ADDRESS, _STATUS_CODE, _RAPID_COMMIT = 1, 2, 3, 5, 13, 14
_INFINITY = b"\xff" * 4
_GATEWAY = 1
_SO_ATTACH_FILTER = 26
# A BPF program that passes only UDP to port 547 and router solicitations.
_FILTER = (
    (0x30, 0, 0, 6),
    (0x15, 0, 2, _UDP),
    (0x28, 0, 0, 42),
    (0x15, 3, 4, _SERVER_PORT),
    (0x15, 0, 3, _ICMP),
    (0x30, 0, 0, 40),
    (0x15, 0, 1, _SOLICITATION),
    (0x06, 0, 0, 0xFFFF),
    (0x06, 0, 0, 0),
)


def listening(device: str) -> socket.socket:
    """Open a socket that receives the guests' requests on a bridge."""
    questions = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, 0)
    try:
        questions.setblocking(False)
        rules = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in _FILTER))
        program = struct.pack("HP", len(_FILTER), ctypes.addressof(rules))
        questions.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
        questions.bind((device, _IPV6))
    except OSError:
        questions.close()
        raise
    return questions


def handle(questions: socket.socket, segment: Segment) -> None:
    """Read one request and answer it."""
    packet, (device, _, _, _, sender) = questions.recvfrom(2048)
    if reply := answer(packet, sender.hex(":"), segment):
        questions.sendto(reply, (device, _IPV6, 0, 0, sender))


def answer(packet: bytes, mac: str, segment: Segment) -> bytes | None:
    """The reply to a guest's IPv6 request. None for an unknown guest or any other packet."""
    address = next((known for known in segment.own.get(mac, ()) if ":" in known), "")
    if not address or len(packet) < _HEADER_BYTES + _UDP_BYTES or packet[0] >> 4 != 6:
        return None
    link, guest, body = IPv6Interface(address), packet[8:24], packet[_HEADER_BYTES:]
    router = mac_of(segment.network, _GATEWAY)
    if packet[6] == _ICMP and body[0] == _SOLICITATION:
        # A solicitation without a source address is answered to all nodes.
        to = guest if any(guest) else IPv6Address("ff02::1").packed
        return _packet(_ICMP, link_local(router), to, _advertisement(link, router, segment.mtu))
    if packet[6] != _UDP or struct.unpack_from(">H", body, 2)[0] != _SERVER_PORT:
        return None
    if not (options := _dhcp(body[_UDP_BYTES:], link, router)):
        return None
    head = struct.pack(">HHHH", _SERVER_PORT, _CLIENT_PORT, _UDP_BYTES + len(options), 0)
    return _packet(_UDP, link_local(router), guest, head + options)


def _advertisement(link: IPv6Interface, router: str, mtu: int) -> bytes:
    """A router advertisement: no default route, addresses by DHCP, and the on-link prefix."""
    near = link.network
    return b"".join(
        (
            struct.pack(">BBHBBHII", _ADVERTISEMENT, 0, 0, 64, 0xC0, 0, 0, 0),
            bytes([1, 1]) + bytes.fromhex(router.replace(":", "")),
            struct.pack(">BBHI", 5, 1, 0, mtu),
            bytes([3, 4, near.prefixlen, 0x80]) + 2 * _INFINITY + bytes(4) + near.network_address.packed,
        )
    )


def _dhcp(question: bytes, link: IPv6Interface, router: str) -> bytes | None:
    if len(question) < 4:
        return None
    kind, asked = question[0], dict(_options(question[4:]))
    server = struct.pack(">HH", 3, 1) + bytes.fromhex(router.replace(":", ""))
    options = [(_CLIENT_ID, asked.get(_CLIENT_ID, b"")), (_SERVER_ID, server)]
    if not options[0][1] or asked.get(_SERVER_ID, server) != server:
        return None
    if kind in (_SOLICIT, _REQUEST, _RENEW, _REBIND) and len(identity := asked.get(_IA_NA, b"")) >= 12:
        given = _option(_IA_ADDRESS, link.ip.packed + 2 * _INFINITY)
        options.append((_IA_NA, identity[:4] + 2 * _INFINITY + given))
    elif kind == _CONFIRM:
        known = dict(_options(asked.get(_IA_NA, b"")[12:])).get(_IA_ADDRESS, b"")[:16]
        options.append((_STATUS_CODE, struct.pack(">H", 0 if known == link.ip.packed else 4)))
    elif kind in (_RELEASE, _DECLINE):
        options.append((_STATUS_CODE, bytes(2)))
    elif kind != _INFORMATION_REQUEST:
        return None
    at_once = kind == _SOLICIT and _RAPID_COMMIT in asked
    options += [(_RAPID_COMMIT, b"")] if at_once else []
    answered = _ADVERTISE if kind == _SOLICIT and not at_once else _REPLY
    return bytes([answered]) + question[1:4] + b"".join(_option(*option) for option in options)


def _options(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Parse DHCPv6 options, up to the first truncated one."""
    while len(data) >= 4:
        code, length = struct.unpack_from(">HH", data)
        if len(data) < 4 + length:
            return
        yield code, data[4 : 4 + length]
        data = data[4 + length :]


def _option(code: int, value: bytes) -> bytes:
    return struct.pack(">HH", code, len(value)) + value


def _packet(protocol: int, source: IPv6Address, to: bytes, body: bytes) -> bytes:
    """Build an IPv6 packet. The checksum is at offset 2 of ICMP's header and at offset 6 of UDP's."""
    at = 2 if protocol == _ICMP else 6
    summed = checksum(source.packed + to + struct.pack(">II", len(body), protocol) + body)
    body = body[:at] + summed + body[at + 2 :]
    return struct.pack(">IHBB", 6 << 28, len(body), protocol, 255) + source.packed + to + body
