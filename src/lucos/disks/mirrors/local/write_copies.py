"""Copies of what a guest wrote last, made before it is brought to the medium.

When that fails, as on a thin volume that is full, the kernel may drop what it could not write. With the
copies it is written again: the guest goes on once there is room, and has lost nothing.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable

from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.images import plain_file

BYTES_MAX = 1 << 20
"""Kept of a disk while it is flushed; of more there are no copies, as they would cost too much time."""
WRITES_MAX = 256

_buffers: deque[bytearray] = deque(maxlen=8)
"""Used before: memory that is new costs more than the copy."""


class Kept:
    def __init__(self, local: LocalCopy) -> None:
        self._local = local
        self._buffer = bytearray()
        self._places: dict[tuple[int, int], int] = {}
        """Where in the buffer the copy of a part of the file begins."""
        self.notes = 0
        """Of how many writes there are copies, the oldest ones that were noted."""

    def copy(self, notes: deque[tuple[int, int]], count: int) -> None:
        """Copy what the first `count` of all noted writes left, by whole blocks; nothing if it is much.

        Raises `OSError` if the kernel has lost something of it already.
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
        """Which blocks of which chunks are in the file again; all or, as there is no room, none."""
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
    """The same parts of a file, in order, none of which touches another."""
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
