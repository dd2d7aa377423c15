"""Copies a mirror's folder to another file system while the mirror is written, in pre-copy passes."""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lucos.common.atomic_files import sync_folder
from lucos.common.cephfs import sync_size
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.chain import DISK, layer_file
from lucos.images import file_systems
from lucos.images.drive import unreserved_bytes
from lucos.images.plain_file import drop_cached, file_extents, make_hole, write_all, write_sparse

PIECE_BYTES, SYNC_BYTES = 1 << 20, 64 << 20
LAST_BYTES = 32 << 20
"""The most changed data that is left for the time in which the guest waits."""
DELAY_MAX_S = 0.2
_DATA = re.compile(rf"{DISK}(\.\d+)?")


class FolderCopy:
    """`step` is called between pieces, and may raise to abort. Calls raise `OSError`."""

    def __init__(self, source: Path, target: Path, step: Callable[[int], None]) -> None:
        self._source, self._target, self._step = source, target, step
        self._file_system = file_systems.at(target)
        self._inodes: dict[str, int] = {}  # of the data files that were copied whole
        self._dirty: set[int] = set()
        self._chunk_bytes = self._copied_bytes = self._synced_bytes = 0
        self._delay_s = 0.0
        self._mirror: Mirror | None = None

    @contextmanager
    def tracking(self, mirror: Mirror) -> Iterator[None]:
        self._mirror = mirror
        self._chunk_bytes, mirror.local.filled = mirror.local.chunk_bytes, self._dirty
        try:
            with mirror.watched(self._note):
                yield
        finally:
            mirror.local.filled = None

    def _note(self, offset: int, size_bytes: int) -> None:
        known = len(self._dirty)
        self._dirty.update(range(offset // self._chunk_bytes, -(-(offset + size_bytes) // self._chunk_bytes)))
        if self._delay_s and (new := len(self._dirty) - known) > 0:
            time.sleep(min(new * self._delay_s, DELAY_MAX_S))

    def converge(self) -> None:
        """Copy until little is left. A guest that writes faster than the copy is slowed down."""
        self._pass()
        while (before := len(self._dirty)) * self._chunk_bytes > LAST_BYTES:
            began_s = time.monotonic()
            self._pass()
            if len(self._dirty) > before // 2:
                self._delay_s = min(
                    2 * max(self._delay_s, (time.monotonic() - began_s) / before), DELAY_MAX_S
                )
        self._delay_s = 0.0

    def finish(self) -> None:
        """Make the target a durable, exact copy. The mirror is closed."""
        self._step = lambda _: None
        self._pass()
        for path in self._source.iterdir():
            if path.name not in self._inodes:
                self._copy(path.name, None)
        sync_folder(self._target)

    def _pass(self) -> None:
        # Writers note a chunk after they have written it, so a change from here on is in the next pass.
        chunks = sorted(self._dirty.pop() for _ in range(len(self._dirty)))
        files = {it.name: it.inode() for it in [*os.scandir(self._source)] if _DATA.fullmatch(it.name)}
        for name in [name for name, inode in self._inodes.items() if files.get(name) != inode]:
            (self._target / name).unlink()
            del self._inodes[name]
        for name, inode in files.items():
            try:
                self._copy(name, chunks if name in self._inodes else None)
            except FileNotFoundError:
                if name in os.listdir(self._source):  # else a merge has deleted the layer
                    raise
            else:
                self._inodes[name] = inode

    def _copy(self, name: str, chunks: Iterable[int] | None) -> None:
        with (self._source / name).open("rb") as source:
            size_bytes = os.fstat(source.fileno()).st_size
            target = os.open(self._target / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                if chunks is None:
                    os.ftruncate(target, 0)
                os.ftruncate(target, size_bytes)
                if chunks is None:
                    self._copy_range(name, source.fileno(), target, 0, size_bytes, punch=False)
                for at in (chunk * self._chunk_bytes for chunk in chunks or ()):
                    length = min(self._chunk_bytes, size_bytes - at)
                    self._copy_range(name, source.fileno(), target, at, length, punch=True)
                os.fdatasync(target)
                sync_size(target)
            finally:
                os.close(target)

    def _copy_range(
        self, name: str, source: int, target: int, at: int, size_bytes: int, *, punch: bool
    ) -> None:
        for extent in file_extents(source, at, size_bytes) if size_bytes > 0 else ():
            end = at + extent.size_bytes
            if extent.hole and punch:
                make_hole(target, at, extent.size_bytes, self._file_system)
            while at < end and not extent.hole:
                if not (data := self._read(name, source, at, min(PIECE_BYTES, end - at))):
                    raise OSError(errno.EIO, "a file has shrunk")
                if punch:
                    write_all(target, at, memoryview(data))
                # NFS before 4.2 and CephFS report no holes.
                self._copied(target, len(data) if punch else write_sparse(target, at, data))
                at += len(data)
            at = end

    def _read(self, name: str, source: int, offset: int, size_bytes: int) -> bytes:
        try:
            return os.pread(source, size_bytes, offset)
        except OSError as error:
            if mirror := self._mirror:
                layers, path = mirror.local.layers, self._source / name
                stack = [it for it in layers.stack if layer_file(self._source, DISK, it.number) == path]
                with suppress(OSError), mirror.kept_open():  # it is closed for the last pass
                    if stack and mirror.local.repaired(error, offset, size_bytes, stack):
                        return os.pread(source, size_bytes, offset)
            raise

    def _copied(self, target: int, size_bytes: int) -> None:
        self._copied_bytes += size_bytes
        if self._copied_bytes - self._synced_bytes >= SYNC_BYTES:  # or the flushes of guests wait behind it
            self._synced_bytes = self._copied_bytes
            os.fdatasync(target)
            drop_cached(target)
        if not unreserved_bytes(self._target):
            raise OSError(errno.ENOSPC, "the rest of the pool is reserved for guests")
        self._step(self._copied_bytes)
