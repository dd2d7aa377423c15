"""Journals, which hosts of 0.2.0 have in place of replicas: the writes to a disk since its last commit.

A journal is an SQLite file of numbered batches. It takes batches until somebody reads it or the disk service
ends, and never after that. So a reader gets every batch that the writer got an answer for.
"""

from __future__ import annotations

import sqlite3
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from struct import Struct
from threading import Lock

from lucos.images.disk import Disk
from lucos.images.stores import StoreFailed
from lucos.images.stores.chunk_server import Handler
from lucos.images.stores.wire import Answer, Connection, Dialler, Frame, Op

CHANGE = Struct(">QQ?")
"""Begins each change in a batch: offset, size, and whether data follows. Without data it is zeros."""
BATCH_BYTES = 4 << 20
"""A batch ends with the change that makes it larger than this."""

_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA secure_delete = OFF;
CREATE TABLE batches (number INTEGER PRIMARY KEY, crc INTEGER, changes BLOB);
"""


class Journals:
    """The journals that this host keeps for others in `folder`; `handlers` belong into its `ChunkServer`."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self._folder = folder
        self._open: dict[str, sqlite3.Connection] = {}
        self._locks = {path.stem: Lock() for path in folder.glob("*.db")}
        self._unwanted: set[str] = set()
        self.handlers: dict[int, Handler] = {
            Op.JOURNAL_CREATE: self._create,
            Op.JOURNAL_APPEND: self._append,
            Op.JOURNAL_READ: self._read,
        }

    def sweep(self, wanted: Callable[[], Collection[str]]) -> None:
        """Delete journals that were not `wanted` at the last sweep either: a new one has no record yet."""
        unwanted = {*self._locks}.difference(wanted()) if self._locks else set()
        for name in unwanted & self._unwanted:
            with self._locked(name):
                self._seal(name)
                for path in self._folder.glob(f"{name}.db*"):
                    path.unlink()
                del self._locks[name]
        self._unwanted = unwanted

    def close(self) -> None:
        for name in [*self._open]:
            with self._locked(name):
                self._seal(name)

    def _create(self, connection: Connection, frame: Frame) -> None:
        lock = Lock()
        if self._locks.setdefault(frame.key, lock) is not lock:
            raise StoreFailed("it has that journal already")
        with self._locked(frame.key):
            self._open[frame.key] = self._connect(frame.key)
            self._open[frame.key].executescript(_SCHEMA)
        connection.send(Answer.OK)

    def _append(self, connection: Connection, frame: Frame) -> None:
        """Add the batch with the number `offset`, and delete those up to the number `size_bytes`."""
        changes = connection.read(frame.payload_bytes)
        with self._locked(frame.key):
            journal = self._open.get(frame.key)
            if journal is None:
                raise StoreFailed("the journal is closed")
            if changes:
                row = frame.offset, zlib.crc32(changes), changes
                journal.execute("INSERT INTO batches VALUES (?, ?, ?)", row)
            if frame.size_bytes:
                journal.execute("DELETE FROM batches WHERE number <= ?", (frame.size_bytes,))
        connection.send(Answer.OK)

    def _read(self, connection: Connection, frame: Frame) -> None:
        """Reply with the batches after number `offset`, about `BATCH_BYTES`, prefixed by the last one's
        number.
        """
        found, last = bytearray(), frame.offset
        with self._locked(frame.key):
            self._seal(frame.key)
            with closing(self._connect(frame.key)) as journal:
                query = "SELECT * FROM batches WHERE number > ? ORDER BY number"
                for last, crc, changes in journal.execute(query, (frame.offset,)):
                    if zlib.crc32(changes) != crc:
                        raise StoreFailed(f"batch {last} of the journal is damaged")
                    found += changes
                    if len(found) > BATCH_BYTES:
                        break
        connection.send(Answer.OK, payload=last.to_bytes(8) + found)

    def _connect(self, name: str) -> sqlite3.Connection:
        return sqlite3.connect(self._folder / f"{name}.db", isolation_level=None, check_same_thread=False)

    def _seal(self, name: str) -> None:
        if journal := self._open.pop(name, None):
            journal.close()

    @contextmanager
    def _locked(self, name: str) -> Iterator[None]:
        lock = self._locks.get(name)
        if lock is None:
            raise StoreFailed("it has no such journal")
        try:
            with lock:
                yield
        except (sqlite3.Error, OverflowError) as error:
            raise StoreFailed(f"the journal failed: {error}") from error


def read_journal(dialler: Dialler, name: str) -> Iterator[memoryview]:
    """Seal a journal and yield its batches. Raises `OSError` or `StoreFailed`."""
    last = 0
    while True:
        with dialler.connection() as connection:
            connection.send(Op.JOURNAL_READ, name, last)
            answer = memoryview(connection.answer())
        last, changes = int.from_bytes(answer[:8]), answer[8:]
        if not changes:
            return
        yield changes


def replay(changes: memoryview, disk: Disk) -> None:
    while changes:
        offset, size_bytes, has_data = CHANGE.unpack_from(changes)
        changes = changes[CHANGE.size :]
        if has_data:
            disk.write(offset, changes[:size_bytes])
            changes = changes[size_bytes:]
        else:
            disk.zero(offset, size_bytes)
