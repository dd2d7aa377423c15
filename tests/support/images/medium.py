"""A simulated drive under mirrors' files: it keeps flushed data, loses the rest, and fails on demand.

As in Linux, a failed write-back is reported once, to the next flush, and the page counts as clean. The page
stays readable until it is evicted; reads then return the last flushed data. Until then, as in ext4, writes
over that page are silently lost.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
from pathlib import Path
from threading import RLock

import pytest

from lucos.disks.mirrors.local import activity_log
from lucos.disks.mirrors.local.chain import layer_file, read_chain
from lucos.images import plain_file
from support.images.core_calls import route_core_calls

PAGE = 512
FILES = ("disk", "flushed", "masks", "states", "activity")


def top_file(folder: Path) -> Path:
    return layer_file(folder, "disk", read_chain(folder).entries[-1].number)


class Medium:
    """The durable content of the mirrors' `FILES`. Other files never lose data."""

    def __init__(self, patch: pytest.MonkeyPatch, chance: random.Random) -> None:
        self.chance = chance
        self.full = self.broken = False
        self._one_at_a_time = RLock()
        self._untold: set[Path] = set()
        self._kept: dict[Path, bytearray] = {}
        self._unwritten: dict[Path, set[int]] = {}
        """Pages that count as written and are not."""
        self._pwrite, self._fallocate, self._os_rename = os.pwrite, plain_file.fallocate, os.rename
        patch.setattr(os, "rename", self._rename)
        # So that regions of the activity log cool within a test.
        patch.setattr(activity_log, "REGION_BYTES", 4096)
        patch.setattr(activity_log, "REST_S", 0.0)
        route_core_calls(patch)
        patch.setattr(os, "pwrite", self._write)
        patch.setattr(os, "fdatasync", self._sync)
        patch.setattr(os, "fsync", lambda _fd: None)
        patch.setattr(os, "posix_fadvise", lambda fd, *_: self.forget(self._path(fd)))
        patch.setattr(plain_file, "check_written", self._check)
        patch.setattr(plain_file, "fallocate", self._zero)

    def lose(self, folder: Path) -> None:
        """Fail a disk's write-back, and report that to the next caller."""
        with self._one_at_a_time:
            self._fail(top := top_file(folder))
            self._untold.add(top)

    def forget(self, path: Path) -> None:
        """Simulate eviction from the page cache."""
        kept = self._kept.get(path, b"")
        with self._one_at_a_time, path.open("r+b", buffering=0) as file:
            for page in self._unwritten.pop(path, ()):
                old = bytes(kept[page * PAGE : (page + 1) * PAGE]).ljust(PAGE, b"\0")
                self._pwrite(file.fileno(), old[: path.stat().st_size - page * PAGE], page * PAGE)

    def crash(self, folder: Path, to: Path) -> None:
        """What is left of a folder after the machine went down: of each page not flushed, either state."""
        to.mkdir()
        for path in folder.iterdir():
            if path.is_file() and path.stem not in FILES:
                shutil.copy(path, to)
        for path in (path for path in sorted(folder.iterdir()) if path.stem in FILES):
            content = self._written(path, half=True)
            (to / path.name).write_bytes(content)
            self._kept[to / path.name] = content

    def replace(self, folder: Path, by: Path) -> None:
        """Put what a crash has left in the place of a folder."""
        shutil.rmtree(folder)
        self.deleted(folder)
        by.rename(folder)

    def _rename(self, folder: Path, to: Path) -> None:
        with self._one_at_a_time:
            self._os_rename(folder, to)
            folder, to = Path(folder).resolve(), Path(to).resolve()
            for path in self._files(Path(folder)) if os.path.isdir(to) else ():
                self._kept[Path(to, path.name)] = self._kept.pop(path, bytearray())
                self._unwritten[Path(to, path.name)] = self._unwritten.pop(path, set())

    def deleted(self, folder: Path) -> None:
        """A later folder of that name has nothing of this one."""
        for path in self._files(folder):
            self._kept.pop(path, None)
            self._unwritten.pop(path, None)

    def _files(self, folder: Path) -> list[Path]:
        return [path for path in {*self._kept, *self._unwritten} if path.parent == folder]

    def _written(self, path: Path, *, half: bool = False) -> bytearray:
        """The medium once all that waits is written, or about `half` of it."""
        new, old = bytearray(path.read_bytes()), self._kept.get(path, bytearray())
        old = old.ljust(len(new), b"\0")[: len(new)]
        pages = set(self._unwritten.get(path, ()))
        if half and new != old:
            pages.update(page for page in range(-(-len(new) // PAGE)) if self.chance.random() < 0.5)
        for page in pages:
            new[page * PAGE : (page + 1) * PAGE] = old[page * PAGE : (page + 1) * PAGE]
        return new

    def _fail(self, path: Path) -> None:
        before = path.read_bytes()
        self._kept[path] = after = self._written(path, half=True)
        lost = self._unwritten.setdefault(path, set())
        for at in range(0, len(before), PAGE):
            if before[at : at + PAGE] != after[at : at + PAGE]:
                lost.add(at // PAGE)

    def _sync(self, fd: int) -> None:
        path = self._path(fd)
        if path.stem not in FILES or not path.exists():
            return
        with self._one_at_a_time:
            if self.broken:
                self._fail(path)
                if self.chance.random() < 0.7:
                    self.forget(path)
                raise OSError(errno.EIO, "broken")
            self._kept[path] = self._written(path)
            self._check(fd)

    def _check(self, fd: int) -> None:
        if (path := self._path(fd)) in self._untold:
            self._untold.remove(path)
            raise OSError(errno.EIO, "lost")

    def _write(self, fd: int, data: memoryview | bytes, offset: int) -> int:
        if self.full:
            if len(data) < 2:
                raise OSError(errno.ENOSPC, "full")
            data = data[: len(data) // 2]
        with self._one_at_a_time:
            return self._pwrite(fd, data, offset)

    def _zero(self, fd: int, mode: int, offset: int, size_bytes: int) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, "full")
        with self._one_at_a_time:
            self._fallocate(fd, mode, offset, size_bytes)

    def _path(self, fd: int) -> Path:
        return Path(os.readlink(f"/proc/self/fd/{fd}"))
