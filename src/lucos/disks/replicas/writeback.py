"""Starts write-back of long sequential writes early, so that it overlaps with the network transfer."""

from __future__ import annotations

from pathlib import Path

from lucos.images import file_systems
from lucos.images.plain_file import begin_writing

LONG_BYTES = 64 << 10
"""Shorter writes are left to the kernel, as guests often repeat them."""
DUE_BYTES = 4 << 20
SPAN_BYTES = 64 << 20
"""Maximum span of writes that count as sequential. A resync's streams stay within it."""


class WriteBack:
    """Early write-back for one file. Best effort, so races between threads are harmless."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._is_local = file_systems.at(Path(f"/proc/self/fd/{fd}")).local  # a file server would sync
        self._run = 0, 0, 0

    def note(self, offset: int, size_bytes: int) -> None:
        """Record a write of at least `LONG_BYTES`, and start write-back when due."""
        begin, end, run_bytes = self._run
        begin, end = min(begin, offset), max(end, offset + size_bytes)
        if not run_bytes or end - begin > SPAN_BYTES:
            begin, end, run_bytes = offset, offset + size_bytes, 0
        run_bytes += size_bytes
        self._run = begin, end, run_bytes if run_bytes < DUE_BYTES else 0
        if run_bytes >= DUE_BYTES and self._is_local:
            begin_writing(self._fd, begin, end - begin)
