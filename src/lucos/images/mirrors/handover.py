"""The state that a host sends to the host that takes over the disk of a running guest."""

from __future__ import annotations

import zlib
from collections.abc import Generator, Iterator
from itertools import compress, count, islice
from typing import Protocol, runtime_checkable

import msgspec

LISTED_MAX = 16384
"""So many chunks are named one by one. More would make a guest's pause grow with its disk."""

_DIGITS = bytes.maketrans(b"\0\1", b"01")
_FLAGS = bytes.maketrans(b"01", b"\0\1")


class Handover(msgspec.Struct, frozen=True, kw_only=True):
    """A frozen mirror: the version it is based on, and its chunks by index, the latest touched by the guest
    first.

    Those `modified` exist nowhere else. If that list has only the first, `bitmap` has all: see `pack`.
    Those `present` are as in the version; they tell what the guest works with.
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
            raise ValueError("a disk has a size, and so have its chunks")
        total = -(-self.size_bytes // self.chunk_bytes)
        for chunks in (self.modified, self.present):
            if chunks and not 0 <= min(chunks) <= max(chunks) < total:
                raise ValueError("a chunk is not in the disk")
        if self.bitmap and not (self.modified and _number(self.bitmap, total)):
            raise ValueError("the list of modified chunks is empty, or their bitmap")


def listing(handover: Handover, flags: bytes) -> Handover:
    """A handover with other `modified` chunks: those whose byte is 1."""
    modified = [*islice(compress(count(), flags), LISTED_MAX)]
    bitmap = pack(flags) if len(modified) < flags.count(1) else b""
    return msgspec.structs.replace(handover, modified=modified, bitmap=bitmap)


class Source(Protocol):
    """The host that a disk comes from."""

    def read_chunk(self, index: int, into: memoryview) -> int:
        """A whole chunk as it is there; how many bytes it has. Raises `OSError` or `LucError`."""

    def release(self) -> None:
        """Nothing more will be asked: all modified chunks are on the medium here."""


@runtime_checkable
class StreamSource(Source, Protocol):
    """A source that takes many requests at once."""

    def read_chunks(self, wanted: Iterator[tuple[int, int]], into: memoryview) -> Generator[int]:
        """Read chunks, given by index and size. Yields each index when `into` begins with the chunk."""


def pack(flags: bytes) -> bytes:
    """A byte for each chunk, 0 or 1, as a compressed bitmap."""
    return zlib.compress(int(flags.translate(_DIGITS), 2).to_bytes(-(-len(flags) // 8)), 1)


def unpack(bitmap: bytes, chunks: int) -> bytes:
    """What `pack` was given. Raises `ValueError` unless that were so many `chunks`."""
    return f"{_number(bitmap, chunks):0{chunks}b}".encode().translate(_FLAGS)


def _number(bitmap: bytes, chunks: int) -> int:
    size_bytes, inflater = -(-chunks // 8), zlib.decompressobj()
    try:
        bits = inflater.decompress(bitmap, size_bytes + 1)
    except zlib.error as error:
        raise ValueError(f"the bitmap of modified chunks is damaged: {error}") from None
    if len(bits) != size_bytes or not inflater.eof or (number := int.from_bytes(bits)) >> chunks:
        raise ValueError("the bitmap of modified chunks is not of this disk")
    return number
