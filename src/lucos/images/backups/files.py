"""Single files of a backup's disk. Dissect reads the guest's file systems, so the host's kernel never does.

A path begins with a volume: `/1/etc/hosts` is on partition 1, `/vg-root/...` on a logical volume, and
`/disk/...` on a disk without partitions.
"""

from __future__ import annotations

import io
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, lru_cache
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from lucos.errors import (
    AlreadyExists,
    EnvironmentMissing,
    InputError,
    LucError,
    OperationFailed,
    UnknownObject,
)
from lucos.images.backups.manifests import Stream
from lucos.images.backups.pages import Pages, sound

CHUNKS_CACHED = 64
BLOCK_BYTES = 1 << 20
_NEEDS_RECOVERY = 0x4
"""In `s_feature_incompat` of ext3 and ext4. A freeze clears it."""
_KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "folder", stat.S_IFLNK: "link"}


class FileEntry(NamedTuple):
    """`kind` is file, folder, link or other. For a volume it is its file system, or unknown."""

    name: str
    kind: str
    size_bytes: int


class DiskFiles:
    def __init__(self, pages: Pages, disk: Stream) -> None:
        self._disk = _Reader(pages, disk)

    def entries(self, path: str = "/") -> list[FileEntry]:
        """What a folder has, or the file itself. `/` has the volumes."""
        with self._failures(path):
            if not _parts(path):
                return [
                    FileEntry(name, system.__type__ if system else "unknown", size_bytes)
                    for name, (system, size_bytes) in self._volumes.items()
                ]
            found = self._find(path)
            return sorted(map(_entry, _inside(found) if found.is_dir() else [found]))

    def warning(self, path: str) -> str:
        """What people should know before they trust the files of this volume; "" if nothing."""
        with self._failures(path):
            system = self._system(path)
            if system.__type__ == "ext" and not system.extfs.sb.s_feature_incompat & _NEEDS_RECOVERY:
                return ""
        return (
            "unless the guest was frozen or off, files that it had just changed may be old or incomplete here"
        )

    def copy(self, path: str, to: Path) -> None:
        """Make `to` a copy of a file or folder, whole or not at all.

        Links inside stay links. Owners, set-id bits, devices and sockets are left out.
        """
        if os.path.lexists(to):
            raise AlreadyExists(f"{to} exists", hint="name a new file or folder")
        with self._failures(path):
            found = self._find(path)
            with tempfile.TemporaryDirectory(prefix=".luc-", dir=to.absolute().parent) as work:
                made = Path(work) / "copy"
                _copy(found.readlink_ext() if found.is_symlink() else found, made)
                self._disk.check()
                if not os.path.lexists(made):
                    raise InputError(f"{path} is neither a file nor a folder")
                made.rename(to)

    @cached_property
    def _volumes(self) -> dict[str, tuple[Any, int]]:
        """The file system, or None, and the size of each."""
        try:
            from dissect.target import filesystem, volume
            from dissect.target.exceptions import FilesystemError, VolumeSystemError
        except ImportError:
            hint = "pip install 'lucos[files]'; or restore the whole disk"
            raise EnvironmentMissing("Python's dissect is not installed", hint=hint) from None
        found: dict[str, Any] = {}
        with suppress(VolumeSystemError):
            found = {str(each.number): each for each in volume.open(self._disk).volumes}
        found = found or {"disk": self._disk}
        if physical := [each for each in found.values() if volume.is_lvm_volume(each)]:
            with suppress(VolumeSystemError):  # such as a group that goes on on another disk
                found |= {each.name: each for group in volume.open_lvm(physical) for each in group.volumes}
        volumes = {}
        for name, each in found.items():
            try:
                volumes[name] = filesystem.open(each), each.size
            except FilesystemError:
                volumes[name] = None, each.size
        self._disk.check()
        return volumes

    def _system(self, path: str) -> Any:
        known = [name for name, (system, _) in self._volumes.items() if system]
        if (name := (*_parts(path), "")[0]) not in known:
            hint = (
                f"begin it with {' or '.join('/' + each for each in known)}"
                if known
                else "restore the whole disk"
            )
            raise UnknownObject(f"{path} is on no file system that can be read", hint=hint)
        return self._volumes[name][0]

    def _find(self, path: str) -> Any:
        system, within = self._system(path), "/" + "/".join(_parts(path)[1:])
        if not system.lexists(within):
            raise UnknownObject(f"the backup has no {path}")
        return system.get(within)

    @contextmanager
    def _failures(self, path: str) -> Iterator[None]:
        """Dissect wraps and swallows the errors of its disk, and raises anything for a broken file system."""
        self._disk.failure = None
        try:
            yield
        except Exception as error:
            self._disk.check()
            if isinstance(error, LucError):
                raise
            why = error.strerror if isinstance(error, OSError) and error.strerror else repr(error)
            raise OperationFailed(f"{path} cannot be read or copied: {why}") from error
        self._disk.check()


def _parts(path: str) -> tuple[str, ...]:
    return PurePosixPath(path.lstrip("/")).parts


def _inside(folder: Any) -> list[Any]:
    return [each.get() for each in folder.scandir()]


def _entry(found: Any) -> FileEntry:
    about = found.lstat()
    return FileEntry(found.name, _KINDS.get(stat.S_IFMT(about.st_mode), "other"), about.st_size)


def _copy(found: Any, to: Path) -> None:
    """Everything is made anew, so no name or link of the guest's leads out of the copy."""
    about = found.lstat()
    if stat.S_ISLNK(about.st_mode):
        to.symlink_to(found.readlink())
        return
    if stat.S_ISDIR(about.st_mode):
        to.mkdir(0o700)
        for each in found.scandir():
            if "/" in each.name or each.name in ("", ".", ".."):
                raise ValueError(f"no file can have the name {each.name!r}")
            _copy(each.get(), to / each.name)
        to.chmod(about.st_mode & 0o755 | 0o700)
    elif stat.S_ISREG(about.st_mode):
        source = found.open()
        with to.open("xb") as file:
            while block := source.read(BLOCK_BYTES):
                file.seek(len(block), os.SEEK_CUR) if block == bytes(len(block)) else file.write(block)
            file.truncate()
        to.chmod(about.st_mode & 0o755)
    else:
        return
    os.utime(to, (about.st_mtime, about.st_mtime))


class _Reader(io.RawIOBase):
    """A stream as a file."""

    def __init__(self, pages: Pages, stream: Stream) -> None:
        self._pages, self._stream = pages, stream
        self.size = stream.size_bytes
        self.failure: LucError | None = None
        self._offset = 0
        self._chunk = lru_cache(maxsize=CHUNKS_CACHED)(self._fetch)

    def check(self) -> None:
        if self.failure:
            raise self.failure

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = max(0, offset + (0, self._offset, self.size)[whence])
        return self._offset

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer)[: max(0, self.size - self._offset)]
        done = 0
        while done < len(view):
            index, at = divmod(self._offset + done, self._stream.chunk_bytes)
            piece = memoryview(self._chunk(index))[at : at + len(view) - done]
            view[done : done + len(piece)] = piece
            done += len(piece)
        self._offset += done
        return done

    def _fetch(self, index: int) -> bytes:
        try:
            entry = self._pages.find(self._stream, index)
            data = sound(self._pages.read([entry])[0]) if entry else b""
        except LucError as error:
            self.failure = error
            raise
        return data.ljust(self._stream.chunk_bytes, b"\0")
