"""Early write-back: the drive takes a long run of writes while the link carries the rest, and not after."""

from __future__ import annotations

from lucos.images.plain_file import begin_writing

LONG_BYTES = 64 << 10
"""Shorter writes are left to the kernel, as guests often repeat them."""
DUE_BYTES = 4 << 20
SPAN_BYTES = 64 << 20
"""Writes further apart are no run. The streams of a resync are nearer."""


class WriteBack:
    """Of one file. It promises nothing, so threads may lose each other's notes."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._run = 0, 0, 0

    def note(self, offset: int, size_bytes: int) -> None:
        """After a write of `LONG_BYTES` at least."""
        begin, end, run_bytes = self._run
        begin, end = min(begin, offset), max(end, offset + size_bytes)
        if not run_bytes or end - begin > SPAN_BYTES:
            begin, end, run_bytes = offset, offset + size_bytes, 0
        run_bytes += size_bytes
        self._run = begin, end, run_bytes if run_bytes < DUE_BYTES else 0
        if run_bytes >= DUE_BYTES:
            begin_writing(self._fd, begin, end - begin)
