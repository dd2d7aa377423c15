"""The SQLite index of a folder of packs, which locates each chunk. It can be rebuilt from the packs.

Writers hold a shared lock on the folder, and a rebuild holds an exclusive one, so no writer uses a replaced
index. Readers take no lock, and do not wait for writers.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

from lucos.common import housekeeping
from lucos.common.atomic_files import sync_folder
from lucos.common.file_locks import try_lock
from lucos.common.retries import Attempts
from lucos.images.drive import unreserved_bytes
from lucos.images.stores.packfile import Place

KEPT = 8
"""Limit on pooled idle connections."""
CACHE_KIB = 256
"""SQLite's cache size per connection. The kernel's page cache does the rest."""
WRITER_S = 30.0
"""How long to wait for another process to end its transaction."""
REBUILD_S = 10.0
"""How long to wait for another process's rebuild of the index, which may take hours."""
RESERVE_BYTES = 8 << 20
"""Space reserved, plus half the index's size, so that garbage collection works on a full drive."""
STEP_BYTES = 1 << 20

_BEGUN, _COMPLETE = 1, 2
_SCHEMA = f"""
PRAGMA journal_mode = WAL;
BEGIN;
CREATE TABLE chunks (key BLOB PRIMARY KEY, pack INTEGER, offset INTEGER, size_bytes INTEGER) WITHOUT ROWID;
CREATE TABLE packs (pack INTEGER PRIMARY KEY, known_bytes INTEGER, chunks INTEGER);
CREATE INDEX by_size ON packs (known_bytes);
CREATE TABLE dead (
    pack INTEGER, offset INTEGER, size_bytes INTEGER, key BLOB, PRIMARY KEY (pack, offset)
) WITHOUT ROWID;
CREATE TRIGGER added AFTER INSERT ON chunks BEGIN
    UPDATE packs SET chunks = chunks + 1 WHERE pack = new.pack;
END;
CREATE TRIGGER deleted AFTER DELETE ON chunks BEGIN
    UPDATE packs SET chunks = chunks - 1 WHERE pack = old.pack;
    INSERT OR IGNORE INTO dead VALUES (old.pack, old.offset, old.size_bytes, old.key);
END;
PRAGMA user_version = {_BEGUN};
COMMIT;
"""
"""`known_bytes` is a pack's indexed length. `dead` lists records whose space is not freed yet."""

_DAMAGE = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_UNREADABLE = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS)

log = logging.getLogger("lucos.images")

Result = TypeVar("Result")


class Unusable(OSError):
    """The index is missing, unfinished, or damaged: then `inode` is that of its file."""

    def __init__(self, inode: int = 0) -> None:
        super().__init__(errno.EIO, "the index of its packs is damaged")
        self.inode = inode


