"""Tells the compiled core which blocks of a disk it may read and overwrite by itself.

The map is a cache. It is filled when a request misses, and the disk invalidates what it changes.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from struct import Struct
from threading import Lock
from typing import Protocol

from lucos.disks.nbd.core.library import NOTES_MAX, library

GROUP_CHUNKS = 64
"""A read miss maps this many chunks. Else nearly each random read of a large disk would miss."""
_WORD, _PAIR = Struct("=Q"), Struct("=QQ")


class MappedDisk(Protocol):
    """What a `BlockMap` asks its disk. A chunk has 64 blocks. No call may wait for a lock."""

    size_bytes: int

    def places(self, chunk: int) -> Iterable[tuple[int, int]]:
        """The descriptor and block mask of each file, the writable one first. Earlier files win."""

    def group_places(self, first: int, count: int) -> Iterable[tuple[int, bytes]]:
        """Like `places`, with a mask for each chunk. Empty if the disk needs to see their first reads."""

    def overwritable(self, chunk: int, begin: int, end: int) -> bool:
        """Whether the writable file has this range's blocks, and changing any it has needs only a note."""

    def access_times(self) -> memoryview[float]:
        """Gets the monotonic time of each chunk's last access."""

    def note_writes(self, ranges: Iterable[tuple[int, int]]) -> None:
        """The core has written these ranges, each from its begin to its end."""

    def shorten_notes(self) -> None:
        """Called after many writes were noted."""


class BlockMap:
    """Thread-safe. It costs nothing until a connection opens it."""

    def __init__(self, disk: MappedDisk, chunk_bytes: int) -> None:
        self.disk = disk
        self._shift = chunk_bytes.bit_length() - 1
        self._address: int | None = None
        self._files: dict[int, int] = {}
        self._times: ctypes.c_double | None = None
        self._closed = self._writing = False
        # Held from a look at the disk until the map has the answer, so that no invalidation is missed.
        self._lock = Lock()

    def open(self) -> int | None:
        """The address of the core's map; None without memory for it."""
        with self._lock:
            if self._address is None:
                self._core = library()
                self._notes = ctypes.create_string_buffer(NOTES_MAX * _PAIR.size)
                self._address = self._core.map_new(self.disk.size_bytes, self._shift)
                if self._address:
                    weakref.finalize(self, self._core.map_free, self._address).atexit = False
            return self._address

    def allow_read(self, begin: int, end: int) -> None:
        with self._lock:
            for chunk in range(begin >> self._shift, ((end - 1) >> self._shift) + 1):
                self._set(chunk, writable=False)
            if not self._closed:
                first = (begin >> self._shift) // GROUP_CHUNKS * GROUP_CHUNKS
                places = self.disk.group_places(first, GROUP_CHUNKS)
                if rows := [_WORD.pack(self._number(fd)) + masks for fd, masks in places]:
                    self._core.map_prefill(self._address, first, GROUP_CHUNKS, b"".join(rows), len(rows))

    def allow_write(self, begin: int, end: int) -> bool:
        """Returns False if the disk has to do this write itself."""
        with self._lock:
            for chunk in range(begin >> self._shift, ((end - 1) >> self._shift) + 1):
                if self._closed or not self.disk.overwritable(chunk, begin, end):
                    return False
                self._writing = True
                self._set(chunk, writable=True)
            return True

    def collect_notes(self) -> None:
        """Pass all completed writes to the disk."""
        if self._writing:
            with self._lock:
                self._collect()

    def revoke_writes(self) -> None:
        """Call this once `overwritable` is False. On return, the core's writes have ended and are noted."""
        with self._lock:
            if self._writing:
                self._core.map_revoke_writes(self._address)
                self._collect()
                self._writing = False

    @contextmanager
    def moving(self, chunk: int) -> Iterator[None]:
        """Within this context, blocks of a chunk may move to another file."""
        with self._lock:
            if self._files:
                self._core.map_set(self._address, chunk, b"", 0, False)
            yield

    def clear(self) -> None:
        """Call this after blocks were lost or the files have changed, and before a file gives up data."""
        with self._lock:
            if self._address:
                self._core.map_clear(self._address)
                self._files, self._times = {}, None

    def close(self) -> None:
        self._closed = True
        self.clear()

    def _collect(self) -> None:
        if count := self._core.map_take_notes(self._address, self._notes):
            self.disk.note_writes(_PAIR.iter_unpack(memoryview(self._notes)[: count * _PAIR.size]))

    def _set(self, chunk: int, *, writable: bool) -> None:
        if self._closed:
            return
        if self._times is None:
            self._times = ctypes.c_double.from_buffer(self.disk.access_times())
            self._core.map_track(self._address, ctypes.byref(self._times))
        places = [_PAIR.pack(self._number(fd), mask) for fd, mask in self.disk.places(chunk)]
        self._core.map_set(self._address, chunk, b"".join(places), len(places), writable)

    def _number(self, fd: int) -> int:
        """0 for a file that the core cannot use. Its blocks then always miss."""
        if not self._files.get(fd):
            self._files[fd] = max(self._core.map_add_file(self._address, fd), 0)
        return self._files[fd]
