"""A plain local file as a `Disk`."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from ctypes import c_int64, c_uint, create_string_buffer
from itertools import groupby
from pathlib import Path
from struct import Struct

from lucos.common.cephfs import sync_size
from lucos.common.errors import Refused
from lucos.common.syscalls import call_libc
from lucos.common.texts import size_of
from lucos.images.disk import Extent
from lucos.images.file_systems import FileSystem

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
"""Modes of fallocate(2), which Python's `os` leaves out."""
_ZEROS = memoryview(bytes(1 << 20))
_PAGE = bytes(4096)
_SMALL_BYTES = 64 << 10
"""Up to here writing zeros is quicker than fallocate."""
WORTH_SYNC_BYTES = 1 << 20
_AT_FDCWD, _STATX_BLOCKS, _STATX = -100, 0x400, Struct("=48xQ200x")
"""For statx(2), of whose result only `stx_blocks` is read."""
_WAIT_BEFORE, _WRITE = 1, 2
"""Flags of sync_file_range(2)."""


def fallocate(fd: int, mode: int, offset: int, size_bytes: int) -> None:
    """fallocate(2); raises `OSError`, EOPNOTSUPP where the file system has no such mode."""
    call_libc("fallocate", fd, mode, c_int64(offset), c_int64(size_bytes))