class Tables:
    """One connection to the index, for one thread at a time."""

    def __init__(self, path: str, options: str = "mode=rw") -> None:
        self.inode = _inode(path)
        self._folder = os.path.dirname(path)
        uri = f"file:{quote(os.fsencode(path))}?{options}"
        self.db = sqlite3.connect(
            uri, timeout=WRITER_S, isolation_level=None, check_same_thread=False, uri=True
        )

    def close(self) -> None:
        self.db.close()

    def state(self) -> int:
        return int(self._rows("PRAGMA user_version")[0][0])

    def find(self, key: bytes) -> Place | None:
        rows = self.db.execute("SELECT pack, offset, size_bytes FROM chunks WHERE key = ?", (key,)).fetchall()
        return Place(*rows[0]) if rows else None

    def find_all(self, keys: Sequence[bytes]) -> list[tuple[bytes, Place]]:
        rows = self._rows(f"SELECT * FROM chunks WHERE key IN ({','.join('?' * len(keys))})", *keys)
        return [(key, Place(*place)) for key, *place in rows]

    def sizes(self, after: bytes, before: bytes, most: int) -> list[tuple[bytes, int]]:
        query = "SELECT key, size_bytes FROM chunks WHERE key > ? AND key < ? ORDER BY key LIMIT ?"
        return self._rows(query, after, before, most)

    def packs(self, below_bytes: int = 2**62) -> dict[int, int]:
        """The indexed length of each pack, the largest first."""
        query = "SELECT pack, known_bytes FROM packs WHERE known_bytes < ? ORDER BY known_bytes DESC"
        return dict(self._rows(query, below_bytes))

    def known_bytes(self, pack: int) -> int:
        return sum(row[0] for row in self._rows("SELECT known_bytes FROM packs WHERE pack = ?", pack))

    def is_empty(self, pack: int) -> bool:
        return bool(self._rows("SELECT 1 FROM packs WHERE pack = ? AND chunks = 0", pack))

    def next_with_dead(self, after: int) -> int | None:
        pack: int | None = self._rows("SELECT min(pack) FROM dead WHERE pack > ?", after)[0][0]
        return pack

    def dead(self, pack: int, most: int) -> list[tuple[bytes, Place]]:
        rows = self._rows("SELECT * FROM dead WHERE pack = ? LIMIT ?", pack, most)
        return [(key, Place(*place)) for *place, key in rows]

    def enter(self, pack: int, known_bytes: int, records: Sequence[tuple[bytes, Place]]) -> bool:
        """Index durable records of a pack. Returns whether they replaced any others."""

        def enter() -> bool:
            self.db.execute(
                "INSERT INTO packs VALUES (?, ?, 0)"
                " ON CONFLICT (pack) DO UPDATE SET known_bytes = excluded.known_bytes",
                (pack, known_bytes),
            )
            replaced = False
            for key, place in records:
                if not self.db.execute(_ADD, (key, *place)).rowcount and self.find(key) != place:
                    self.db.execute(_DELETE, (key,))
                    self.db.execute(_ADD, (key, *place))
                    replaced = True
            return replaced

        return self._change(enter)

    def delete(self, keys: Sequence[bytes]) -> None:
        self._change(lambda: self.db.executemany(_DELETE, ((key,) for key in keys)))

    def rename(self, key: bytes, to: bytes) -> bool:
        """Rename a chunk. Returns whether it existed."""

        def rename() -> bool:
            if found := self.find(key) is not None:
                self.db.execute(_DELETE, (to,))
                self.db.execute("UPDATE chunks SET key = ? WHERE key = ?", (to, key))
            return found

        return self._change(rename, durable=False)

    def forget_dead(self, places: Iterable[Place]) -> None:
        rows = [place[:2] for place in places]
        query = "DELETE FROM dead WHERE pack = ? AND offset = ?"
        self._change(lambda: self.db.executemany(query, rows), durable=False)

    def forget_pack(self, pack: int) -> None:
        def forget() -> None:
            self.db.execute("DELETE FROM dead WHERE pack = ?", (pack,))
            self.db.execute("DELETE FROM packs WHERE pack = ?", (pack,))

        self._change(forget, durable=False)

    def _rows(self, query: str, *values: object) -> list[Any]:
        return self.db.execute(query, values).fetchall()

    def _change(self, work: Callable[[], Result], *, durable: bool = True) -> Result:
        """One transaction. On a full drive it takes from the reserve."""
        # SQLite's own lock has waiters sleep for up to 100 ms, and does not cover its checkpoints.
        with _locked(f"{self._folder}/lock", fcntl.LOCK_EX, WRITER_S, os.O_CREAT):
            self.db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            while True:
                try:
                    with self.db:
                        self.db.execute("BEGIN IMMEDIATE")
                        return work()
                except sqlite3.OperationalError as error:
                    if not (_lacks_space(error) and _take_from_reserve(self._folder)):
                        raise


_ADD = "INSERT OR IGNORE INTO chunks VALUES (?, ?, ?, ?)"
_DELETE = "DELETE FROM chunks WHERE key = ?"


