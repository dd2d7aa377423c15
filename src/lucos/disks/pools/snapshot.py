"""A failover within a shared pool: new files get the flushed data of a disk whose host may still write."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic, sleep

from lucos.common import syscalls
from lucos.common.cephfs import sync_size
from lucos.common.plain import amount
from lucos.disks.mirrors.base import FILE, MirrorState
from lucos.disks.mirrors.local.activity_log import FILE as ACTIVITY
from lucos.disks.mirrors.local.blocks import BLOCKS, Blocks, block_runs
from lucos.disks.mirrors.local.chain import (
    CHAIN,
    DISK,
    FLUSHED,
    MASKS,
    allocated_bytes,
    layer_file,
    read_chain,
)
from lucos.disks.mirrors.local.merge_pace import COPYING
from lucos.disks.pools.shared import clone_file, delete_data, has_moved, is_data, read_state
from lucos.images.drive import measure_drive
from lucos.images.mounts import mount_options
from lucos.images.plain_file import drop_cached, file_extents, write_sparse

TRIES = 5
RENEW_S = 10.0
QUIET_S, QUIET_TRIES = 1.0, 10
"""A copy starts once a merge has changed nothing for this long."""
PIECE_BYTES, SYNC_BYTES = 4 << 20, 256 << 20
GAP_BYTES = 64 << 10
"""Runs of blocks that are this close are read in one request."""

Progress = Callable[[int, int], None]
"""Gets the bytes copied, and in all."""


def snapshot(find: Callable[[], Path], target: Path, progress: Progress) -> MirrorState:
    """Replace the data in `target` with a crash-consistent copy of the mirror `find()`; returns its state.

    The source's host completes no more flushes. Its data is durable before the metadata that lists it, and is
    freed only afterwards. So the copies fit together if that metadata has not changed meanwhile.
    """
    with _merges_paused(find) as renew:

        def report(done_bytes: int, total_bytes: int) -> None:
            renew()
            progress(done_bytes, total_bytes)

        for _ in range(TRIES):
            delete_data(target)
            source = find()
            try:
                renew()
                before, state = _quiet_metadata(source), read_state(source)
                copy = _Copy(source, target, state, report)
                for name in filter(is_data, before):
                    copy.file(name)
                    renew()
                if _metadata(source) == before:
                    _check_sizes(target, state)
                    return state
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ESTALE):
                    raise
    raise OSError(errno.EBUSY, "its former host keeps changing the disk")


@contextmanager
def _merges_paused(find: Callable[[], Path]) -> Iterator[Callable[[], None]]:
    """Yields a function that asks the source's host not to merge. No copy relies on that to be correct."""
    due_s = monotonic()

    def renew() -> None:
        nonlocal due_s
        if monotonic() >= due_s:
            due_s = monotonic() + RENEW_S
            with suppress(OSError):
                (find() / COPYING).touch()

    try:
        yield renew
    finally:
        with suppress(OSError):  # then it expires
            (find() / COPYING).unlink()


def _quiet_metadata(folder: Path) -> dict[str, bytes]:
    """A merge finishes its step before it pauses."""
    found = _metadata(folder)
    merges = not all(entry.is_boundary for entry in read_chain(folder).entries[:-1])
    for _ in range(QUIET_TRIES if merges else 0):
        sleep(QUIET_S)
        before, found = found, _metadata(folder)
        if found == before:
            break
    return found


