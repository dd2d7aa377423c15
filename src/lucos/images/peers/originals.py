"""Keeps the originals of chunks that local guests overwrote, for other hosts that boot the same image.

A boot writes to much of what it has just read, on every host within the same seconds. Without this the store
would have to send those chunks to each late reader.
"""

from __future__ import annotations

import os
import tempfile
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from threading import Lock
from typing import IO

from lucos.images.plain_file import write_all

ROOM_BYTES = 64 * 1024 * 1024


class Originals:
    """Keeps chunks of one size in a file without a name, in `folder`; when it is full, the oldest go."""

    def __init__(self, folder: Path | None, chunk_bytes: int) -> None:
        self._folder = folder
        self._chunk_bytes = chunk_bytes
        self._file: IO[bytes] | None = None
        self._slots: OrderedDict[int, int] = OrderedDict()
        self._lock = Lock()

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._slots

    def keep(self, chunk: int, read_into: Callable[[memoryview, int], int]) -> None:
        """Copy a chunk from a disk that is laid out like the image. Raises `OSError`."""
        with self._lock:
            if chunk in self._slots:
                return
            if self._file is None:
                self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115 - see `close`
            slot = len(self._slots)
            if (slot + 1) * self._chunk_bytes > ROOM_BYTES:
                _, slot = self._slots.popitem(last=False)
            data = memoryview(bytearray(self._chunk_bytes))
            size_bytes = read_into(data, chunk * self._chunk_bytes)
            write_all(self._file.fileno(), slot * self._chunk_bytes, data[:size_bytes])
            self._slots[chunk] = slot

    def read(self, chunk: int, into: memoryview) -> int:
        """Read a chunk. Returns its size, or 0 if it is not cached."""
        with self._lock:
            if self._file is None or chunk not in self._slots:
                return 0
            return os.preadv(self._file.fileno(), [into], self._slots[chunk] * self._chunk_bytes)

    def close(self) -> None:
        with self._lock:
            self._slots.clear()
            if self._file is not None:
                self._file.close()
                self._file = None
