"""The Internet checksum (RFC 1071), for packets that a host builds itself."""

from __future__ import annotations

import struct


def checksum(data: bytes) -> bytes:
    """The checksum of `data`. It is never zero, which in UDP means that there is no checksum."""
    total = sum(word for (word,) in struct.iter_unpack(">H", data + bytes(len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack(">H", ~total & 0xFFFF or 0xFFFF)
