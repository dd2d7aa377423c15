"""Tells the compiled core which blocks of a disk it may read and overwrite, and when it may flush.

The map is a cache. It is filled when a request misses, and the disk invalidates what it changes.
The core logs its writes. Python calls `collect` before it writes, flushes or closes the gate.
"""

from __future__ import annotations

import ctypes
import mmap
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from struct import Struct
from threading import Lock
from typing import Protocol

from lucos.disks.nbd.core.channel import Channel
from lucos.disks.nbd.core.library import Batch, Writes, address_of, library
from lucos.images.disk import Range
from lucos.images.file_systems import FileSystem

GROUP_CHUNKS = 64
"""A miss maps this many chunks. Else nearly each random request of a large disk would miss."""
SLOW_FLUSH_S = 0.02
"""Slower flushes stay in Python's threads, where no other request waits for them."""
CHANGE = Struct(">BQI")
"""Begins each change in a batch: its kind, an offset and a size. Both are whole blocks."""
_WORD, _PAIR = Struct("=Q"), Struct("=QQ")


class MappedDisk(Protocol):
    """What a `BlockMap` asks its disk. A chunk has 64 blocks. Only the last two calls may block."""

    size_bytes: int
    fd: int
    file_system: FileSystem

    @property
    def is_replicated(self) -> bool: ...

    @property
    def has_durable_masks(self) -> bool:
        """Whether a sync of `fd` alone makes overwrites durable."""

    def places(self, chunk: int) -> Iterable[tuple[int, int]]:
        """The descriptor and block mask of each file, the writable one first. Earlier files win."""

    def group_places(self, first: int, count: int) -> Iterable[tuple[int, bytes]]:
        """Like `places`, with a mask for each chunk. Empty if the disk needs to see their first reads."""

    def overwritable(self, chunk: int, begin: int, end: int) -> bool:
        """Whether the writable file has this range's blocks, and changing any it has needs only a note."""

    def group_overwritable(self, first: int, count: int) -> bool:
        """Whether changing any block that the writable file has of these chunks needs only a note."""

    def access_times(self) -> memoryview[float]:
        """Gets the monotonic time of each chunk's last access."""

    def note_writes(self, ranges: Sequence[Range], changes: memoryview, sync_error: int) -> None:
        """The core has written these ranges. See `struct writes`."""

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
        self._closed = self._writing = self._granted = False
        self._collecting = Lock()  # keeps the writes in order; taken before the next lock
        # Held from a look at the disk until the map has the answer, so that no invalidation is missed.
        self._lock = Lock()

    def open(self) -> int | None:
        """The address of the core's map; None without memory for it."""
        with self._lock:
            if self._address is None:
                self._core = library()
                self._writes = Writes.from_buffer(mmap.mmap(-1, ctypes.sizeof(Writes), mmap.MAP_PRIVATE))
                self._notes, self._changes = (
                    memoryview(it).cast("B") for it in (self._writes.notes, self._writes.changes)
                )
                self._address = self._core.map_new(self.disk.size_bytes, self._shift)
                if self._address:
                    weakref.finalize(self, self._core.map_free, self._address).atexit = False
            return self._address

    def allow_read(self, begin: int, end: int) -> None:
        with self._lock:
            if not self._closed:
                for chunk in range(begin >> self._shift, ((end - 1) >> self._shift) + 1):
                    self._set(chunk, writable=False)
                self._set_group(self._group_at(begin), writable=False)

    def allow_write(self, begin: int, end: int) -> bool:
        """Returns False if the disk has to do this write itself."""
        with self._lock:
            for chunk in range(begin >> self._shift, ((end - 1) >> self._shift) + 1):
                if self._closed or not self.disk.overwritable(chunk, begin, end):
                    return False
                if not self._writing:
                    self._core.map_set_replicated(self._address, self.disk.is_replicated)
                    self._writing = True
                self._set(chunk, writable=True)
            if self.disk.group_overwritable(first := self._group_at(begin), GROUP_CHUNKS):
                self._set_group(first, writable=True)
            return True

    def collect(self) -> None:
        """End the core's flushes, and pass the writes that it has not flushed to the disk."""
        with self._collecting:  # first: the core may begin to write while a grant is decided
            if self._writing:
                self._core.map_take_writes(self._address, ctypes.byref(writes := self._writes))
                if count := writes.note_count:
                    ranges = [*_PAIR.iter_unpack(self._notes[: count * _PAIR.size])]
                    self.disk.note_writes(ranges, self._changes[: writes.changes_bytes], writes.sync_error)
                self._granted = False

    def empty_full_log(self) -> None:
        self.collect()
        self.disk.shorten_notes()

    def revoke_writes(self) -> None:
        """Call this once `overwritable` is False. On return, the core's writes have ended and are noted."""
        with self._lock:
            if not self._writing:
                return
            self._core.map_revoke_writes(self._address)
        self.collect()
        self._writing = False

    @property
    def is_writing(self) -> bool:
        return self._writing

    @property
    def is_granted(self) -> bool:
        """Whether the core may have flushed since the last `collect`."""
        return self._granted

    def uncollected(self) -> AbstractContextManager[object]:
        """Within this context, `collect` waits."""
        return self._collecting

    def grant_flushes(self, until_s: float, replica: Channel | None = None) -> None:
        """See `map_grant_flushes`. The caller has checked that within `uncollected`."""
        with self._lock:
            if self._writing and not (self._granted or self._closed) and self.disk.has_durable_masks:
                self._granted, self._replica = True, replica and ctypes.byref(replica)
                self._core.map_grant_flushes(
                    self._address, self.disk.fd, self._replica, until_s, SLOW_FLUSH_S
                )

    def revoke_flushes(self) -> None:
        """Takes no lock of Python's."""
        if self._granted:
            self._core.map_revoke_flushes(self._address)

    def flush(self) -> bool:
        """Returns False if the disk has to flush itself."""
        return self._granted and self._core.map_flush(self._address)

    def apply(self, changes: memoryview) -> int:
        """See `replica_apply`."""
        done, log_full = 0, ctypes.c_bool(self._writing)
        while log_full and (rest := changes[done:]):
            done += self._core.replica_apply(
                self._address, address_of(rest), len(rest), ctypes.byref(log_full)
            )
            if log_full:
                self.empty_full_log()
        return done

    def serve(self, primary: Channel, stop: ctypes.c_bool, buffer: memoryview) -> Batch | None:
        """See `replica_serve`. Returns the batch that it has left to the caller."""
        last, byref = Batch(), ctypes.byref
        self._core.replica_serve(
            self._address, byref(primary), byref(stop), address_of(buffer), len(buffer), byref(last)
        )
        return last if primary.unanswered else None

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

    def _group_at(self, offset: int) -> int:
        return (offset >> self._shift) // GROUP_CHUNKS * GROUP_CHUNKS

    def _set(self, chunk: int, *, writable: bool) -> None:
        if self._times is None:
            self._times = ctypes.c_double.from_buffer(self.disk.access_times())
            self._core.map_track(self._address, ctypes.byref(self._times))
        places = [_PAIR.pack(self._number(fd), mask) for fd, mask in self.disk.places(chunk)]
        self._check_grant()
        self._core.map_set(self._address, chunk, b"".join(places), len(places), writable)

    def _set_group(self, first: int, *, writable: bool) -> None:
        places = self.disk.group_places(first, GROUP_CHUNKS)
        if rows := [_WORD.pack(self._number(fd)) + masks for fd, masks in places]:
            self._check_grant()
            self._core.map_prefill(self._address, first, GROUP_CHUNKS, b"".join(rows), len(rows), writable)

    def _check_grant(self) -> None:
        """A crash would lose an overwrite of a block that was fetched since the grant."""
        if self._granted and not self.disk.has_durable_masks:
            self.revoke_flushes()

    def _number(self, fd: int) -> int:
        """0 for a file that the core cannot use. Its blocks then always miss."""
        if not self._files.get(fd):
            direct = self.disk.file_system.direct_reads
            self._files[fd] = max(self._core.map_add_file(self._address, fd, direct), 0)
        return self._files[fd]
