"""Data that versions refer to before the store has it, while a backup is being restored."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, Protocol, TypeVar

from lucos.images.blobs.chunks import ChunkRef
from lucos.images.blobs.headers import Version
from lucos.images.stores.base import StoreAway, StoreFailed

RESTORES = "restores/"
"""Prefix of the records of restores in progress."""

Result = TypeVar("Result")
Destination = Literal["store", "pool", "nowhere"]
"""Where a restore copies its data. A boot test only reads on demand."""


class Pending(Protocol):
    """Reads data that is still being restored. Returns None for unknown data. Raises `StoreFailed`."""

    def node(self, pointer: bytes, size_bytes: int) -> bytes | None: ...

    def read_into(self, index: int, ref: ChunkRef, buffer: memoryview) -> int | None:
        """Read chunk `index` of some version. Commits and clones leave a chunk at its index."""

    def fills_store(self, *, failed: bool) -> bool: ...

    def destination(self, version: Version) -> Destination:
        """Where the data of a disk's base is being restored to. "store" also if it is there already."""

    def report(self, version: Version, done_bytes: int | None, error: str = "") -> None:
        """Record the progress of the copy to a pool. None means that it is complete."""

    def close(self) -> None: ...


def or_pending(stored: Callable[[], Result], pending: Callable[[], Result | None]) -> Result:
    try:
        return stored()
    except StoreFailed as error:
        if (found := pending()) is not None:
            return found
        if isinstance(error, StoreAway):
            raise
    return stored()  # the restore may have ended between both
