"""Objects as files in a folder, on a local drive or a shared file system.

A file is written under a temporary name, synced, then renamed or linked, so writes are atomic. A dead
writer's temporary files are removed when another writer starts or deletes. Those of another host, whose locks
may be invisible here, are removed after `ABANDONED_S`.

If the folder has `packs`, new chunks go there. A chunk may then exist both in a pack and as a file. Packs are
read first, renames and deletions apply to both, and neither replaces the other.

Other users have no access, because the data is VM disks.

Each file has a checksum in an extended attribute, which takes a third of the time of the chunk's hash. Reads
are slower if the file system, or a copy of the folder, lacks that attribute.
"""

from __future__ import annotations

import errno
import fcntl
import heapq
import os
import re
import shutil
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, count, groupby, islice
from pathlib import Path
from typing import TypeVar

from lucos.actors.boot import boot_id
from lucos.actors.private import close_to_others
from lucos.common.file_locks import try_lock
from lucos.common.thread_pool import ThreadPool
from lucos.images.drive import evictable_bytes, measure_drive, unreserved_bytes
from lucos.images.stores.base import FREE_SPACE, GENERATION, Data, Entry, NoObject, StoreFailed, StoreFull
from lucos.images.stores.packfile import BLOCK_BYTES, checksum, fill, read_range, whole_blocks
from lucos.images.stores.packindex import sync_folders
from lucos.images.stores.packs import PACKS, Packs, Reader, index_key

THREADS = 8
SYNC_BATCH = 8
"""Files that a thread writes before it syncs them, as each fsync may commit a journal transaction."""

FOLDER_TRIES = 100
ABANDONED_S = 3600.0
"""Idle time after which another host's temporary folder counts as abandoned."""

# No part of a key begins with a dot: `..` leads out of the folder, and `.tmp` is the adapter's own.
_KEY = re.compile(rf"(?!{PACKS}(/|$))\w[\w.+=@-]*(/\w[\w.+=@-]*)*", re.ASCII)
_TEMPORARY = ".tmp"
_DAMAGED = ".damaged"
"""Has an empty file under the key of each chunk that is marked as damaged."""
_UNSAVED_MARKS: dict[str, set[str]] = {}
"""By root, the marks that a full or read-only drive has refused. A process may open a root twice."""
UNSAVED_MARKS_MAX = 1000

_FOLDERS = ("blobs", "chunks", "names", "tags", "pins", "learnt", "intents", "trash", PACKS, _TEMPORARY)
"""The store's folders, which earlier releases left readable by other users."""

_CHECKSUM = "user.luc.gmac"
"""The extended attribute that holds a file's checksum."""

Item = TypeVar("Item")
Result = TypeVar("Result")


