"""Messages of netfilter's netlink sockets.

Source: include/uapi/linux/netlink.h and netfilter/nfnetlink.h.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator, Mapping

RECEIVE_BYTES = 1 << 18
ACK, DUMP, NESTED = 0x4, 0x300, 0x8000

_NETLINK_NETFILTER = 12
_REQUEST, _ERROR, _DONE = 1, 2, 3
_TYPE_BITS = 0x3FFF
_HEADER, _ATTRIBUTE = struct.Struct("=IHHII"), struct.Struct("=HH")
_FAMILY = struct.Struct("!BxH")
_ANSWER_S = 10.0


def netfilter_socket() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)


def ask(wire: socket.socket, kind: int, flags: int, body: bytes, family: int = 0, group: int = 0) -> None:
    """Send a request. `kind` is 256 times the subsystem, plus the type of the message."""
    rest = _FAMILY.pack(family, group) + body
    wire.send(_HEADER.pack(_HEADER.size + len(rest), kind, _REQUEST | flags, 0, 0) + rest)


def answers(wire: socket.socket) -> Iterator[dict[int, bytes]]:
    """Wait for the answers to a request with `ACK` or `DUMP`. Raises `OSError` if the kernel refuses."""
    wire.settimeout(_ANSWER_S)
    while True:
        for kind, body in _split(wire.recv(RECEIVE_BYTES)):
            if kind not in (_ERROR, _DONE):
                yield attributes(body[_FAMILY.size :])
            elif code := -struct.unpack_from("=i", body)[0]:
                raise OSError(code, os.strerror(code))
            else:
                return


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """The kind of each message, and its attributes as `attributes` takes them."""
    return ((kind, body[_FAMILY.size :]) for kind, body in _split(data))


def attributes(data: bytes) -> dict[int, bytes]:
    found, at = {}, 0
    while at + _ATTRIBUTE.size <= len(data):
        size, name = _ATTRIBUTE.unpack_from(data, at)
        found[name & _TYPE_BITS] = data[at + _ATTRIBUTE.size : at + size]
        at += max(_aligned(size), _ATTRIBUTE.size)
    return found


def packed(values: Mapping[int, bytes]) -> bytes:
    """The reverse of `attributes`."""
    return b"".join(
        _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), name) + value.ljust(_aligned(len(value)), b"\0")
        for name, value in values.items()
    )


def _split(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at + _HEADER.size <= len(data):
        length, kind, *_ = _HEADER.unpack_from(data, at)
        yield kind, data[at + _HEADER.size : at + length]
        at += max(_aligned(length), _HEADER.size)


def _aligned(length: int) -> int:
    return (length + 3) & ~3
