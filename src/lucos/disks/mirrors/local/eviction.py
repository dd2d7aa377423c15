"""Evicts a disk's flushed data from the host's page cache. The guest has a cache of its own."""

from __future__ import annotations

from contextlib import suppress
from math import inf
from threading import Lock, Thread
from time import monotonic

from lucos.disks.nbd.core import library as core
from lucos.images.file_systems import FileSystem
from lucos.images.plain_file import drop_cached

INTERVAL_S = 10.0


class Eviction:
    """Runs in a thread, as evicting many gigabytes would stall a flush for seconds."""

    def __init__(self, fd: int, file_system: FileSystem) -> None:
        self._fd = fd
        # Buffered reads need the cache. And a file server would sync what was written since the flush.
        self._last_s = monotonic() if file_system.direct_reads else inf
        self._thread = Thread()
        self._lock = Lock()

    def flushed(self) -> None:
        """Call only after a flush: eviction writes dirty pages back, before `Kept` has copied them."""
        with self._lock:
            # The Python loop reads one block at a time, so it needs the cache.
            if monotonic() - self._last_s < INTERVAL_S or self._thread.is_alive() or core.unavailable():
                return
            self._last_s = monotonic()
            self._thread = Thread(target=self._evict, name="evict", daemon=True)
            with suppress(RuntimeError):  # out of threads
                self._thread.start()

    def close(self) -> None:
        with self._lock:
            self._last_s = inf
        if self._thread.is_alive():
            self._thread.join()

    def _evict(self) -> None:
        with suppress(OSError):
            drop_cached(self._fd)
