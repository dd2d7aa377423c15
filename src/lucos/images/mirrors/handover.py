"""The state that a host sends to the host that takes over the disk of a running guest."""

from __future__ import annotations

from typing import Protocol

import msgspec


class Handover(msgspec.Struct, frozen=True, kw_only=True):
    """A frozen mirror: the version it is based on, and its chunks by index, the latest touched by the guest
    first.

    Those `modified` exist nowhere else. Those `present` are as in the version; they tell what the guest works
    with.
    """

    blob: str
    number: int
    size_bytes: int
    chunk_bytes: int
    modified: list[int]
    present: list[int]

    def __post_init__(self) -> None:
        if self.size_bytes <= 0 or self.chunk_bytes <= 0:
            raise ValueError("a disk has a size, and so have its chunks")
        for chunks in (self.modified, self.present):
            if chunks and not 0 <= min(chunks) <= max(chunks) < -(-self.size_bytes // self.chunk_bytes):
                raise ValueError("a chunk is not in the disk")


class Source(Protocol):
    """The host that a disk comes from."""

    def read_chunk(self, index: int, into: memoryview) -> int:
        """A whole chunk as it is there; how many bytes it has. Raises `OSError` or `LucError`."""

    def release(self) -> None:
        """Nothing more will be asked: all modified chunks are on the medium here."""
