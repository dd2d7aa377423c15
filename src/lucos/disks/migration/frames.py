"""Compressed frames, in which memory and disks cross between cells."""

from __future__ import annotations

from struct import Struct

from lucos.common.errors import Refused
from lucos.images.blobs.chunks import CHUNK_BYTES_MAX, CODECS, pack, unpack

HEADER = Struct("!?I")
"""Whether the body is compressed, and its size."""
BODY_BYTES_MAX = CHUNK_BYTES_MAX + 4096


def frame(data: bytes) -> bytes:
    codec, body = pack(data, CODECS["zstd"])
    return HEADER.pack(bool(codec), len(body)) + body


def body_bytes(header: bytes) -> int:
    size_bytes: int = HEADER.unpack(header)[1]
    if size_bytes > BODY_BYTES_MAX:
        raise malformed("a frame is too long")
    return size_bytes


def content(header: bytes, body: bytes) -> bytes:
    try:
        return unpack(body, CODECS["zstd"], BODY_BYTES_MAX) if HEADER.unpack(header)[0] else body
    except ValueError:
        raise malformed("a frame cannot be decompressed") from None


def malformed(why: str) -> Refused:
    return Refused(f"the other site sent invalid data: {why}")