class Index:
    """The pack index in `folder`. Thread-safe. Failures raise `OSError`."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._path = f"{folder}/index.db"
        self._idle: deque[Tables] = deque()
        housekeeping.register(self)

    def read(self, work: Callable[[Tables], Result]) -> Result:
        """Run a read-only query. Works on a full or read-only drive too."""
        try:
            return self._use(work)
        except Unusable:
            raise
        except OSError as error:
            # SQLite makes files beside the index even to read it. Without a log, the index has all.
            if error.errno == errno.EBUSY or _size(f"{self._path}-wal"):
                raise
            with suppress(sqlite3.Error), closing(Tables(self._path, "immutable=1")) as tables:
                if tables.state() == _COMPLETE:
                    return work(tables)
            raise

    def guess(self, key: bytes) -> Place | None:
        """Look a chunk up in half the time, in a possibly replaced index. None does not prove its absence."""
        try:
            tables = self._idle.pop()
        except IndexError:
            return None
        try:
            return tables.find(key)
        except (sqlite3.Error, UnicodeDecodeError):
            return None
        finally:
            self._idle.append(tables)

    def change(self, work: Callable[[Tables], Result]) -> Result:
        with self.held():
            return self._use(work)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Prevent a rebuild of the index within this context."""
        with _locked(self._folder, fcntl.LOCK_SH, REBUILD_S):
            yield

    def rebuild(self, fault: Unusable, fill: Callable[[Tables], None]) -> None:
        """Start or resume a rebuild, unless another process has rebuilt the index since `fault`."""
        with ExitStack() as stack:
            try:
                stack.enter_context(_locked(self._folder, fcntl.LOCK_EX, REBUILD_S))
            except OSError as error:
                if error.errno == errno.EBUSY:  # users of a rebuilt index may never all release it
                    return
                raise
            self.close()
            try:
                state = self._state() if _inode(self._path) not in (0, fault.inode) else 0
                if state == _COMPLETE:
                    return
                if any(name.endswith(".pack") for name in os.listdir(self._folder)):
                    log.warning("%s is missing or damaged: all packs are read to make it again", self._path)
                if state != _BEGUN:
                    self._begin()
                with closing(Tables(self._path)) as tables:
                    fill(tables)
                    tables.db.execute(f"PRAGMA user_version = {_COMPLETE}")
            except sqlite3.Error as error:
                if isinstance(failure := _failure(error, 0), Unusable):
                    os.unlink(self._path)  # the next try makes a new one
                raise failure from error

    def copy_to(self, folder: str) -> None:
        """Give another folder this index, unless it has one."""
        path = f"{folder}/index.db"

        def copy(tables: Tables) -> None:
            _create(f"{path}.new")
            with closing(sqlite3.connect(f"{path}.new")) as other:
                tables.db.backup(other)
            os.rename(f"{path}.new", path)

        with _locked(folder, fcntl.LOCK_EX, REBUILD_S):
            if not _inode(path):
                self.read(copy)

    def keep_reserve(self) -> None:
        """Allocate the reserve. Raises ENOSPC if it does not fit, in which case no chunks may be added."""
        wanted = RESERVE_BYTES + _size(self._path) // 2 // STEP_BYTES * STEP_BYTES
        if _size(path := f"{self._folder}/reserve") < wanted:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                for offset in range(os.fstat(fd).st_size, wanted, STEP_BYTES):
                    os.posix_fallocate(fd, offset, STEP_BYTES)
            finally:
                os.close(fd)

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def sweep(self) -> None:
        """Shrink to one new connection, except on a nearly full drive, where connecting uses up the reserve.

        SQLite closes no descriptor of a database until the process has closed its last connection to it.
        """
        if len(self._idle) <= 1 or not _inode(self._path) or not unreserved_bytes(self._folder):
            return
        indexes = (it for it in housekeeping.registered() if isinstance(it, Index))
        connected = [it for it in indexes if it._path == self._path and it._idle]
        for index in connected:
            index.close()
        for index in connected:
            with suppress(OSError):
                index._use(Tables.state)

    def _use(self, work: Callable[[Tables], Result]) -> Result:
        inode, tables = _inode(self._path), None
        try:
            tables = self._take(inode)
            result = work(tables)
        except BaseException as error:
            if tables:
                tables.close()
            if isinstance(error, sqlite3.Error | UnicodeDecodeError):  # its words about a damaged schema
                raise _failure(error, tables.inode if tables else inode) from error
            raise
        if len(self._idle) < KEPT:
            self._idle.append(tables)
        else:
            tables.close()
        return result

    def _take(self, inode: int) -> Tables:
        with suppress(IndexError):
            while (tables := self._idle.pop()).inode != inode:
                tables.close()
            return tables
        with self.held():
            if not _inode(self._path):
                raise Unusable
            while True:
                try:
                    return self._connect()
                except sqlite3.OperationalError as error:
                    if not (_lacks_space(error) and _take_from_reserve(self._folder)):
                        raise

    def _connect(self) -> Tables:
        with ExitStack() as stack:
            tables = stack.enter_context(closing(Tables(self._path)))
            if tables.state() != _COMPLETE:
                raise Unusable
            tables.db.execute(f"PRAGMA journal_size_limit = {RESERVE_BYTES}")
            tables.db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
            stack.pop_all()
            return tables

    def _state(self) -> int:
        with closing(Tables(self._path)) as tables:
            return tables.state()

    def _begin(self) -> None:
        """Put an empty index in place. It is made while the old one is there, so it has another inode."""
        _create(new := f"{self._path}.new")
        for suffix in ("", "-wal", "-shm", "-journal"):
            with suppress(FileNotFoundError):
                os.unlink(self._path + suffix)
        os.rename(new, self._path)
        sync_folders([self._folder, os.path.dirname(self._folder)])
        with closing(Tables(self._path)) as tables:
            tables.db.executescript(_SCHEMA)


