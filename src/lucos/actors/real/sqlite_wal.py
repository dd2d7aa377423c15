"""Checkpoints of SQLite's write-ahead log, which must never run during a write.

Before SQLite 3.51.3, except in 3.50.7 and 3.44.6, a checkpoint during a write may lose committed data
(https://sqlite.org/wal.html#walresetbug). Automatic checkpoints can overlap the writes of other processes, so
they are off. Writers take a shared lock, and a checkpoint takes it exclusively.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lucos.common.retries import Attempts

LOG_BYTES = 4 << 20
"""The size of the log above which a checkpoint runs."""
PAUSE_S = 0.001


class Checkpoints:
    """The checkpoints of one connection. The lock is on the folder, which outlives every connection."""

    def __init__(self, path: Path, connection: sqlite3.Connection, timeout_s: float) -> None:
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        self._connection = connection
        self._timeout_s = timeout_s
        self._log = f"{path}-wal"
        self._folder = os.open(path.absolute().parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Wrap every write in this. Raises `sqlite3.OperationalError` if the lock times out."""
        self._share()
        try:
            yield
        finally:
            fcntl.flock(self._folder, fcntl.LOCK_UN)
        if os.stat(self._log).st_size > LOG_BYTES:
            self._checkpoint()

    def close(self) -> None:
        os.close(self._folder)

    def _share(self) -> None:
        for _ in Attempts(PAUSE_S, self._timeout_s):
            with suppress(BlockingIOError):
                fcntl.flock(self._folder, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return
        raise sqlite3.OperationalError("database is locked by a checkpoint")

    def _checkpoint(self) -> None:
        """Run a checkpoint unless a write is under way. In that case the next writer runs it."""
        with suppress(BlockingIOError):
            fcntl.flock(self._folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            try:
                self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            finally:
                fcntl.flock(self._folder, fcntl.LOCK_UN)
