"""Exports what is readable of a damaged disk. Unreadable ranges become zeros, and are listed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lucos.images.blobs import Snapshot
from lucos.images.blobs.tree import FANOUT
from lucos.images.stores.base import StoreAway, StoreFailed


class DiskExport:
    """A version as `export_disk` reads it. An unreachable store is an error, also with `salvage`."""

    def __init__(self, snapshot: Snapshot, *, salvage: bool, offset: int = 0) -> None:
        self.size_bytes = snapshot.size_bytes
        self.unreadable: list[tuple[int, int]] = []
        """(offset, size) in bytes, in order."""
        self._snapshot = snapshot
        self._salvage = salvage
        self._offset = offset

    def extents(self) -> Iterator[tuple[int, int]]:
        for start, size_bytes in self._all_extents():
            if (skipped_bytes := max(self._offset - start, 0)) < size_bytes:
                yield start + skipped_bytes, size_bytes - skipped_bytes

    def _all_extents(self) -> Iterator[tuple[int, int]]:
        snapshot, chunk_bytes = self._snapshot, self._snapshot.chunk_bytes
        if not self._salvage:
            with self._reading(0, self.size_bytes):
                yield from snapshot.extents()
            return
        # Leaf by leaf and chunk by chunk, so that a failure costs no more than that.
        for first in range(0, snapshot.version.chunks, FANOUT):
            refs = []
            with self._reading(first * chunk_bytes, FANOUT * chunk_bytes):
                refs = snapshot.refs(first, min(FANOUT, snapshot.version.chunks - first))
            for offset in (index * chunk_bytes for index, ref in enumerate(refs, first) if ref):
                yield offset, min(chunk_bytes, self.size_bytes - offset)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        read = False
        with self._reading(offset, len(buffer)):
            self._snapshot.read_into(offset, buffer)
            read = True
        if not read:
            buffer[:] = bytes(len(buffer))

    @contextmanager
    def _reading(self, offset: int, size_bytes: int) -> Iterator[None]:
        try:
            yield
        except StoreAway:
            raise
        except StoreFailed as error:
            if not self._salvage:
                hint = "try luc image verify --repair; luc image export --salvage writes what is readable"
                raise StoreFailed(error.message, hint=hint) from error
            add_range(self.unreadable, offset, min(size_bytes, self.size_bytes - offset))


def add_range(ranges: list[tuple[int, int]], offset: int, size_bytes: int) -> None:
    """Append it, or extend the last range if that ends where it starts."""
    if ranges and sum(ranges[-1]) == offset:
        offset, before_bytes = ranges.pop()
        size_bytes += before_bytes
    ranges.append((offset, size_bytes))
