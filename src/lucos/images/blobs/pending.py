"""What versions refer to before the store has it: the data of a backup that is being restored."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

from lucos.images.blobs.chunks import ChunkRef
from lucos.images.stores.base import StoreAway, StoreFailed

RESTORES = "restores/"
"""A record for each such backup."""

Result = TypeVar("Result")


class Pending(Protocol):
    """Answers None for what it knows nothing of. Raises `StoreFailed`."""

    def node(self, pointer: bytes, size_bytes: int) -> bytes | None: ...

    def read_into(self, index: int, ref: ChunkRef, buffer: memoryview) -> int | None:
        """Read chunk `index` of some version. Commits and clones leave a chunk at its index."""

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
