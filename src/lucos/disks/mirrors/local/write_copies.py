"""In-memory copies of a guest's latest writes, taken before a flush.

If the flush fails, as on a full thin volume, the kernel may drop the unwritten data. The copies are then
written again, so the guest continues without loss once there is free space.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable

from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.images import plain_file

BYTES_MAX = 1 << 20
"""Limit on the bytes copied per flush. Larger flushes get no copies, which would be too slow."""
WRITES_MAX = 256

_buffers: deque[bytearray] = deque(maxlen=8)
"""A pool of buffers: allocating memory costs more than the copy."""


class Kept:
    def __init__(self, local: LocalCopy) -> None:
        self._local = local
        self._buffer = bytearray()
        self._places: dict[tuple[int, int], int] = {}
        """Where in the buffer the copy of a part of the file begins."""
        self.notes = 0
        """The number of oldest noted writes that have copies."""

    def copy(self, notes: deque[tuple[int, int]], count: int) -> None:
        """Copy the blocks of the first `count` writes, unless they exceed the limits.

        Raises `OSError` if the kernel has already lost some of them.
        """
        if not 0 < count <= WRITES_MAX:
            return
        local = self._local
        block = local.block_bytes
        ranges = _merged(
            (begin - begin % block, min(end + -end % block, local.size_bytes))
            for begin, end in (notes[at] for at in range(count))
        )
        if sum(end - begin for begin, end in ranges) > BYTES_MAX:
            return
        buffer = _buffers.pop() if _buffers else bytearray(BYTES_MAX)
        places, at = {}, 0
        for begin, end in ranges:
            os.preadv(local.fd, [memoryview(buffer)[at : at + end - begin]], begin)
            places[begin, end] = at
            at += end - begin
        plain_file.check_written(local.fd)
        self.forget()
        self._buffer, self._places, self.notes = buffer, places, count

    def write_again(self) -> dict[int, int]:
        """Write the copies to the file. Returns their block masks by chunk; empty on failure."""
        local = self._local
        written: dict[int, int] = {}
        try:
            for (begin, end), at in self._places.items():
                plain_file.write_all(local.fd, begin, memoryview(self._buffer)[at : at + end - begin])
                local.mark(written, [(begin, end)])
        except OSError:
            self.forget()
            return {}
        return written

    def forget(self) -> None:
        if self.notes:
            _buffers.append(self._buffer)
            self._buffer, self._places, self.notes = bytearray(), {}, 0


def _merged(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort the ranges, and merge overlapping or adjacent ones."""
    merged: list[tuple[int, int]] = []
    last_begin = last_end = -1
    for begin, end in sorted(ranges):
        if begin > last_end:
            if last_end > 0:
                merged.append((last_begin, last_end))
            last_begin, last_end = begin, end
        elif end > last_end:
            last_end = end
    return [*merged, (last_begin, last_end)]
