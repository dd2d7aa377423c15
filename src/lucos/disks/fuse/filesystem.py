"""Exposes image versions as files, `/IMAGE/NUMBER`, through FUSE. Open files are mirrors, fetched on demand.

COMMIT and CLONE are ioctls, see `ioctls`. A write reaches the mirror's local files before it is acknowledged,
so it survives a crash of this process.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import logging
import os
import re
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from ctypes.util import find_library
from functools import lru_cache
from pathlib import Path
from threading import Lock
from types import MappingProxyType
from typing import Any, NamedTuple

from lucos.common.child_processes import run_program
from lucos.common.errors import (
    EnvironmentMissing,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    UnknownObject,
)
from lucos.disks.fuse import ioctls
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs, Version
from lucos.images.plain_file import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE

DISK = "disk"
SERVED = 7
"""libfuse results from this value up mean that the mount succeeded, and a signal ended it."""
SEEK_BYTES = 1 << 30
"""Bytes examined per step of SEEK_DATA and SEEK_HOLE."""

log = logging.getLogger(__name__)

LOCKS = 64
"""Versions share locks, held while a mirror is opened or closed, which may take long."""


class SharedMirrors:
    """Mirrors in folders below `folder`, named after their initial version.

    `close` deletes the mirrors that were never opened for writing. The others stay until `discard`.
    """

    def __init__(self, blobs: Blobs, folder: Path) -> None:
        self._blobs = blobs
        self._folder = folder
        self._open: dict[Path, tuple[Mirror, int]] = {}
        self._passing: set[Path] = set()
        self._locks = [Lock() for _ in range(LOCKS)]

    def take(self, blob: str, number: int, *, writing: bool) -> Mirror:
        """The version's mirror, to be given back by `release`. Raises `LucError` or `OSError`."""
        folder = self._at(blob, number)
        with self._lock(folder):
            mirror, users = self._open.get(folder) or (self._begin(folder, blob, number), 0)
            self._open[folder] = mirror, users + 1
            if writing:
                self._passing.discard(folder)
            return mirror

    def release(self, blob: str, number: int) -> None:
        folder = self._at(blob, number)
        with self._lock(folder):
            mirror, users = self._open.pop(folder)
            if users > 1:
                self._open[folder] = mirror, users - 1
            else:
                mirror.close()

    def discard(self, blob: str, number: int) -> None:
        """Discard the local writes to a version. Raises `Refused` while it is open."""
        folder = self._at(blob, number)
        with self._lock(folder):
            if folder in self._open:
                raise Refused(f"version {number} of blob {blob} is in use")
            self._delete(folder)

    def close(self) -> None:
        """Close all mirrors, and delete the read-only ones."""
        with ExitStack() as all_of_them:
            while self._open:
                all_of_them.callback(self._open.popitem()[1][0].close)
        for folder in list(self._passing):
            self._delete(folder)

    def _at(self, blob: str, number: int) -> Path:
        return self._folder / f"{blob}-{number}"

    def _lock(self, folder: Path) -> Lock:
        return self._locks[hash(folder) % LOCKS]

    def _begin(self, folder: Path, blob: str, number: int) -> Mirror:
        with suppress(UnknownObject):  # there is none yet, or its making was cut short
            return Mirror.open(folder, self._blobs)
        mirror = Mirror.create(folder, self._blobs, self._blobs.open(blob, number))
        self._passing.add(folder)
        return mirror

    def _delete(self, folder: Path) -> None:
        with suppress(UnknownObject):
            Mirror.delete(folder, self._blobs)
        self._passing.discard(folder)


