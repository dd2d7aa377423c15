"""Stores a folder's chunks in a few large files, `packs/NUMBER.pack`, with an index.

A writer locks a pack, appends, syncs, and only then updates the index. A deletion updates the index first,
then punches a hole. So the index never lists data that a crash can lose. Data beyond a pack's indexed length
is verified and indexed, which recovers from both a crash and a lost index.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from itertools import chain, groupby, islice
from pathlib import Path
from typing import TypeVar

from lucos.images import file_systems, plain_file
from lucos.images.stores.base import Data, Entry
from lucos.images.stores.packfile import (
    HEADER_BYTES,
    Header,
    Place,
    checksum,
    header_at,
    whole_blocks,
    whole_records,
    write_record,
)
from lucos.images.stores.packindex import Index, Tables, Unusable, sync_folders

PACKS = "packs"
PACK_BYTES = 1 << 30
"""A pack of this size accepts no further writes."""
ROWS = 500
"""Rows per query. Queries must be short, as the write-ahead log grows while one runs."""

_EXPORTS = Path("/var/lib/nfs/etab")

_KEY = re.compile(r"(trash/)?chunks/([0-9a-f]{2})/(\2[0-9a-f]{62})(\.[a-z0-9]{1,8})?")
_AREAS = ("chunks/", "trash/chunks/")
"""A key in the index is the number of its area, and the chunk's name: its hash and suffix."""
_PACK = re.compile(r"([0-7][0-9a-f]{15})\.pack")

Result = TypeVar("Result")
Reader = Callable[[int, int, int], Result]
"""A callback that takes a file descriptor, an object's offset and its size."""


@lru_cache(maxsize=256)  # each chunk read calls this twice
def index_key(key: str) -> bytes | None:
    """An object's key in the index; None unless it is a chunk."""
    if match := _KEY.fullmatch(key):
        return (b"\1" if match[1] else b"\0") + bytes.fromhex(match[3]) + (match[4] or "").encode()
    return None


def begin_packs(root: Path) -> None:
    """Enable packs for a store's new chunks, unless other hosts may access its folder.

    Earlier releases cannot read packs, so none of their processes may still use the folder.
    """
    if root.is_dir() and is_local(root) and not _is_exported(root):
        (root / PACKS).mkdir(0o700, exist_ok=True)


def link_packs(source: Path, root: Path) -> None:
    """Give the store at `root` the packs of another, without copying them."""
    if packs := _packs_in(f"{source}/{PACKS}"):
        for folder in (root, root / PACKS):
            folder.mkdir(0o700, exist_ok=True)
        for name in map(_file_name, packs):
            with suppress(FileExistsError):
                os.link(source / PACKS / name, root / PACKS / name)
        sync_folders([f"{root}/{PACKS}"])
        index = Index(f"{source}/{PACKS}")
        with suppress(OSError):  # it only saves reading them all
            index.copy_to(f"{root}/{PACKS}")
        index.close()


