"""Reads the journals that 0.2.0 kept in place of replicas: the writes to a disk since its last commit.

A journal is an SQLite file of numbered batches. It may hold the only copy of a lost host's writes.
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


class Journals:
    """The journals that this host keeps for others in `folder`; `handlers` belong into its `ChunkServer`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._locks = {path.stem: Lock() for path in folder.glob("*.db")}
        self._unwanted: set[str] = set()
        self.handlers: dict[int, Handler] = {Op.JOURNAL_READ: self._read}

    def sweep(self, wanted: Callable[[], Collection[str]]) -> None:
        """Delete journals that were not `wanted` at the last sweep either."""
        unwanted = {*self._locks}.difference(wanted()) if self._locks else set()
        for name in unwanted & self._unwanted:
            with self._locked(name):
                for path in self._folder.glob(f"{name}.db*"):
                    path.unlink()
                del self._locks[name]
        self._unwanted = unwanted

    def _read(self, connection: Connection, frame: Frame) -> None:
        """Reply with the batches after number `offset`, about `BATCH_BYTES`, prefixed by the last one's
        number.
        """
        found, last = bytearray(), frame.offset
        with self._locked(frame.key), closing(sqlite3.connect(self._folder / f"{frame.key}.db")) as journal:
            query = "SELECT * FROM batches WHERE number > ? ORDER BY number"
            for last, crc, changes in journal.execute(query, (frame.offset,)):
                if zlib.crc32(changes) != crc:
                    raise StoreFailed(f"batch {last} of the journal is damaged")
                found += changes
                if len(found) > BATCH_BYTES:
                    break
        connection.send(Answer.OK, payload=last.to_bytes(8) + found)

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
    """Yield a journal's batches. Raises `OSError` or `StoreFailed`."""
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
