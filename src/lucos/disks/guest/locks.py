"""A lock for each disk of a host, so that nothing waits while another disk is flushed or uploaded."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Condition, Event, get_ident

from lucos.common.errors import OperationFailed

UPLOADS_MAX = 4
"""Limit on concurrent uploads in each size class."""
CLASSES_BYTES = (1 << 30, 16 << 30, 256 << 30)
"""Upper bounds of the size classes, which keep an upload from waiting for a far larger one."""


def size_class(unsaved_bytes: int) -> int:
    return bisect_left(CLASSES_BYTES, unsaved_bytes)


class DiskLocks:
    """Per-disk locks, held to open, close, rename, upload or delete a disk."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._holders: dict[str, int] = {}
        self._wanted: Counter[str] = Counter()
        self._aborts: dict[Event, str] = {}
        self._uploading: dict[str, int] = {}  # the size class by disk
        self._closed = False

    @contextmanager
    def held(self, disk: str) -> Iterator[None]:
        """Take the lock, which this thread may have already. That aborts the disk's uploads."""
        if self._holders.get(disk) == get_ident():
            yield
            return
        with self._changed:
            self._wanted[disk] += 1
            for abort, whose in self._aborts.items():
                if whose == disk:
                    abort.set()
            self._changed.notify_all()
            self._changed.wait_for(lambda: disk not in self._holders)
            self._wanted -= Counter([disk])
            self._holders[disk] = get_ident()
        try:
            yield
        finally:
            self._release(disk)

    @contextmanager
    def if_free(self, disk: str) -> Iterator[bool]:
        """Take the lock unless other work needs it. The caller lets go as soon as it `is_wanted`."""
        with self._changed:
            if free := disk not in self._holders and not self.is_wanted(disk):
                self._holders[disk] = get_ident()
        try:
            yield free
        finally:
            if free:
                self._release(disk)

    def is_wanted(self, disk: str) -> bool:
        with self._changed:
            return self._closed or disk in self._wanted or disk in self._aborts.values()

    @contextmanager
    def upload(self, disk: str, unsaved_bytes: int) -> Iterator[Event]:
        """Wait for an upload slot and the disk's lock. The event is set when the upload must abort."""
        abort, mine = Event(), size_class(unsaved_bytes)

        def may_begin() -> bool:
            free = disk not in self._holders and disk not in self._wanted
            return free and [*self._uploading.values()].count(mine) < UPLOADS_MAX

        with self._changed:
            self._aborts[abort] = disk
            self._changed.wait_for(lambda: self._closed or abort.is_set() or may_begin())
            if self._closed or abort.is_set():
                del self._aborts[abort]
                raise OperationFailed(f"the upload of the disk {disk} was aborted")
            self._holders[disk] = get_ident()
            self._uploading[disk] = mine
        try:
            yield abort
        finally:
            with self._changed:
                del self._aborts[abort]
                del self._uploading[disk]
                self._release(disk)

    @property
    def closed(self) -> bool:
        return self._closed

    def uploads(self) -> dict[str, bool]:
        """The disks that are to be uploaded, and whether that has begun."""
        with self._changed:
            return {disk: disk in self._uploading for disk in self._aborts.values()}

    def close(self) -> None:
        """Abort all uploads, and return when none is left."""
        with self._changed:
            self._closed = True
            for abort in self._aborts:
                abort.set()
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._uploading)

    def _release(self, disk: str) -> None:
        with self._changed:
            del self._holders[disk]
            self._changed.notify_all()