class Packs:
    """The packs of the store at `root`, which may be enabled later. Keys come from `index_key`.

    Safe across the threads and processes of one host. Failures raise `OSError`.
    """

    def __init__(self, root: str) -> None:
        self._folder = f"{root}/{PACKS}"
        self._index = Index(self._folder)
        self._opened = False
        self._opening = threading.Lock()
        self._last = threading.local()

    def exist(self) -> bool:
        return os.access(self._folder, os.F_OK)

    def close(self) -> None:
        self._index.close()

    def read(self, key: bytes, read: Reader[Result]) -> Result | None:
        """Call `read` on a chunk's range of its pack. Returns None if the chunk is not in a pack."""
        if not (self._opened or self.exist()):
            return None
        place = self._index.guess(key) or self._find(key)
        while place:
            result = None
            try:
                fd = os.open(self._path(place.pack), os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                pass
            else:
                try:
                    result = read(fd, place.offset + HEADER_BYTES, place.size_bytes)
                    # Afterwards: if it is still there, no hole was punched meanwhile.
                    self._last.header = header = header_at(fd, key[1:], place)
                finally:
                    os.close(fd)
                if header:
                    return result
            before, place = place, self._find(key)
            if place == before:  # damage, maybe of the header alone: the hash decides
                return result
        return None

    def vouches(self, key: bytes, data: Data) -> bool:
        """Whether `data` matches its record's checksum. Works only for this thread's last read."""
        header: Header | None = getattr(self._last, "header", None)
        if header is None or header.name != key[1:]:
            return False
        return header.vouched and header.checksum == checksum(header.name, data)

    def has(self, keys: Sequence[bytes]) -> set[bytes]:
        """The `keys` that exist. Checks the pack files too, in case one was lost."""
        there = set()
        for pack, records in groupby(self._find_all(keys), lambda record: record[1].pack):
            with suppress(FileNotFoundError), self._open(pack, os.O_RDONLY) as fd:
                size_bytes = os.fstat(fd).st_size
                for key, place in records:
                    with suppress(OSError):  # a bad sector
                        if place.end <= size_bytes and header_at(fd, key[1:], place):
                            there.add(key)
        return there

    def list(self, prefix: str) -> Iterator[Entry]:
        for number, area in enumerate(_AREAS):
            if area.startswith(prefix):
                first = bytes([number])
            elif re.fullmatch(f"{area}[0-9a-f]{{2}}/", prefix):
                first = bytes([number, int(prefix[-3:-1], 16)])
            else:
                continue
            after, before = first, first + b"\xff" * 64
            while rows := self._ask(self._index.read, partial(_sizes, after, before)):
                for key, size_bytes in rows:
                    yield Entry(f"{area}{key[1]:02x}/{key[1:33].hex()}{key[33:].decode()}", size_bytes)
                after = rows[-1][0]

    def put(self, chunks: Iterable[tuple[bytes, Data]], *, vouch: bool) -> None:
        self._ask(self._index.change, lambda _: None)  # it cannot be tried again once chunks were taken
        self._index.keep_reserve()
        try:
            with self._index.held(), self._pack_with_space() as (pack, fd, end):
                records, end = self._append(pack, fd, end, chunks, vouch=vouch)
                replaced = self._index.change(lambda tables: tables.enter(pack, end, records))
        except Unusable as fault:
            self._index.rebuild(fault, self._take_in_all)
            raise
        if replaced:
            with suppress(OSError):  # the next deletion does it
                self._index.change(self._free_dead)

    def delete(self, keys: Sequence[bytes]) -> None:
        def delete(tables: Tables) -> None:
            for at in range(0, len(keys), ROWS):
                tables.delete(keys[at : at + ROWS])
            self._free_dead(tables)

        self._ask(self._index.change, delete)

    def rename(self, key: bytes, to: bytes) -> bool:
        """Move a chunk into or out of the trash; False if absent. A rebuilt index has an empty trash."""
        return bool(self._ask(self._index.change, lambda tables: tables.rename(key, to)))

    def _find(self, key: bytes) -> Place | None:
        return self._ask(self._index.read, lambda tables: tables.find(key))

    def _find_all(self, keys: Sequence[bytes]) -> Sequence[tuple[bytes, Place]]:
        """Locate chunks, sorted by pack and offset."""

        def find(tables: Tables) -> Sequence[tuple[bytes, Place]]:
            return [
                each for at in range(0, len(keys), ROWS) for each in tables.find_all(keys[at : at + ROWS])
            ]

        return sorted(self._ask(self._index.read, find) or (), key=lambda record: record[1])

    def _ask(
        self, use: Callable[[Callable[[Tables], Result]], Result], work: Callable[[Tables], Result]
    ) -> Result | None:
        """Run `work` on the index, rebuilding it if necessary. Returns None if there are no packs."""
        if not self._opened and not self._begin():
            return None
        try:
            try:
                return use(work)
            except Unusable as fault:
                self._index.rebuild(fault, self._take_in_all)
                return use(work)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not self.exist():
                self._opened = False
            elif error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS) or _packs_in(self._folder):
                raise
            return None  # a drive too full for a first index may still have chunk files

    def _begin(self) -> bool:
        if not self.exist():
            return False
        with self._opening:
            if not self._opened:
                if not is_local(Path(self._folder)):
                    why = "its packs can be used on a local file system only; name it as luc://HOST:PORT"
                    raise OSError(errno.EREMOTE, why)
                with suppress(OSError):  # what is indexed can be read all the same
                    self._index.change(self._take_in_all)
                self._opened = True
        return True

    def _append(
        self, pack: int, fd: int, start: int, chunks: Iterable[tuple[bytes, Data]], *, vouch: bool
    ) -> tuple[Sequence[tuple[bytes, Place]], int]:
        """Append chunks and sync. Returns their locations and the pack's new length."""
        records, end = [], start
        try:
            for key, data in chunks:
                place = write_record(fd, pack, end, key[1:], data, vouch=vouch)
                # The system begins to write this one while the next are made.
                os.posix_fadvise(fd, end, place.end - end, os.POSIX_FADV_DONTNEED)
                records.append((key, place))
                end = place.end
            os.fdatasync(fd)
            if not start:
                sync_folders([self._folder])
        except BaseException:
            with suppress(OSError):
                os.ftruncate(fd, start)
                if not start:
                    os.unlink(self._path(pack))
            raise
        return records, end

    @contextmanager
    def _pack_with_space(self) -> Iterator[tuple[int, int, int]]:
        """Lock a pack that is not full. Yields its number, file descriptor and length."""
        begun = self._index.change(lambda tables: tables.packs(PACK_BYTES))
        for pack in chain(begun, iter(partial(secrets.randbits, 63), None)):
            with ExitStack() as stack:
                try:
                    fd = stack.enter_context(self._locked(pack, 0 if pack in begun else os.O_CREAT))
                except BlockingIOError:
                    continue
                except (FileNotFoundError, PermissionError):
                    if pack in begun:
                        continue
                    raise
                end = self._index.change(partial(self._take_in, pack, fd))
                file = os.fstat(fd)
                # With a second name it is a part of another store, or of a backup.
                if file.st_nlink == 1 and whole_blocks(file.st_size) == end < PACK_BYTES:
                    yield pack, fd, end
                    return

    def _take_in_all(self, tables: Tables) -> None:
        known = tables.packs()
        for pack in _packs_in(self._folder):
            with suppress(FileNotFoundError, BlockingIOError):  # removed, or its writer lives
                if os.stat(self._path(pack)).st_size > known.get(pack, 0):
                    with self._locked(pack) as fd:
                        self._take_in(pack, fd, tables)

    def _take_in(self, pack: int, fd: int, tables: Tables, *, again: bool = False) -> int:
        """Index the unindexed tail of a locked pack, or all of it with `again`. Returns its length."""
        start, end = 0 if again else tables.known_bytes(pack), whole_blocks(os.fstat(fd).st_size)
        if end <= start:
            return start
        # Read from the drive: after a failed write, the page cache has data that the drive lacks.
        os.fdatasync(fd)
        plain_file.drop_cached(fd)
        sync_folders([self._folder])
        records = ((b"\0" + name, place) for name, place in whole_records(fd, pack, start))
        while batch := [*islice(records, 8 * ROWS)]:
            tables.enter(pack, batch[-1][1].end, batch)
        tables.enter(pack, end, ())
        return end

    def _free_dead(self, tables: Tables) -> None:
        """Punch holes in place of dead records, and remove packs that have no others."""
        pack: int | None = -1
        while pack is not None and (pack := tables.next_with_dead(pack)) is not None:
            try:
                with self._open(pack, os.O_RDWR) as fd:
                    shared = os.fstat(fd).st_nlink > 1
                    while not shared and (dead := tables.dead(pack, ROWS)):
                        _punch(fd, dead)
                        tables.forget_dead(place for _, place in dead)
                if tables.is_empty(pack):
                    self._remove(pack, tables)
            except FileNotFoundError:
                tables.forget_pack(pack)
            except BlockingIOError:  # it is being filled again
                pass

    def _remove(self, pack: int, tables: Tables) -> None:
        with self._locked(pack) as fd:
            if not tables.is_empty(pack):
                return
            if os.fstat(fd).st_nlink == 1:
                if tables.dead(pack, 1):  # the process that deleted that record gets here too
                    return
                # Never delete a pack on the index alone. This one should be all holes, so it reads quickly.
                if any(whole_records(fd, pack, 0)):
                    self._take_in(pack, fd, tables, again=True)
                    return
            os.unlink(self._path(pack))
            tables.forget_pack(pack)

    @contextmanager
    def _locked(self, pack: int, flags: int = 0) -> Iterator[int]:
        """Open and lock a pack. Raises `BlockingIOError` if it is locked already."""
        with self._open(pack, os.O_RDWR | flags) as fd:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.stat(self._path(pack))  # the previous lock holder may have removed it
            yield fd

    @contextmanager
    def _open(self, pack: int, flags: int) -> Iterator[int]:
        fd = os.open(self._path(pack), flags | os.O_CLOEXEC, 0o600)
        try:
            yield fd
        finally:
            os.close(fd)

    def _path(self, pack: int) -> str:
        return f"{self._folder}/{_file_name(pack)}"


