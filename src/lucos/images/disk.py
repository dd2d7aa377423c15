"""The `Disk` interface that NBD and FUSE serve. Mirrors and plain files implement it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Protocol

Range = tuple[int, int]
"""The begin and the end of a part of a disk, in bytes."""


class Extent(NamedTuple):
    """A range of `size_bytes` after the previous extent. A hole reads as zeros and takes no space."""

    size_bytes: int
    hole: bool


class Disk(Protocol):
    """A block device in a local sparse file. Calls block, come from many threads, and may overlap.

    Failures are `OSError` with the errno for the guest: EIO for unavailable data, ENOSPC, or ESHUTDOWN once
    the disk was handed over. Offsets and sizes are in bytes, within the disk, and need no alignment.
    """

    size_bytes: int

    @property
    def can_punch(self) -> bool:
        """Whether `zero` can free space. Otherwise it has to write zeros."""

    def has(self, offset: int, size_bytes: int) -> bool:
        """Whether `ready` would return at once. Asked before each read: it has to be cheap."""

    def ready(self, offset: int, size_bytes: int) -> bytes | None:
        """Fetch a range's missing data into the local file, or else return the range's bytes."""

    def read_into(self, buffer: memoryview, offset: int) -> int:
        """Read a range that is `ready`, like `preadv`."""

    def write(self, offset: int, data: memoryview) -> None:
        """Write data. It survives a process crash at once, and a host crash after the next `flush`."""

    def splice(self, offset: int, size_bytes: int, pipe: int) -> bool:
        """Write from a pipe without copying. Returns False, with the pipe untouched, if `write` is needed."""

    def zero(self, offset: int, size_bytes: int, *, punch: bool = True) -> None:
        """Make a range read as zeros; `punch` also frees its space."""

    def flush(self) -> None:
        """Make all earlier writes durable."""

    def extents(self, offset: int, size_bytes: int) -> Iterator[Extent]:
        """The data and holes of a range, without fetching anything."""
