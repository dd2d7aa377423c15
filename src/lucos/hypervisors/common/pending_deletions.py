"""Deletes temporary files, and retries while their drive is read-only."""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import suppress
from pathlib import Path

RETRY_S = 1.0


class PendingDeletions:
    """The files pending deletion. Only `reuse` may be called from other threads."""

    def __init__(self) -> None:
        self._files: set[Path] = set()
        self._lock = threading.Lock()
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, file: Path) -> bool:
        return file in self._files

    def delete(self, file: Path) -> None:
        """Delete the file now, or as soon as its drive is writable. Never raises."""
        with self._lock:
            self._files.add(file)
        self._sweep()

    def reuse(self, file: Path) -> Path:
        """Finish a pending deletion before the file is written again. Raises `OSError` if that fails."""
        with self._lock:
            if file in self._files:
                self._unlink(file)
        return file

    def close(self) -> None:
        if self._timer:
            self._timer.cancel()

    def _unlink(self, file: Path) -> None:
        if os.path.lexists(file):  # a read-only drive refuses even to delete what is not there
            file.unlink()
        self._files.discard(file)

    def _sweep(self) -> None:
        self.close()
        with self._lock:
            for file in [*self._files]:
                with suppress(OSError):
                    self._unlink(file)
            if self._files:
                self._timer = asyncio.get_running_loop().call_later(RETRY_S, self._sweep)
