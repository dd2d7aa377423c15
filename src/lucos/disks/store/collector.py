"""Starts garbage collection in the background, some time after data was released.

Each run has its own process, `gc`, because its CPU time grows with the store and would delay guests in the
disk service.
"""

from __future__ import annotations

import logging
import subprocess
from collections.abc import Callable
from threading import Event, Lock, Thread

from lucos.common.errors import LucError
from lucos.images.blobs import Blobs
from lucos.images.blobs.maintenance.garbage_collection import clear_dead, last_collection

PAUSE_S = 300.0
"""Minimum interval between two garbage collections, cluster-wide."""
PAUSE_PER_WORK = 20
"""The pause, as a multiple of the last garbage collection's duration."""
PAUSE_MAX_S = 86_400.0
RETRY_S = 5.0

log = logging.getLogger("lucos.images")


class Collector:
    """Schedules garbage collection until `close`. Runs `command`, but only after `prepare` has succeeded."""

    def __init__(self, blobs: Blobs, command: Callable[[], list[str]], prepare: Callable[[], None]) -> None:
        self._blobs = blobs
        self._command = command
        self._prepare = prepare
        self._due = Event()
        self._closing = Event()
        self._lock = Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._thread = Thread(target=self._run, name="collector", daemon=True)
        self._thread.start()

    def freed(self) -> None:
        """Schedule a garbage collection. Returns at once."""
        self._due.set()

    def close(self) -> None:
        with self._lock:
            self._closing.set()
            if self._process is not None:
                self._process.terminate()
        self._due.set()
        self._thread.join()

    def _run(self) -> None:
        # Delayed: hosts boot together, and a store queried too early counts as unreachable for VMs too.
        while not self._closing.wait(RETRY_S) and not self._try(self._begin):
            pass
        while not self._closing.is_set():
            if not self._due.wait(PAUSE_S):
                self._try(lambda: clear_dead(self._blobs))
            elif not self._closing.is_set() and not self._try(self._collect):
                self._closing.wait(PAUSE_S)
                self.freed()

    def _begin(self) -> None:
        self._prepare()
        clear_dead(self._blobs)
        if not last_collection(self._blobs).complete:
            self.freed()

    def _collect(self) -> None:
        """Pause, then collect garbage unless another host has started to meanwhile."""
        self._due.clear()
        before = last_collection(self._blobs)
        for _ in range(round(min(max(PAUSE_S, PAUSE_PER_WORK * before.took_s), PAUSE_MAX_S) / PAUSE_S)):
            if self._closing.wait(PAUSE_S):
                return
            clear_dead(self._blobs)
        if last_collection(self._blobs).number == before.number:
            self._due.clear()
            with self._lock:
                if self._closing.is_set():
                    return
                self._process = subprocess.Popen(self._command(), stdin=subprocess.DEVNULL)
            self._process.wait()
            clear_dead(self._blobs)
        after = last_collection(self._blobs)
        if after.number == before.number or not after.complete:
            self.freed()

    def _try(self, work: Callable[[], None]) -> bool:
        try:
            work()
        except (LucError, OSError) as error:
            log.warning("garbage collection is postponed: %s", error)
            return False
        return True