def _check_sizes(folder: Path, state: MirrorState) -> None:
    """Raise `OSError` if a layer's file is short or missing. A mirror would extend it with zeros."""
    mask_bytes = 8 * -(-state.layer_bytes // state.chunk_bytes)
    for entry in read_chain(folder).entries:
        for kind, least_bytes in ((DISK, state.layer_bytes), (MASKS, mask_bytes), (FLUSHED, mask_bytes)):
            path = layer_file(folder, kind, entry.number)
            if (size_bytes := path.stat().st_size if path.exists() else 0) < least_bytes:
                why = f"the shared pool has {size_bytes} of the {least_bytes} bytes of the file {path.name}"
                raise OSError(errno.EIO, why)


def data_bytes(folder: Path) -> int:
    """The most space that a copy of a mirror's layers takes. CephFS counts holes as allocated."""
    state = read_state(folder)
    return sum(
        min(path.stat().st_blocks * 512, _listed(path, state).count() * (state.chunk_bytes // BLOCKS))
        for path in folder.iterdir()
        if path.stem == DISK
    )


def _metadata(folder: Path) -> dict[str, bytes]:
    """All file names, with digests of the metadata. NFS revalidates a file or folder when it is opened."""
    if has_moved(names := os.listdir(folder)):
        raise OSError(errno.EBUSY, "the disk has migrated to another host")
    found = dict.fromkeys(sorted(filter(is_data, names)), b"")
    for name in (FILE, *(it for it in found if it.startswith((CHAIN, FLUSHED, ACTIVITY)))):
        with (folder / name).open("rb") as file:
            drop_cached(file.fileno())  # a server with coarse timestamps may not report the latest change
            found[name] = hashlib.file_digest(file, "sha256").digest()
    return found


def _listed(layer: Path, state: MirrorState) -> Blocks:
    """The blocks that a layer's masks name. Only NFS 4.2 tells where a file has holes."""
    chunks = -(-state.size_bytes // state.chunk_bytes)
    found = Blocks(chunks)
    for path in filter(Path.exists, map(layer.with_stem, (FLUSHED, MASKS))):  # a crash leaves half a layer
        with path.open("rb") as file:
            (blocks := Blocks(chunks)).load(file.fileno())
        found.update(blocks)
    return found


def _pieces(blocks: Blocks, chunk_bytes: int) -> Iterator[tuple[int, int]]:
    begin = end = 0
    for chunk, mask in blocks.present():
        for run in block_runs(mask):
            at, to = (chunk * chunk_bytes + block * (chunk_bytes // BLOCKS) for block in run)
            if at - end > GAP_BYTES or to - begin > PIECE_BYTES:
                yield begin, end
                begin = at
            end = to
    yield begin, end


class _Copy:
    """Clones files if the server can. Else an NFS 4.2 server copies them, or this host does."""

    def __init__(self, source: Path, target: Path, state: MirrorState, progress: Progress) -> None:
        self._source, self._target, self._state, self._progress = source, target, state, progress
        self._on_server = "vers=4.2" in mount_options(target.resolve())
        self._total_bytes: int | None = None
        self._done_bytes = self._synced_bytes = 0

    def file(self, name: str) -> None:
        with (path := self._source / name).open("rb") as old, (self._target / name).open("xb") as new:
            os.fchmod(new.fileno(), 0o600)
            if not clone_file(old.fileno(), new.fileno()):
                self._copy(path, old.fileno(), new.fileno())
            os.fsync(new)
            sync_size(new.fileno())

    def _copy(self, path: Path, old: int, new: int) -> None:
        if self._total_bytes is None:
            self._total_bytes = data_bytes(self._source)
            _check_space(self._target, self._total_bytes)
        drop_cached(old)
        os.ftruncate(new, size_bytes := os.fstat(old).st_size)
        if path.stem == DISK:
            pieces = _pieces(_listed(path, self._state), self._state.chunk_bytes)
        else:
            pieces = ((at, at + PIECE_BYTES) for at in range(0, size_bytes, PIECE_BYTES))
        for begin, end in pieces:
            at = begin
            for extent in file_extents(old, at, min(end, size_bytes) - at):
                if not extent.hole:
                    self._copy_range(old, new, at, at + extent.size_bytes)
                at += extent.size_bytes
            self._progress(self._done_bytes, self._total_bytes)
            if self._done_bytes - self._synced_bytes >= SYNC_BYTES:
                self._synced_bytes = self._done_bytes
                os.fdatasync(new)
                drop_cached(old)
                drop_cached(new)
                _check_space(self._target, self._total_bytes - self._done_bytes)  # others copy, too

    def _copy_range(self, old: int, new: int, at: int, end: int) -> None:
        while at < end:
            if self._on_server:
                written = size_bytes = syscalls.copy_file_range(old, new, end - at, at)
            else:
                size_bytes = len(data := os.pread(old, end - at, at))
                written = write_sparse(new, at, data)
            if not size_bytes:
                raise OSError(errno.ESTALE, "a file has shrunk")
            at += size_bytes
            self._done_bytes += written


def check_fits(source: Path, target: Path) -> None:
    """Raise `OSError` unless a copy fits in place of the data in `target`."""
    if allocated_bytes(source) > measure_drive(target).available_bytes:  # which reads no masks
        _check_space(target, data_bytes(source) - data_bytes(target))


def _check_space(target: Path, size_bytes: int) -> None:
    if size_bytes > (free_bytes := measure_drive(target).available_bytes):
        why = f"the shared pool has space for {amount(free_bytes)}, not for a copy of {amount(size_bytes)}"
        raise OSError(errno.ENOSPC, why)
