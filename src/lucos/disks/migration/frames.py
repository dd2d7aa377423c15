"""Compressed frames, in which memory migrates, and disks cross between cells."""

from __future__ import annotations

from lucos.common.errors import Refused
from lucos.common.frames import FLAGGED, Framing
from lucos.images.blobs.chunks import CHUNK_BYTES_MAX, CODECS, pack, unpack

BODY_BYTES_MAX = CHUNK_BYTES_MAX + 4096
FRAMES = Framing(FLAGGED, BODY_BYTES_MAX)
"""The flag means that the body is compressed."""


def frame(data: bytes | memoryview) -> bytes:
    codec, body = pack(data, CODECS["zstd"])
    return FRAMES.encode(body, bool(codec))


def content(body: bytes | bytearray, compressed: bool) -> bytes | bytearray:
    try:
        return unpack(body, CODECS["zstd"], BODY_BYTES_MAX) if compressed else body
    except ValueError:
        raise malformed("a frame cannot be decompressed") from None


def malformed(why: str) -> Refused:
    return Refused(f"the other site sent invalid data: {why}")
