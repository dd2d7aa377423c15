"""A mirror's activity log, as in DRBD and Linux RAID: the regions that a crash may leave inconsistent.

A region is durably marked *hot* before it is written. It cools once it is idle, its state is durable, and the
replicas have its data. So crash recovery scales with the guest's recent writes, not with the disk's size.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from threading import Lock
from time import monotonic

from lucos.images.plain_file import drop_cached, reserved, write_all

FILE = "activity"
REGION_BYTES = 64 << 20
REST_S = 120.0
"""A region cools after one to two of these periods without a write."""

HOT, UNSURE, COOLED = 1, 2, 4
"""Bits of a region's byte. Until a replica is compared, it is unsure if it was hot at a crash,
and cooled if it was hot at all.
"""


class ActivityLog:
    """Writers look at `used[chunk >> shift]`, and call `heat` if that is 0; both inside the gate."""

    def __init__(self, folder: Path, chunks: int, chunk_bytes: int) -> None:
        self.shift = max(REGION_BYTES // chunk_bytes, 1).bit_length() - 1
        self._chunks = chunks
        regions = ((chunks - 1) >> self.shift) + 1
        path = folder / FILE
        self.found = path.exists() and path.stat().st_size > 0
        self._fd = reserved(path, regions)
        self._marks = bytearray(os.pread(self._fd, regions, 0))
        self.used = bytearray(regions)
        self.due_s = monotonic() + REST_S
        self._rested: list[int] = []
        self._lock = Lock()

    def heat(self, first: int, last: int) -> None:
        """Durably mark the regions of these chunks as hot, before a write. Raises `OSError`."""
        begin, end = first >> self.shift, (last >> self.shift) + 1
        with self._lock:
            marks = bytes(mark | HOT for mark in self._marks[begin:end])
            if marks != self._marks[begin:end]:
                self._write(begin, marks)
            self.used[begin:end] = b"\1" * (end - begin)

    def crashed(self) -> None:
        """After an unclean shutdown, mark all hot regions as unsure. Raises `OSError`."""
        # Also if nothing changes: the last process may have ended before it had synced the file.
        self._write(0, bytes(HOT | UNSURE if mark & HOT else mark for mark in self._marks))

    def having(self, bits: int) -> Iterator[range]:
        """The chunks of the regions that have one of these bits."""
        for region, mark in enumerate(self._marks):
            if mark & bits:
                yield range(region << self.shift, min((region + 1) << self.shift, self._chunks))

    def rested(self) -> list[int]:
        """The hot regions that were not used since the last call; the gate is closed."""
        self.due_s = monotonic() + REST_S
        self._rested = [at for at, mark in enumerate(self._marks) if mark & HOT and not self.used[at]]
        self.used[:] = bytes(len(self.used))
        return self._rested

    def cool(self, regions: list[int]) -> None:
        """Clear the hot bit of the `regions` that were not written since `rested`. Raises `OSError`."""
        with self._lock:
            for region in regions if regions is self._rested else ():
                if not self.used[region]:
                    self._marks[region] = self._marks[region] & ~HOT | COOLED
            write_all(self._fd, 0, memoryview(self._marks))

    def compared(self) -> None:
        """Keep only the hot bits, once the only replica is in sync. Raises `OSError`."""
        with self._lock:
            if (marks := bytes(mark & HOT for mark in self._marks)) != self._marks:
                self._write(0, marks)

    def close(self) -> None:
        os.close(self._fd)

    def _write(self, begin: int, marks: bytes) -> None:
        try:
            write_all(self._fd, begin, memoryview(marks))
            os.fdatasync(self._fd)
        except OSError:
            drop_cached(self._fd)
            raise
        self._marks[begin : begin + len(marks)] = marks