def mount(
    folder: Path,
    blobs: Blobs,
    names: Mapping[str, str],
    mirrors: Path,
    *,
    disks: Mapping[str, Mirror] = MappingProxyType({}),
    writable: bool = False,
    mounted: Callable[[], None] = lambda: None,
) -> None:
    """Show images in `folder`, until it is unmounted or this process gets SIGINT or SIGTERM.

    `names` gives the blobs of the names to list; every other blob is there under its id. `disks` are
    mirrors that are open already, by their place: `IMAGE/disk` for the one that an image has on this
    machine, which can always be written, or `IMAGE/7`. `mirrors` is for all other versions in use, one
    folder for each mount. With `writable`, what is written to a version's file stays there, also for the
    next mount, until the file is removed: then it is as published. `mounted` is called once files can be
    opened.
    """
    if not Path("/dev/fuse").exists():
        raise EnvironmentMissing("this kernel has no FUSE: /dev/fuse is absent", hint="modprobe fuse")
    if find_library("fuse3"):  # mfusepy prefers libfuse 2, which cannot report holes
        os.environ.setdefault("FUSE_LIBRARY_NAME", "fuse3")
    try:
        from lucos.disks.fuse.libfuse import Session
    except (ImportError, OSError) as error:
        raise EnvironmentMissing(
            f"mounting images needs mfusepy and libfuse: {error}",
            hint="pip install 'lucos[fuse]'; apt-get install fuse3",
        ) from None
    _free(folder)
    # What was modified must not show where versions are promised as they were published.
    shared = SharedMirrors(blobs, mirrors / ("writable" if writable else "read-only"))
    files = _Files(blobs, names, disks, shared, writable, mounted)
    try:
        Session(files, str(folder), fsname="luc", kernel_cache=True, hard_remove=True)
    except RuntimeError as error:
        if error.args[0] < SERVED:
            raise OperationFailed(f"{folder} could not be mounted (libfuse's error {error})") from None
    finally:
        shared.close()


def _free(folder: Path) -> None:
    """Check the mount point, and unmount a stale mount left by a killed process."""
    try:
        if not stat.S_ISDIR(os.stat(folder).st_mode):
            raise InputError(f"{folder} is not a folder")
    except FileNotFoundError:
        raise InputError(f"there is no folder {folder}") from None
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        if run_program("fusermount3", "-u", "-z", str(folder), check=False, stderr=None).returncode:
            raise OperationFailed(f"{folder} is still mounted", hint=f"umount -l {folder}") from None


@contextmanager
def _errnos() -> Iterator[None]:
    """Convert `LucError` to `OSError` with a matching errno."""
    try:
        yield
    except LucError as error:
        known = {UnknownObject: errno.ENOENT, InputError: errno.EINVAL, Refused: errno.EBUSY}
        number = known.get(type(error), errno.EIO)
        if number != errno.ENOENT:
            log.error("%s", error)
        raise OSError(number, os.strerror(number)) from error


class _Open(NamedTuple):
    disk: Mirror
    writing: bool
    version: Version | None
    """The version that the mirror started from, if this file system opened it."""