def sync_folders(folders: Iterable[str]) -> None:
    """Sync these folders, ignoring deleted ones."""
    for folder in folders:
        with suppress(FileNotFoundError):  # it was emptied and removed meanwhile
            sync_folder(Path(folder))


@contextmanager
def _locked(path: str, kind: int, wait_s: float, flags: int = 0) -> Iterator[None]:
    """Hold a file lock. Raises EBUSY after `wait_s`, as the holder may be a suspended command."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | flags, 0o600)
    try:
        for _ in Attempts(lambda waited_s: min(0.0005 + waited_s / 10, 0.02), wait_s):
            if try_lock(fd, kind):
                break
        else:
            why = "is being made again" if kind == fcntl.LOCK_SH else "is held by another process"
            raise OSError(errno.EBUSY, f"the index of its packs {why}")
        yield
    finally:
        os.close(fd)


def _failure(error: sqlite3.Error | UnicodeDecodeError, inode: int) -> OSError:
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
    if code & 0xFF in _DAMAGE or code in _UNREADABLE:
        return Unusable(inode)
    if code == sqlite3.SQLITE_FULL:
        return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return OSError(errno.EIO, f"the index of its packs: {error}")


def _lacks_space(error: sqlite3.Error) -> bool:
    """Whether an error may mean a full drive. SQLite reports an exhausted quota as an I/O error."""
    return error.sqlite_errorcode in (
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_IOERR_SHMSIZE,
        sqlite3.SQLITE_IOERR_WRITE,
    )


def _take_from_reserve(folder: str) -> bool:
    """Release one step of the reserve. Small steps, because guests consume any free space."""
    left = _size(path := f"{folder}/reserve")
    if left:
        os.truncate(path, max(left - STEP_BYTES, 0))
    return left > 0


def _create(path: str) -> None:
    """Create an empty private database file. SQLite's auxiliary files inherit its mode."""
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600))


def _inode(path: str) -> int:
    try:
        return os.stat(path).st_ino
    except FileNotFoundError:
        return 0


def _size(path: str) -> int:
    try:
        return os.stat(path).st_size
    except FileNotFoundError:
        return 0