def reserved(path: Path, size_bytes: int) -> int:
    """Open a file and preallocate its space, so that later writes rarely fail on a full drive."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if size_bytes:
            _preallocate(fd, size_bytes)
            sync_size(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _preallocate(fd: int, size_bytes: int) -> None:
    """On NFS 3 and CephFS, `posix_fallocate` would rewrite each block whenever the file is opened."""
    try:
        call_libc("fallocate", fd, 0, c_int64(0), c_int64(size_bytes))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            os.posix_fallocate(fd, 0, size_bytes)
        elif os.fstat(fd).st_size < size_bytes:
            os.ftruncate(fd, size_bytes)


def check_written(fd: int) -> None:
    """Raise `OSError` if a write-back of the file has failed since the last report.

    Otherwise all earlier reads returned the written data: the kernel evicts a dirty page only after its
    write-back has succeeded or failed.
    """
    # The wait is for one page only; the answer is about all of them.
    call_libc("sync_file_range", fd, c_int64(0), c_int64(1), c_uint(_WAIT_BEFORE))


def begin_writing(fd: int, offset: int, size_bytes: int) -> None:
    """Start write-back of a range without waiting. The next flush still reports a failure."""
    with suppress(OSError):
        call_libc("sync_file_range", fd, c_int64(offset), c_int64(size_bytes), c_uint(_WRITE))


def drop_cached(fd: int) -> None:
    """Evict a file from the page cache.

    Call this before retrying a failed write. Otherwise ext4 accepts a write over the failed page and reports
    success, but stores nothing.
    """
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def zero_range(fd: int, offset: int, size_bytes: int, *, punch: bool) -> None:
    """Zero a range of a file; `punch` also frees its space. Falls back to writing zeros."""
    if not punch and size_bytes <= _SMALL_BYTES:
        write_all(fd, offset, _ZEROS[:size_bytes])
        return
    try:
        fallocate(fd, KEEP_SIZE | (PUNCH_HOLE if punch else ZERO_RANGE), offset, size_bytes)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        write_zeros(fd, offset, size_bytes, sparse=punch)


def write_zeros(fd: int, offset: int, size_bytes: int, *, sparse: bool) -> None:
    """`sparse` skips what reads as zeros, so that a hole stays one."""
    for at in range(offset, offset + size_bytes, len(_ZEROS)):
        zeros = _ZEROS[: offset + size_bytes - at]
        with suppress(OSError):  # a write repairs a bad sector
            if sparse and os.pread(fd, len(zeros), at).startswith(zeros):
                continue
        write_all(fd, at, zeros)


def make_hole(fd: int, offset: int, size_bytes: int, file_system: FileSystem) -> None:
    """Zero a range. Its space is freed, unless it is too short to be worth a sync on a file server."""
    if file_system.local or size_bytes >= WORTH_SYNC_BYTES:
        zero_range(fd, offset, size_bytes, punch=True)
    else:
        write_zeros(fd, offset, size_bytes, sparse=True)


def check_file_size(file: Path, size_bytes: int) -> None:
    """Raise `Refused` unless the file system of `file` holds a file of that size."""
    with file.open("rb", buffering=0) as opened:
        try:
            opened.seek(size_bytes)
        except OSError:
            raise Refused(
                f"the file system of {file.parent} holds no file of {size_of(size_bytes)}",
                hint="choose a smaller size, or a pool on XFS",
            ) from None


def can_punch(fd: int, file_system: FileSystem) -> bool:
    """Whether the file can get holes. On NFS that depends on the server, so it is tried past the end."""
    try:
        if not file_system.local:
            fallocate(fd, KEEP_SIZE | PUNCH_HOLE, os.lseek(fd, 0, os.SEEK_END), len(_PAGE))
    except OSError as error:
        return error.errno != errno.EOPNOTSUPP
    return True


def stored_bytes(path: Path) -> int:
    """The space that a file takes. `stat` also asks for its times, for which NFS writes it back."""
    found = create_string_buffer(_STATX.size)
    try:
        call_libc("statx", _AT_FDCWD, bytes(path), 0, _STATX_BLOCKS, found)
    except OSError:
        return path.stat().st_blocks * 512
    return int(_STATX.unpack(found)[0]) * 512


def write_sparse(fd: int, offset: int, data: bytes) -> int:
    """Write into a hole, except for pages of zeros. Returns the bytes written."""
    written, view = 0, memoryview(data)
    for zeros, pages in groupby(range(0, len(data), len(_PAGE)), lambda at: data.startswith(_PAGE, at)):
        if not zeros:
            run = [*pages]
            write_all(fd, offset + run[0], part := view[run[0] : run[-1] + len(_PAGE)])
            written += len(part)
    return written


def write_all(fd: int, offset: int, data: memoryview) -> None:
    """pwrite(2) until all is written; raises `OSError`."""
    written = os.pwrite(fd, data, offset)
    while written < len(data):
        written += os.pwrite(fd, data[written:], offset + written)


def splice_all(fd: int, offset: int, size_bytes: int, pipe: int) -> None:
    """splice(2) exactly `size_bytes` from a pipe to a file; raises `OSError`."""
    end = offset + size_bytes
    while offset < end:
        offset += os.splice(pipe, fd, end - offset, offset_dst=offset)


def file_extents(fd: int, offset: int, size_bytes: int) -> Iterator[Extent]:
    """Data and holes of a range of a file, as the file system knows them."""
    end = offset + size_bytes
    while offset < end:
        try:
            data = min(os.lseek(fd, offset, os.SEEK_DATA), end)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            data = end  # no data from here on
        if data > offset:
            yield Extent(data - offset, hole=True)
        if data < end:
            offset = min(os.lseek(fd, data, os.SEEK_HOLE), end)
            yield Extent(offset - data, hole=False)
        else:
            offset = end


class PlainFile:
    """A raw image in a file, or a block device. Close it when nobody serves it any more."""

    can_punch = True

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self.fd = os.open(path, (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC)
        self.size_bytes = os.lseek(self.fd, 0, os.SEEK_END)

    def has(self, _offset: int, _size_bytes: int) -> bool:
        return True

    def ready(self, offset: int, size_bytes: int) -> None:
        pass

    def read_into(self, buffer: memoryview, offset: int) -> int:
        return os.preadv(self.fd, (buffer,), offset)

    def write(self, offset: int, data: memoryview) -> None:
        write_all(self.fd, offset, data)

    def splice(self, offset: int, size_bytes: int, pipe: int) -> bool:
        splice_all(self.fd, offset, size_bytes, pipe)
        return True

    def zero(self, offset: int, size_bytes: int, *, punch: bool = True) -> None:
        zero_range(self.fd, offset, size_bytes, punch=punch)

    def flush(self) -> None:
        os.fdatasync(self.fd)

    def extents(self, offset: int, size_bytes: int) -> Iterator[Extent]:
        return file_extents(self.fd, offset, size_bytes)

    def close(self) -> None:
        os.close(self.fd)