class _Files:
    """The FUSE operations, called by libfuse's threads. Those on open files need no store lookup."""

    use_ns = True

    def __init__(
        self,
        blobs: Blobs,
        names: Mapping[str, str],
        disks: Mapping[str, Mirror],
        shared: SharedMirrors,
        writable: bool,
        mounted: Callable[[], None],
    ) -> None:
        self._blobs = blobs
        self._names = names
        self._disks = disks
        self._shared = shared
        self._writable = writable
        self._mounted = mounted
        self._open: dict[int, _Open] = {}
        self._handles = itertools.count(1)
        # Versions never change.
        self._version = lru_cache(maxsize=4096)(lambda blob, number: blobs.open(blob, number).version)

    def init(self, _path: str) -> None:
        self._mounted()

    @_errnos()
    def getattr(self, path: str, _handle: int | None = None) -> dict[str, int]:
        owner = {"st_uid": os.getuid(), "st_gid": os.getgid()}
        if path.count("/") == 1:
            if path != "/":
                self._blob(path[1:])
            return owner | {"st_mode": stat.S_IFDIR | 0o755, "st_nlink": 2}
        if disk := self._disks.get(path[1:]):
            size_bytes, time_ns = disk.size_bytes, os.fstat(disk.fd).st_mtime_ns
        else:
            version = self._find(path)
            size_bytes, time_ns = version.size_bytes, int(version.time_s * 1e9)
        return owner | {
            "st_mode": stat.S_IFREG | (0o644 if self._may_write(path) else 0o444),
            "st_nlink": 1,
            "st_size": size_bytes,
            # A little less than all: so programs that copy files ask where the holes are.
            "st_blocks": max(size_bytes // 512 - 1, 1),
            "st_mtime": time_ns,
            "st_ctime": time_ns,
        }

    @_errnos()
    def readdir(self, path: str, _handle: int) -> list[str]:
        if path == "/":
            return [".", "..", *self._names]
        name = path[1:]
        versions = [str(it.number) for it in self._blobs.log(self._blob(name)) if it.has_data]
        return [".", "..", *([DISK] if f"{name}/{DISK}" in self._disks else []), *versions]

    @_errnos()
    def open(self, path: str, flags: int) -> int:
        writing = flags & os.O_ACCMODE != os.O_RDONLY
        if writing and not self._may_write(path):
            raise _error(errno.EROFS)
        if flags & os.O_TRUNC:
            raise _error(errno.EPERM)
        if disk := self._disks.get(path[1:]):
            opened = _Open(disk, writing, None)
        else:
            version = self._find(path)
            disk = self._shared.take(version.blob, version.number, writing=writing)
            opened = _Open(disk, writing, version)
        handle = next(self._handles)
        self._open[handle] = opened
        return handle

    @_errnos()
    def release(self, _path: str, handle: int) -> None:
        if version := self._open.pop(handle).version:
            self._shared.release(version.blob, version.number)

    @_errnos()
    def unlink(self, path: str) -> None:
        if path[1:] in self._disks or not self._writable:
            raise _error(errno.EPERM)
        version = self._find(path)
        self._shared.discard(version.blob, version.number)

    def read(self, handle: int, offset: int, buffer: memoryview) -> int:
        disk = self._open[handle].disk
        buffer = buffer[: max(disk.size_bytes - offset, 0)]
        if buffer:
            disk.ready(offset, len(buffer))
        done = 0
        while done < len(buffer):  # the kernel would take zeros for what is missing
            if not (count := disk.read_into(buffer[done:], offset + done)):
                raise _error(errno.EIO)
            done += count
        return done

    def write(self, handle: int, offset: int, data: memoryview) -> int:
        disk = self._open[handle].disk
        data = data[: max(disk.size_bytes - offset, 0)]
        if not data:
            raise _error(errno.ENOSPC)  # as at the end of any disk
        disk.write(offset, data)
        return len(data)

    def fsync(self, _path: str, _only_data: int, handle: int) -> None:
        self._open[handle].disk.flush()

    def truncate(self, path: str, size_bytes: int) -> None:
        if size_bytes != self.getattr(path)["st_size"]:
            raise _error(errno.EPERM)

    def fallocate(self, _path: str, mode: int, offset: int, size_bytes: int, handle: int) -> None:
        if not mode & (PUNCH_HOLE | ZERO_RANGE):
            raise _error(errno.EOPNOTSUPP)
        disk = self._open[handle].disk
        if offset + size_bytes > disk.size_bytes and not mode & KEEP_SIZE:
            raise _error(errno.ENOSPC)
        size_bytes = min(size_bytes, disk.size_bytes - offset)
        if size_bytes > 0:
            disk.zero(offset, size_bytes, punch=bool(mode & PUNCH_HOLE))

    def lseek(self, handle: int, offset: int, whence: int) -> int:
        """SEEK_DATA or SEEK_HOLE; the kernel does the others."""
        disk = self._open[handle].disk
        end = disk.size_bytes
        while offset < end:
            for extent in disk.extents(offset, min(SEEK_BYTES, end - offset)):
                if extent.hole == (whence == os.SEEK_HOLE):
                    return offset
                offset += extent.size_bytes
        if whence == os.SEEK_HOLE and offset == end:
            return end
        raise _error(errno.ENXIO)

    @_errnos()
    def ioctl(self, path: str, request: int, _argument: Any, handle: int, _flags: int, answer: int) -> None:
        if request not in (ioctls.COMMIT, ioctls.CLONE):
            raise _error(errno.ENOTTY)
        opened = self._open[handle]
        if request == ioctls.CLONE:
            if path.endswith(f"/{DISK}"):
                raise _error(errno.EPERM)  # what its name stands for would no longer be what it is
            blob, number = opened.disk.clone(), 1
        else:
            if not opened.writing:
                raise _error(errno.EBADF)
            try:
                version = opened.disk.commit()
            except Refused as error:
                log.error("%s", error)
                raise _error(errno.ESTALE) from error
            blob, number = version.blob, version.number
        ctypes.memmove(answer, ioctls.VERSION.pack(blob.encode(), number), ioctls.VERSION.size)

    def _may_write(self, path: str) -> bool:
        return self._writable or path.endswith(f"/{DISK}")

    def _blob(self, name: str) -> str:
        if blob := self._names.get(name):
            return blob
        if not re.fullmatch("[0-9a-f]{16}", name):
            raise UnknownObject(f"no image {name}")
        return self._blobs.latest(name).blob

    def _find(self, path: str) -> Version:
        _, name, number = path.split("/", 2)
        if not re.fullmatch("[1-9][0-9]{0,7}", number):
            raise UnknownObject(f"{path} is not a version")
        if not (version := self._version(self._blob(name), int(number))).has_data:
            self._version.cache_clear()
            raise UnknownObject(f"{path} is not in the store")
        return version


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
