"""The Registry port on one SQLite file that the agents of one machine share.

The agents must see the same directory, not only the same file: SQLite keeps its log beside it. The first use
creates the file. Once it was open, a file that vanishes or cannot be read is an error in every reply and is
never created again, as an empty registry would give away leases that are still held.

Leases run by the time since the machine's boot, which nobody can set; those of an earlier boot are over.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from lucos.actors.boot import boot_id, since_boot_s
from lucos.actors.ports import Record, RegistryGet, RegistryLease, RegistryReply
from lucos.actors.private import close_to_others
from lucos.actors.real.threaded_registry import Deliver, ThreadedRegistry
from lucos.actors.records import Request, Write, after_write, steps_of, without_values
from lucos.common.file_locks import try_lock
from lucos.common.retries import Attempts, retry

BUSY_TIMEOUT_S = 2.0

_SCHEMA = """CREATE TABLE IF NOT EXISTS records (
    key TEXT PRIMARY KEY, value BLOB NOT NULL, version INTEGER NOT NULL,
    holder TEXT NOT NULL, lease_until_s REAL NOT NULL, epoch INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS boot (id TEXT NOT NULL)"""
_RECORD = "key, value, version, iif(lease_until_s > :now_s, holder, ''), epoch"
_SELECT = f"SELECT {_RECORD} FROM records"
_LIST = f"""SELECT {_RECORD}, lease_until_s FROM records
    WHERE key >= :prefix AND substr(key, 1, length(:prefix)) = :prefix ORDER BY key"""
_WRITE = """INSERT INTO records (key, value, version, holder, epoch, lease_until_s) VALUES (?, ?, ?, ?, ?, 0)
    ON CONFLICT (key) DO UPDATE SET
    value = excluded.value, version = excluded.version, holder = excluded.holder, epoch = excluded.epoch"""

LOG_BYTES = 4 << 20
"""The size of the log above which a checkpoint runs."""
PAUSE_S = 0.001


class SqliteRegistry(ThreadedRegistry):
    """Several processes may use the file at once; a request waits `BUSY_TIMEOUT_S` for the others at most.

    Whatever goes wrong with the file becomes a reply with `error`.
    """

    def __init__(self, path: Path, deliver: Deliver) -> None:
        super().__init__([SqliteRecords(path)], deliver)


# Checkpoints of SQLite's write-ahead log, which must never run during a write.
# Before SQLite 3.51.3, except in 3.50.7 and 3.44.6, a checkpoint during a write may lose committed data
# (https://sqlite.org/wal.html#walresetbug). Automatic checkpoints can overlap the writes of other processes,
# so they are off. Writers take a shared lock, and a checkpoint takes it exclusively.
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
            if try_lock(self._folder, fcntl.LOCK_SH):
                return
        raise sqlite3.OperationalError("database is locked by a checkpoint")

    def _checkpoint(self) -> None:
        """Run a checkpoint unless a write is under way. In that case the next writer runs it."""
        if try_lock(self._folder):
            try:
                self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            finally:
                fcntl.flock(self._folder, fcntl.LOCK_UN)


class SqliteRecords:
    """The SQLite file, used from one thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None
        self._checkpoints: Checkpoints | None = None
        self._inode: int | None = None

    def answer(self, request: Request, _until_s: float) -> RegistryReply:
        try:
            if isinstance(request, RegistryGet):
                return RegistryReply(
                    request.call_id, True, without_values(self._list(request.prefix, *request.also), request)
                )
            connection = self._open()
            assert self._checkpoints is not None
            with self._checkpoints.writing(), _transaction(connection):
                return _write(connection, request)
        except (sqlite3.Error, OSError) as error:
            self.close()
            return RegistryReply(request.call_id, False, error=f"registry {self._path}: {error}")

    def close(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.close()
            self._checkpoints = None
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _list(self, *prefixes: str) -> tuple[Record, ...]:
        connection, now_s = self._open(), since_boot_s()
        rows = connection.execute(_LIST, {"now_s": now_s, "prefix": prefixes[0]}).fetchall()
        # A renewal may have come in time and not be committed yet. The writers' lock waits for it.
        if prefixes[1:] or any(now_s - BUSY_TIMEOUT_S < until_s <= now_s for *_, until_s in rows if until_s):
            with _transaction(connection):
                questions = ({"now_s": since_boot_s(), "prefix": prefix} for prefix in prefixes)
                rows = [row for question in questions for row in connection.execute(_LIST, question)]
        return tuple(Record(*row[:-1]) for row in rows)

    def _open(self) -> sqlite3.Connection:
        if self._inode is not None and os.stat(self._path).st_ino != self._inode:
            self.close()
        if self._connection is None:
            self._keep_private()
            mode = "rwc" if self._inode is None else "rw"
            self._connection = sqlite3.connect(
                f"{self._path.absolute().as_uri()}?mode={mode}",
                uri=True,
                timeout=BUSY_TIMEOUT_S,
                isolation_level=None,
            )
            _use_write_ahead_log(self._connection)
            self._connection.execute("PRAGMA synchronous = FULL")
            self._checkpoints = Checkpoints(self._path, self._connection, BUSY_TIMEOUT_S)
            with self._checkpoints.writing():
                self._connection.executescript(_SCHEMA)
                _end_leases_of_earlier_boots(self._connection)
            self._inode = os.stat(self._path).st_ino
        return self._connection

    def _keep_private(self) -> None:
        """Keep other users from reading VMs' records. SQLite gives its log the mode of the file."""
        if self._inode is None:
            # Open only a new file: closing an existing one would drop this process's locks on it.
            with suppress(OSError):
                os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        if self._path.is_file():  # a wrong setting may name a folder or a device that others need
            for end in ("", "-wal", "-shm"):
                close_to_others(f"{self._path}{end}")


def _use_write_ahead_log(connection: sqlite3.Connection) -> None:
    # SQLite does not wait for a lock here, and agents that start together make the file together.
    switch = partial(connection.execute, "PRAGMA journal_mode = WAL")
    retry(switch, sqlite3.OperationalError, Attempts(0.01, BUSY_TIMEOUT_S))


def _transaction(connection: sqlite3.Connection) -> sqlite3.Connection:
    """Begin a transaction. Use the result in a `with`, which commits or rolls back."""
    connection.execute("BEGIN IMMEDIATE")
    return connection


def _end_leases_of_earlier_boots(connection: sqlite3.Connection) -> None:
    boot = (boot_id(),)
    with _transaction(connection):
        if connection.execute("SELECT id FROM boot").fetchone() != boot:
            connection.execute("UPDATE records SET lease_until_s = 0")
            connection.execute("DELETE FROM boot")
            connection.execute("INSERT INTO boot VALUES (?)", boot)


def _write(connection: sqlite3.Connection, request: Write) -> RegistryReply:
    """Carry out `request` on its record, or refuse it with the record as it is."""
    if replies := [_step(connection, it) for it in steps_of(request, lambda key: _find(connection, key))]:
        return replies[-1]
    record = _find(connection, request.key)
    return RegistryReply(request.call_id, False, (record,) if record else ())


def _find(connection: sqlite3.Connection, key: str) -> Record | None:
    found = connection.execute(
        f"{_SELECT} WHERE key = :key", {"now_s": since_boot_s(), "key": key}
    ).fetchone()
    return Record(*found) if found else None


def _step(connection: sqlite3.Connection, request: Write) -> RegistryReply:
    allowed, after = after_write(_find(connection, request.key), request)
    if allowed and after is None:
        connection.execute("DELETE FROM records WHERE key = ?", (request.key,))
    elif allowed and after is not None:
        connection.execute(_WRITE, (after.key, after.value, after.version, after.holder, after.epoch))
        if isinstance(request, RegistryLease):
            until = (since_boot_s() + request.ttl_s, request.key)
            connection.execute("UPDATE records SET lease_until_s = ? WHERE key = ?", until)
    return RegistryReply(request.call_id, allowed, (after,) if after else ())