class FileStore:
    """A `ChunkStore` in the folder `root`, which is made when it is not there.

    Any number of processes may use the folder at once. Renames and deletions are seen at once by all, but a
    crash of the machine may undo the last of them.
    """

    waits = False

    def __init__(
        self, root: Path, name: str = "", *, reserve: bool = False, cache: Path | None = None
    ) -> None:
        """`name` is what other hosts call it, if they use it too.

        With `reserve`, `put` refuses chunks that would take the space reserved for guests.
        `free_bytes` then includes the `cache` of fetched chunks, which is evicted as the drive fills.
        """
        self._reserve, self._cache = reserve, cache
        self._seal = ExitStack()
        self.name = name or f"file:{root}"
        self.root = str(root)
        self._unsaved_marks = _UNSAVED_MARKS.setdefault(self.root, set())
        self._packs = Packs(self.root)
        self._numbers = count()
        self._threads = ThreadPool(THREADS, thread_name_prefix="files")
        self._own: tuple[str, int] | None = None
        self._lock = threading.Lock()
        with self._failures():
            os.makedirs(root, mode=0o700, exist_ok=True)
        for folder in _FOLDERS:
            with suppress(OSError):  # a drive that takes no writes can still be read
                close_to_others(f"{root}/{folder}")

    def put(self, objects: Iterable[tuple[str, Data]], *, vouch: bool = True) -> None:
        """Write objects. Pass `vouch=False` if the data is not known to match its key."""
        others: list[tuple[str, Data]] = []

        def chunks() -> Iterator[tuple[bytes, Data]]:
            for key, data in chain([first], source):
                if packed := index_key(key):
                    self._check_space(key, data)
                    yield packed, data
                else:
                    others.append((key, data))

        def tracked() -> Iterator[tuple[str, Data]]:
            for key, data in objects:
                written.append(key)
                yield key, data

        written: list[str] = []
        with self._failures(), ExitStack() as stack:
            source = self._admitted(tracked(), stack)
            for first in source:
                if index_key(first[0]) and self._packs.exist():
                    self._packs.put(chunks(), vouch=vouch)
                    self._put_files(others, vouch=vouch)
                else:
                    self._put_files(chain([first], source), vouch=vouch)
            self.unmark(written)

    def create(self, key: str, data: Data) -> bool:
        if index_key(key) and self._present([key]):
            return False
        with self._failures(), ExitStack() as stack:
            objects = [*self._admitted([(key, data)], stack)]
            [(temporary, target)] = self._write(objects, vouch=False, bulk=False)
            try:
                changed = self._place(os.link, temporary, target)
            except FileExistsError:
                return False
            finally:
                _remove([temporary])
            sync_folders(changed)
            return True

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        def read(fd: int, begin: int, whole_bytes: int) -> bytes:
            left = max(whole_bytes - offset, 0)
            wanted = left if size_bytes is None else min(size_bytes, left)
            return read_range(fd, begin + offset, wanted) if wanted else b""

        return self._read(key, read)

    def read_into(self, key: str, buffer: memoryview) -> int:
        return self._read(
            key, lambda fd, begin, size_bytes: fill(fd, begin, buffer[:size_bytes]), len(buffer)
        )

    def vouches(self, key: str, data: Data) -> bool:
        if (packed := index_key(key)) and self._packs.vouches(packed, data):
            return True
        try:
            return os.getxattr(self._path(key), _CHECKSUM) == _checksum(key, data)
        except OSError:
            return False

    def open_file(self, key: str) -> int:
        """The object's file, for `sendfile` and the like; the caller closes it.

        Raises `NoObject`, also for a chunk in a pack.
        """
        if key == GENERATION and not self._save_marks():  # earlier counts of its copies are wrong
            raise StoreFailed(f"store {self.name} has damage that its drive cannot record")
        try:
            return os.open(self._path(key), os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise NoObject(key) from None
        except OSError as error:
            raise StoreFailed(f"store {self.name}: {key}: {error.strerror}") from error

    def has(self, keys: Iterable[str]) -> set[str]:
        found = self._present(keys)
        return found - self._marked(found)

    def _present(self, keys: Iterable[str]) -> set[str]:
        asked = {key: index_key(key) for key in keys}
        chunks = [packed for packed in asked.values() if packed]
        with self._failures():
            there = self._packs.has(chunks) if chunks else ()
        return {key for key, packed in asked.items() if packed in there or os.path.exists(self._path(key))}

    def mark_damaged(self, key: str) -> None:
        """Make `has` omit a chunk until it is written again. Its data stays, as EIO may be transient."""
        if len(self._unsaved_marks) < UNSAVED_MARKS_MAX:
            self._unsaved_marks.add(key)
        self._save_marks()

    def _save_marks(self) -> bool:
        with suppress(OSError):
            for key in self._unsaved_marks.copy():
                if not (mark := Path(self.root, _DAMAGED, key)).exists():
                    Path(self.root, _DAMAGED).mkdir(0o700, exist_ok=True)
                    mark.parent.mkdir(parents=True, exist_ok=True)
                    mark.touch()
                    _remove([self._path(GENERATION)])
                self._unsaved_marks.discard(key)
            return True
        return False

    def unmark(self, keys: Iterable[str]) -> None:
        with self._failures():
            self._unsaved_marks -= (marked := self._marked(keys))
            if marks := [f"{self.root}/{_DAMAGED}/{key}" for key in marked]:
                _remove([*marks, self._path(GENERATION)])
                self._remove_empty(marks)

    def damaged(self, prefix: str = "chunks/") -> Iterator[str]:
        """The keys of the marked chunks, in order."""
        with self._failures():
            yield from (entry.key for entry in self._walk(f"{self.root}/{_DAMAGED}/{prefix}", prefix))

    def drop_cached(self, key: str) -> None:
        """Take an object out of the page cache."""

        def drop(fd: int, begin: int, size_bytes: int) -> bool:
            # The kernel keeps pages that the range covers only in part.
            lead = begin % BLOCK_BYTES
            os.posix_fadvise(fd, begin - lead, whole_blocks(lead + size_bytes), os.POSIX_FADV_DONTNEED)
            return True

        with suppress(NoObject, StoreFailed):
            self._read(key, drop)

    def list(self, prefix: str = "") -> Iterator[Entry]:
        with self._failures():
            files = self._walk(self._path(prefix.rstrip("/")) if prefix else self.root, prefix)
            for _, same in groupby(heapq.merge(self._packs.list(prefix), files, key=_key), _key):
                yield next(same)

    def delete(self, keys: Iterable[str]) -> None:
        with self._failures():
            paths = {key: self._path(key) for key in keys}
            _remove(paths.values())
            self._remove_empty(paths.values())
            self._remove_abandoned()
            if chunks := [*filter(None, map(index_key, paths))]:
                self._packs.delete(chunks)
                # A mark stays under the chunk's own key while the chunk is in the trash.
                marked = self._marked(key.removeprefix("trash/") for key in paths)
                self.unmark(marked - self._present(marked))

    def rename(self, key: str, to: str) -> None:
        source, target = self._path(key), self._path(to)
        old, new = index_key(key), index_key(to)
        with self._failures():
            if old and new and old != new and old[1:] == new[1:]:
                packed = self._packs.rename(old, new)
            elif (old or new) and self._packs.exist():  # a record of a pack says which chunk it is
                self.put([(to, self.get(key))], vouch=False)
                self.delete({key} - {to})
                return
            else:
                packed = False
            try:
                self._place(os.replace, source, target)
                self._remove_empty([source])
            except FileNotFoundError:
                if not packed:
                    raise NoObject(key) from None

    def free_bytes(self) -> int:
        with self._failures():
            if self._reserve:
                cached_bytes = evictable_bytes(self._cache, Path(self.root)) if self._cache else 0
                return unreserved_bytes(self.root, cached_bytes)
            available = os.statvfs(self.root)
            return available.f_bavail * available.f_frsize

    def seal(self) -> bool:
        """Refuse new chunks from all processes of this host, until `unseal`. False while one is writing."""
        self.unseal()
        with self._failures():
            return self._lock_root(fcntl.LOCK_EX, self._seal)

    def unseal(self) -> None:
        self._seal.close()

    def close(self) -> None:
        self.unseal()
        self._threads.shutdown()
        self._packs.close()
        with self._lock:
            if self._own is not None:
                folder, fd = self._own
                self._own = None
                shutil.rmtree(folder, ignore_errors=True)
                os.close(fd)

    def _marked(self, keys: Iterable[str]) -> set[str]:
        folder = f"{self.root}/{_DAMAGED}"
        if self._save_marks() and not os.path.exists(f"{folder}/chunks"):
            return set()
        return {key for key in keys if key in self._unsaved_marks or os.path.isfile(f"{folder}/{key}")}

    def _path(self, key: str) -> str:
        if not _KEY.fullmatch(key):
            raise ValueError(f"{key!r} cannot be the key of an object")
        return f"{self.root}/{key}"

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise StoreFull(f"store {self.name} is full", hint=FREE_SPACE) from error
            raise StoreFailed(f"store {self.name}: {error.strerror}") from error

    def _admitted(self, objects: Iterable[tuple[str, Data]], stack: ExitStack) -> Iterator[tuple[str, Data]]:
        """Yield the objects. From the first chunk until `stack` closes, a lock prevents `seal`."""
        locked = False
        for key, data in objects:
            if not locked and index_key(key) and not (locked := self._lock_root(fcntl.LOCK_SH, stack)):
                raise StoreFailed(f"store {self.name} takes nothing more, as its host leaves")
            yield key, data

    def _lock_root(self, kind: int, stack: ExitStack) -> bool:
        fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        stack.callback(os.close, fd)
        if not try_lock(fd, kind):
            return False
        stack.callback(fcntl.flock, fd, fcntl.LOCK_UN)  # a child process may have inherited the descriptor
        return True

    def _check_space(self, key: str, data: Data) -> None:
        if self._reserve and unreserved_bytes(self.root) < len(data):
            # A repair frees the damaged copy, so it may borrow from the reserve.
            if self._marked([key]) and measure_drive(Path(self.root)).available_bytes >= len(data):
                return
            text = f"store {self.name} is full: the rest of its drive is reserved for guests"
            raise StoreFull(text, hint=FREE_SPACE)

    def _read(self, key: str, read: Reader[Result], most_bytes: int = 0) -> Result:
        """Call `read` on an object's file range. `most_bytes` stands in for the file's size, saving an fstat.

        No context manager here: it would add 3 us to a chunk's 40.
        """
        try:
            if (packed := index_key(key)) and (result := self._packs.read(packed, read)) is not None:
                return result
            fd = self.open_file(key)
            try:
                return read(fd, 0, most_bytes or os.fstat(fd).st_size)
            finally:
                os.close(fd)
        except OSError as error:
            raise StoreFailed(f"store {self.name}: {key}: {error.strerror}") from error

    def _put_files(self, objects: Iterable[tuple[str, Data]], *, vouch: bool) -> None:
        writes = []
        try:
            for batch in _batches(objects):  # whatever fails, the files of those before are removed
                writes.append(self._threads.submit(self._write, batch, vouch=vouch))  # noqa: PERF401
            written = [file for write in writes for file in write.result()]
            changed: set[str] = set()
            for temporary, target in written:
                changed |= self._place(os.replace, temporary, target)
        except BaseException:
            for write in writes:
                if not write.cancel() and write.exception() is None:
                    _remove(temporary for temporary, _ in write.result())
            raise
        list(self._threads.map(sync_folders, _batches(changed)))

    def _write(
        self, objects: Sequence[tuple[str, Data]], *, vouch: bool, bulk: bool = True
    ) -> Sequence[tuple[str, str]]:
        """Write and sync temporary files. Returns (temporary, target) paths. `vouch` adds checksums."""
        files: list[tuple[str, str]] = []
        fds: list[int] = []
        try:
            for key, data in objects:
                if bulk and index_key(key):
                    self._check_space(key, data)
                temporary, fd = self._begin_file()
                files.append((temporary, self._path(key)))
                fds.append(fd)
                left = memoryview(data).cast("B")
                while left:
                    left = left[os.write(fds[-1], left) :]
                if vouch:
                    with suppress(OSError):
                        os.setxattr(fds[-1], _CHECKSUM, _checksum(key, data))
                # The system begins to write this one while the next are made.
                os.posix_fadvise(fds[-1], 0, 0, os.POSIX_FADV_DONTNEED)
            for fd in fds:
                os.fsync(fd)
        except BaseException:
            _remove(temporary for temporary, _ in files)
            raise
        finally:
            for fd in fds:
                os.close(fd)
        return files

    def _place(self, move: Callable[[str, str], None], source: str, target: str) -> set[str]:
        """Run `os.replace` or `os.link`, creating missing folders. Returns the folders to sync."""
        folder = os.path.dirname(target)
        changed = {folder}
        for _ in range(FOLDER_TRIES):
            try:
                move(source, target)
                return changed
            except FileNotFoundError:
                if not os.path.exists(source):
                    raise
            # Another user may remove it again while it is empty.
            with suppress(FileNotFoundError):
                os.makedirs(folder, mode=0o700, exist_ok=True)
            above = folder
            while above != self.root:
                above = os.path.dirname(above)
                changed.add(above)
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), folder)

    def _remove_empty(self, paths: Iterable[str]) -> None:
        """Remove the empty parent folders of these paths, except top-level folders."""
        for folder in {os.path.dirname(path) for path in paths}:
            with suppress(OSError):
                while os.path.dirname(folder) not in (self.root, os.path.dirname(self.root)):
                    os.rmdir(folder)
                    folder = os.path.dirname(folder)

    def _walk(self, folder: str, prefix: str) -> Iterator[Entry]:
        try:
            with os.scandir(folder) as found:
                # Names alone: a folder of chunks has 16,000 for each TiB.
                names = [f"{e.name}/" if e.is_dir() else e.name for e in found if e.name[0] != "."]
        except FileNotFoundError:
            return
        names.sort()
        for name in names:
            if prefix + name == f"{PACKS}/":
                continue
            if name.endswith("/"):
                yield from self._walk(f"{folder}/{name[:-1]}", prefix + name)
            else:
                with suppress(FileNotFoundError):  # deleted meanwhile
                    yield Entry(prefix + name, os.stat(f"{folder}/{name}").st_size)

    def _begin_file(self) -> tuple[str, int]:
        """Create a temporary file. Returns its path and a writable descriptor."""
        while True:
            folder = self._own_folder()
            path = f"{folder}/{next(self._numbers)}"
            try:
                return path, os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            except FileNotFoundError:  # long unused, so another host took it for abandoned
                with self._lock:
                    if self._own is not None and self._own[0] == folder:
                        os.close(self._own[1])
                        self._own = None

    def _own_folder(self) -> str:
        """This writer's temporary folder. A lock on it shows that the process is alive."""
        own = self._own
        if own is None:
            with self._lock:
                if self._own is None:
                    self._remove_abandoned()
                    self._own = _locked_folder(f"{self.root}/{_TEMPORARY}")
                own = self._own
        return own[0]

    def _remove_abandoned(self) -> None:
        folder = f"{self.root}/{_TEMPORARY}"
        names = os.listdir(folder) if os.path.isdir(folder) else ()
        boot = boot_id()
        if names:
            os.utime(folder)  # the file server's time, as the others' folders have it
            before_s = os.stat(folder).st_mtime - ABANDONED_S
        for name in names:
            with suppress(FileNotFoundError, BlockingIOError):
                if not name.startswith(boot) and os.stat(f"{folder}/{name}").st_mtime > before_s:
                    continue
                fd = os.open(f"{folder}/{name}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(f"{folder}/{name}", ignore_errors=True)
                finally:
                    os.close(fd)


def _checksum(key: str, data: Data) -> bytes:
    return checksum(f"{key[-128:]:>8}".encode(), data)


def _key(entry: Entry) -> str:
    return entry.key


def _locked_folder(above: str) -> tuple[str, int]:
    while True:
        path = f"{above}/{boot_id()}.{uuid.uuid4().hex}"
        os.makedirs(path, mode=0o700)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except FileNotFoundError:
            continue
        # Another writer may have taken it for abandoned before the lock was there.
        if try_lock(fd) and os.path.exists(path):
            return path, fd
        os.close(fd)


def _remove(paths: Iterable[str]) -> None:
    for path in paths:
        with suppress(FileNotFoundError):
            os.unlink(path)


def _batches(items: Iterable[Item]) -> Iterator[list[Item]]:
    source = iter(items)
    while batch := list(islice(source, SYNC_BATCH)):
        yield batch