def _punch(fd: int, dead: Iterable[tuple[bytes, Place]]) -> None:
    """Punch holes for dead records, but only where the record's header matches the index."""
    runs: list[list[int]] = []
    for key, place in dead:
        with suppress(OSError):  # a bad sector
            if not header_at(fd, key[1:], place):
                continue
            if runs and runs[-1][1] == place.offset:
                runs[-1][1] = place.end
            else:
                runs.append([place.offset, place.end])
    for begin, end in runs:
        plain_file.fallocate(fd, plain_file.KEEP_SIZE | plain_file.PUNCH_HOLE, begin, end - begin)
    os.fsync(fd)


def _sizes(after: bytes, before: bytes, tables: Tables) -> list[tuple[bytes, int]]:
    return tables.sizes(after, before, ROWS)


def _file_name(pack: int) -> str:
    return f"{pack:016x}.pack"


def _packs_in(folder: str) -> list[int]:
    names = os.listdir(folder) if os.path.isdir(folder) else ()
    return [int(match[1], 16) for match in map(_PACK.fullmatch, names) if match]


def is_local(folder: Path) -> bool:
    """SQLite needs a local file system, and deletions need holes."""
    return file_systems.at(folder).local


def _is_exported(folder: Path) -> bool:
    return _EXPORTS.exists() and any(
        folder.resolve().is_relative_to(_unescaped(words[0])) for words in _table(_EXPORTS)
    )


def _table(path: Path) -> list[list[bytes]]:
    return [words for line in path.read_bytes().splitlines() if (words := line.split())]


def _unescaped(word: bytes) -> Path:
    return Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), word)))
