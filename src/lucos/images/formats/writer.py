"""Writes a disk as a plain file that any hypervisor boots, to a block device, or into a pipe."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Protocol

from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused
from lucos.images.formats.qemu import FORMATS, Progress, check_format, convert
from lucos.images.plain_file import write_all
from lucos.images.stores.outages import paced, patiently

_SUFFIXES = {**{f".{name}": name for name in FORMATS}, ".img": "raw"}
_BLOCK_BYTES = 8 * 1024 * 1024
_BLKZEROOUT = 0x127F
"""The ioctl that zeroes a range of a block device."""
_SECTOR_BYTES = 4096
"""A multiple of the sector size of any block device."""


class Readable(Protocol):
    """What is exported: a `Snapshot`, say. It is read once and in order, so it may be a stream."""

    @property
    def size_bytes(self) -> int: ...

    def extents(self) -> Iterator[tuple[int, int]]:
        """(offset, size) in bytes of what is not zeros."""

    def read_into(self, offset: int, buffer: memoryview) -> None:
        """Fill `buffer` from `offset` on."""


def format_for(target: Path, format: str = "") -> str:
    """`format`, or the one that the name's suffix says; raises `InputError` when neither is known.

    Block devices have the disk as it is.
    """
    if target.is_block_device():
        if format not in ("", "raw"):
            raise InputError(f"{target} is a device, which gets the disk as it is", hint="--format raw")
        return "raw"
    found = format or _SUFFIXES.get(target.suffix.lower(), "")
    if not found:
        raise InputError(f"the ending of {target.name} says no format", hint="name one: --format qcow2")
    check_format(found)
    return found


def export_disk(
    disk: Readable,
    target: Path,
    format: str = "",
    *,
    force: bool = False,
    cached: bool = True,
    progress: Progress,
) -> None:
    """Write `disk` atomically to the new file `target`.

    `force` is needed to replace a file or write to a block device. Unless `cached`, a raw file is written
    back and evicted from the page cache as it grows. Other formats need temporary space for a second copy of
    the data. Raises `InputError`, `AlreadyExists`, or `OperationFailed` if the file cannot be written.
    """
    format = format_for(target, format)
    if target.exists() and not force:
        raise AlreadyExists(f"{target} exists", hint="--force replaces it")
    target = target.resolve()  # what a link leads to is replaced, not the link
    if target.is_block_device():
        _fill_device(disk, target, progress)
        return
    if target.exists() and not target.is_file():
        raise InputError(f"{target} is neither a file nor a block device")
    try:
        with tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=target.absolute().parent) as work:
            made = Path(work) / "disk"
            if format == "raw":
                with made.open("xb") as file:
                    file.truncate(disk.size_bytes)
                    _write_raw(disk, file.fileno(), progress, cached=cached)
            else:
                with tempfile.TemporaryFile(dir=work) as file:
                    fd = file.fileno()
                    file.truncate(disk.size_bytes)
                    _write_raw(disk, fd, progress)
                    convert(fd, made, format, progress)
            _sync(made)
            _put_in_place(made, target, force=force)
            _sync(target.absolute().parent)
    except OSError as error:
        raise OperationFailed(f"cannot write {target}: {error.strerror}") from None


def export_to_pipe(disk: Readable, pipe: IO[bytes], format: str, *, progress: Progress) -> None:
    """Write `disk` into a pipe. Formats other than raw need space in TMPDIR. Raises `OperationFailed`."""
    try:
        if format in ("", "raw"):
            at = 0
            for offset, block in blocks_of(disk, progress):
                _write_zeros(pipe, offset - at)
                pipe.write(block)
                at = offset + len(block)
            _write_zeros(pipe, disk.size_bytes - at)
        else:
            with tempfile.TemporaryDirectory(prefix="luc-export-") as work:
                export_disk(disk, Path(work) / "disk", format, progress=progress)
                with (Path(work) / "disk").open("rb") as made:
                    shutil.copyfileobj(made, pipe, _BLOCK_BYTES)
        pipe.flush()
    except OSError as error:
        raise OperationFailed(f"the disk was not written whole: {error.strerror}") from None


def _write_zeros(pipe: IO[bytes], size_bytes: int) -> None:
    zeros = bytes(min(size_bytes, _BLOCK_BYTES))
    for at in range(0, size_bytes, _BLOCK_BYTES):
        pipe.write(zeros[: size_bytes - at])


def _fill_device(disk: Readable, device: Path, progress: Progress) -> None:
    try:
        # So it cannot be opened while it is mounted, or a part of another device.
        fd = os.open(device, os.O_RDWR | os.O_EXCL)
    except OSError as error:
        if error.errno == errno.EBUSY:
            raise Refused(f"{device} is in use", hint=f"lsblk {device} shows what uses it") from None
        raise OperationFailed(f"cannot write {device}: {error.strerror}") from None
    try:
        available_bytes = os.lseek(fd, 0, os.SEEK_END)
        if available_bytes < disk.size_bytes:
            raise InputError(f"{device} is too small: {available_bytes:,} of {disk.size_bytes:,} bytes")
        at = 0
        for offset, block in blocks_of(disk, progress):
            _zero(fd, at, offset)
            write_all(fd, offset, block)
            at = offset + len(block)
        _zero(fd, at, disk.size_bytes)
        os.fsync(fd)
    except OSError as error:
        raise OperationFailed(f"{device} has only a part of the disk: {error.strerror}") from None
    finally:
        os.close(fd)


def _zero(device: int, begin: int, end: int) -> None:
    """Zero a range of a device: whole sectors by ioctl, and the edges by writes."""
    first = min(begin + -begin % _SECTOR_BYTES, end)
    last = max(end - end % _SECTOR_BYTES, first)
    if first < last:
        fcntl.ioctl(device, _BLKZEROOUT, struct.pack("QQ", first, last - first))
    for offset, size_bytes in ((begin, first - begin), (last, end - last)):
        if size_bytes:
            write_all(device, offset, memoryview(bytes(size_bytes)))


def _write_raw(disk: Readable, fd: int, progress: Progress, *, cached: bool = True) -> None:
    unsent_bytes = 0
    for offset, block in blocks_of(disk, progress):
        write_all(fd, offset, block)
        if not cached and (unsent_bytes := unsent_bytes + len(block)) >= 4 * _BLOCK_BYTES:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            unsent_bytes = 0


def blocks_of(disk: Readable, progress: Progress) -> Iterator[tuple[int, memoryview]]:
    """Yield (offset, data) for all data extents. Each block reuses the previous block's buffer."""
    buffer = memoryview(bytearray(_BLOCK_BYTES))
    done_bytes = 0
    ranges = paced(disk.extents(), _BLOCK_BYTES)

    def report(waiting: str = "") -> None:
        progress(f"reading{waiting}", done_bytes, disk.size_bytes)

    while True:
        report()
        with patiently(report):  # not across a yield
            if (found := next(ranges, None)) is None:
                return
            offset, size_bytes = found
            disk.read_into(offset, block := buffer[:size_bytes])
        yield offset, block
        done_bytes = offset + len(block)


def _sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _put_in_place(made: Path, target: Path, *, force: bool) -> None:
    if force:
        made.replace(target)
        return
    try:
        # Unlike a rename, a link never replaces a file that came meanwhile.
        os.link(made, target)
    except FileExistsError:
        raise AlreadyExists(f"{target} exists", hint="--force replaces it") from None
    except OSError:  # a file system without links
        made.rename(target)
