"""The `Disk` interface that NBD and FUSE serve. Mirrors and plain files implement it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Protocol


class Extent(NamedTuple):
    """`size_bytes` from where the one before ends; a hole reads as zeros and takes no room."""

    size_bytes: int
    hole: bool


class Disk(Protocol):
    """A block device in a local sparse file. Calls block, come from many threads, and may overlap.

    Failures are `OSError` with the errno a guest should see: EIO for data that cannot be had, ENOSPC,
    ESHUTDOWN once the disk was handed over. Offsets and sizes are in bytes, within the disk, with no
    alignment asked for.
    """

    size_bytes: int
    fd: int
    """The local file. Its bytes are the disk's where `ready` said so: read it by `preadv` or `sendfile`."""

    def has(self, offset: int, size_bytes: int) -> bool:
        """Whether `ready` would return at once. Asked before each read: it has to be cheap."""

    def ready(self, offset: int, size_bytes: int) -> bytes | None:
        """Return when the local file holds this range, or with its bytes; fetches what is missing."""

    def write(self, offset: int, data: memoryview) -> None:
        """Write; survives the end of this process from here on, and the machine's from the next `flush`."""

    def splice(self, offset: int, size_bytes: int, pipe: int) -> bool:
        """Write what is in a pipe, without a copy. False, with all still in there, where only `write` can."""

    def zero(self, offset: int, size_bytes: int, *, punch: bool = True) -> None:
        """Make a range read as zeros; with `punch` it gives its room back."""

    def flush(self) -> None:
        """All that was written before is on the medium when this returns."""

    def extents(self, offset: int, size_bytes: int) -> Iterator[Extent]:
        """What is where in a range, without fetching anything."""
