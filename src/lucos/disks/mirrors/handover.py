"""The state that a host sends to the host that takes over the disk of a running guest."""

from __future__ import annotations

import zlib
from collections.abc import Generator, Iterator
from io import BytesIO
from itertools import compress, count, islice
from mmap import mmap
from typing import Protocol, runtime_checkable

import msgspec

LISTED_MAX = 16384
"""Limit on individually listed chunks. More would make a guest's pause grow with its disk."""

_SLICE = 1 << 16
"""Chunks that are converted at a time, so that no copy of all is made. Most slices are all alike."""
_ZEROS, _ONES = bytes(_SLICE), b"\xff" * (_SLICE // 8)
_DIGITS = b"0".ljust(256, b"1")
_FLAGS = bytes.maketrans(b"01", b"\0\1")


class Handover(msgspec.Struct, frozen=True, kw_only=True):
    """A frozen mirror's base version and chunk indexes, most recently used first.

    `modified` chunks exist only on the source. If that list is truncated, `bitmap` has all: see `pack`.
    `present` chunks are unmodified, and show the guest's working set.
    """

    blob: str
    number: int
    size_bytes: int
    chunk_bytes: int
    modified: list[int]
    present: list[int]
    bitmap: bytes = b""

    def __post_init__(self) -> None:
        if self.size_bytes <= 0 or self.chunk_bytes <= 0:
            raise ValueError("the disk size and the chunk size must be positive")
        total = -(-self.size_bytes // self.chunk_bytes)
        for chunks in (self.modified, self.present):
            if chunks and not 0 <= min(chunks) <= max(chunks) < total:
                raise ValueError("a chunk is not in the disk")
        if self.bitmap and not (self.modified and _bits(self.bitmap, total).lstrip(b"\0")):
            raise ValueError("the list of modified chunks is empty, or their bitmap")


def listing(handover: Handover, flags: bytes) -> Handover:
    """A handover with other `modified` chunks: those whose byte is 1."""
    modified = [*islice(compress(count(), flags), LISTED_MAX)]
    bitmap = pack(flags) if len(modified) < flags.count(1) else b""
    return msgspec.structs.replace(handover, modified=modified, bitmap=bitmap)


class Source(Protocol):
    """The host that a disk comes from."""

    def read_chunk(self, index: int, into: memoryview) -> int:
        """Read a whole chunk from the source, and return its size. Raises `OSError` or `LucError`."""

    def release(self) -> None:
        """Tell the source that all modified chunks are durable on this host."""


@runtime_checkable
class StreamSource(Source, Protocol):
    """A source that takes many requests at once."""

    def read_chunks(self, wanted: Iterator[tuple[int, int]], into: memoryview) -> Generator[int]:
        """Read chunks, given by index and size. Yields each index when `into` begins with the chunk."""


def pack(flags: bytes | bytearray | mmap) -> bytes:
    """A byte for each chunk as a compressed bitmap: 1 for those that are not 0."""
    deflater, packed = zlib.compressobj(1), []
    for end in range(len(flags) % _SLICE or _SLICE, len(flags) + 1, _SLICE):  # the first bits are padding
        part = flags[max(end - _SLICE, 0) : end]
        if len(part) == _SLICE and 0 not in part:
            bits = _ONES
        else:
            number = 0 if _ZEROS.startswith(part) else int(part.translate(_DIGITS), 2)
            bits = number.to_bytes(-(-len(part) // 8))
        packed.append(deflater.compress(bits))
    return b"".join(packed) + deflater.flush()


def unpack(bitmap: bytes, chunks: int) -> bytes:
    """A byte per chunk, 0 or 1. Raises `ValueError` unless the bitmap has exactly `chunks` entries."""
    bits, flags = _bits(bitmap, chunks), BytesIO()
    for end in range(chunks % _SLICE or _SLICE, chunks + 1, _SLICE):
        size = min(end, _SLICE)
        part = bits[-(-(end - size) // 8) : -(-end // 8)]
        if part == _ONES or _ZEROS.startswith(part):
            flags.write(bytes((bool(part[0]),)) * size)
        else:
            flags.write(f"{int.from_bytes(part):0{size}b}".encode().translate(_FLAGS))
    return flags.getvalue()


def _bits(bitmap: bytes, chunks: int) -> bytes:
    size_bytes, inflater = -(-chunks // 8), zlib.decompressobj()
    try:
        bits = inflater.decompress(bitmap, size_bytes + 1)
    except zlib.error as error:
        raise ValueError(f"the bitmap of modified chunks is damaged: {error}") from None
    if len(bits) != size_bytes or not inflater.eof or bits[0] >> (chunks % 8 or 8):
        raise ValueError("the bitmap of modified chunks is not of this disk")
    return bits
