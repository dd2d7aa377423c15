"""Limits the time and the space that merges take from a drive's guests."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep

from lucos.common.file_locks import try_lock
from lucos.images.drive import measure_drive

STEP_MIN_BYTES, STEP_MAX_BYTES = 1 << 20, 32 << 20
STEP_S = 0.25
"""The aim for a step's duration, as a guest's flush may queue behind a whole step."""
FREE_SHARE = 1 / 8
"""The part of the drive's free space that a step may take, until it frees its old blocks."""
REST_FACTOR, REST_MAX_S = 2.0, 30.0
"""A step is followed by a rest this many times as long."""
POLL_S = 0.05
COPYING = "copying"
"""Marker file in a mirror's folder: another host copies the layers. It keeps touching the file."""
COPY_SILENCE_S, COPY_POLL_S = 300.0, 0.5


def is_nearly_full(folder: Path) -> bool:
    with suppress(OSError):
        return measure_drive(folder).nearly_full
    return False


class MergePace:
    """Merges in neighbouring folders take turns, also across processes. `check` raises to stop the merge.

    A merge that waits for its turn still makes one step in `REST_MAX_S`, so a stuck one blocks no other.
    """

    def __init__(self, folder: Path, check: Callable[[], None], is_urgent: Callable[[], bool]) -> None:
        self.check, self._is_urgent, self._folder = check, is_urgent, folder
        self._turn = os.open(folder.parent, os.O_RDONLY | os.O_CLOEXEC)
        self._step_bytes, self._began_s = STEP_MIN_BYTES, monotonic()

    def space_bytes(self) -> int:
        return int(shutil.disk_usage(self._folder).free * FREE_SHARE)

    def step_bytes(self) -> int:
        return min(self._step_bytes, STEP_MAX_BYTES, self.space_bytes())

    def next_step(self) -> None:
        """Adapt the size of steps to the drive, and rest."""
        factor = min(STEP_S / max(monotonic() - self._began_s, 1e-6), 2.0)
        self._step_bytes = min(max(int(self._step_bytes * factor), STEP_MIN_BYTES), STEP_MAX_BYTES)
        self._rest()

    def rest_if_due(self) -> None:
        """For work that only frees space, which guests on a nearly full drive need at once."""
        self.check()
        if monotonic() - self._began_s >= STEP_S and not is_nearly_full(self._folder):
            self._rest()

    def wait_for_copy(self) -> None:
        """Call this before each change of the layers, which would make a failover's copy start again."""
        marker, touched_ns, heard_s = self._folder / COPYING, None, 0.0
        self.check()
        while COPYING in os.listdir(self._folder):  # NFS revalidates a folder or file when it is opened
            with suppress(FileNotFoundError), marker.open("rb") as file:
                if (now_ns := os.fstat(file.fileno()).st_mtime_ns) != touched_ns:
                    touched_ns, heard_s = now_ns, monotonic()
            if touched_ns is not None and monotonic() - heard_s > COPY_SILENCE_S:
                marker.unlink(missing_ok=True)
            sleep(COPY_POLL_S)
            self.check()
            self._began_s = monotonic()

    def close(self) -> None:
        os.close(self._turn)

    def _rest(self) -> None:
        ended_s = monotonic()
        rest_s = min(REST_FACTOR * (ended_s - self._began_s), REST_MAX_S)
        while not self._is_urgent():
            self.check()
            if (left_s := ended_s + (rest_s if try_lock(self._turn) else REST_MAX_S) - monotonic()) <= 0:
                break
            sleep(min(left_s, POLL_S))
        self._began_s = monotonic()
