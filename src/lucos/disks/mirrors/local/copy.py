"""The local copy of a disk: its layers, and the state of its chunks."""

from __future__ import annotations

import errno
import logging
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import compress, count
from pathlib import Path
from threading import Lock
from typing import TypeVar

from blake3 import blake3

from lucos.disks.mirrors.local.activity_log import ActivityLog
from lucos.disks.mirrors.local.blocks import block_runs
from lucos.disks.mirrors.local.chain import DISK as DISK
from lucos.disks.mirrors.local.chain import allocated_bytes, layer_file
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.mirrors.local.layers import Layers
from lucos.disks.mirrors.local.masks import (
    BLOCKS,
    CLEAN,
    DIRTY,
    ELSEWHERE,
    FROZEN,
    LOST,
    TAKEN,
    WHOLE,
    Masks,
)
from lucos.images import file_systems
from lucos.images.disk import Range
from lucos.images.plain_file import can_punch, make_hole, write_all

T = TypeVar("T")

ABSENT = bytes(16)

LOCKS = 64
"""Chunks share locks; they are held for as long as a chunk is written or copied, never while one is
fetched."""

log = logging.getLogger(__name__)


class LocalCopy:
    """The files of a mirror in `folder`, made when they are not there."""

    def __init__(self, folder: Path, size_bytes: int, chunk_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.chunk_bytes = chunk_bytes
        self.block_bytes = chunk_bytes // BLOCKS
        self.chunks = -(-size_bytes // chunk_bytes)
        self.file_system = file_systems.at(folder)
        self._can_punch: bool | None = None
        with ExitStack() as files:
            self.layers = files.enter_context(closing(Layers(folder, size_bytes, chunk_bytes)))
            self.masks = files.enter_context(closing(Masks(folder, self.layers, self.chunks)))
            self.activity = ActivityLog(folder, self.chunks, chunk_bytes)
            files.pop_all()
        self.fd = self.layers.fd
        self._zeros = bytes(chunk_bytes)
        self._locks = [Lock() for _ in range(LOCKS)]
        self.fetched: deque[tuple[int, int, bool]] = deque()
        """Fetched since the last flush: chunk, block mask, and whether from the migration source."""
        self.filled: set[int] | None = None
        """While the folder is copied: the chunks whose files were written, other than by the guest."""
        self.lost: dict[int, int] = {}
        """By chunk, the blocks that the guest wrote and the drive lost."""
        self.failed: set[int] = set()
        """Chunks with a failed write-back."""
        self.rewritten: set[int] = set()
        """The `failed` chunks that were rewritten since the last flush."""
        self.repair: Callable[[int, int, Sequence[Layer]], bool] | None = None
        """`ReadRepair.run` while the disk replicates, or `repair_stopped`."""

    @property
    def folder(self) -> Path:
        return self.layers.folder

    @property
    def can_punch(self) -> bool:
        if self._can_punch is None:
            self._can_punch = can_punch(self.fd, self.file_system)
        return self._can_punch

    def lock(self, chunk: int) -> Lock:
        return self._locks[chunk % LOCKS]

    @contextmanager
    def still(self) -> Iterator[None]:
        """Hold the locks of all chunks."""
        with ExitStack() as locks:
            for lock in self._locks:
                locks.enter_context(lock)
            yield

    def size(self, chunk: int) -> int:
        """The last chunk may be short."""
        return min(self.chunk_bytes, self.size_bytes - chunk * self.chunk_bytes)

    def touched(self, chunk: int, begin: int, end: int) -> int:
        """The blocks of a chunk that hold bytes `begin` to `end` of the disk, as a mask."""
        start = chunk * self.chunk_bytes
        first = max(begin - start, 0) // self.block_bytes
        last = -(-min(end - start, self.chunk_bytes) // self.block_bytes)
        return (1 << last) - (1 << first)

    def mark(self, blocks: dict[int, int], ranges: Iterable[tuple[int, int]]) -> None:
        """Add the blocks that these byte ranges touch to `blocks`, by chunk.

        Runs for every guest write, so the single-chunk case is inlined.
        """
        block_bytes, known = self.block_bytes, blocks.get
        for begin, end in ranges:
            first, last = begin // block_bytes, (end - 1) // block_bytes
            if (only := first // BLOCKS) == last // BLOCKS:
                blocks[only] = known(only, 0) | (2 << last % BLOCKS) - (1 << first % BLOCKS)
                continue
            for chunk in range(only, last // BLOCKS + 1):
                blocks[chunk] = known(chunk, 0) | self.touched(chunk, begin, end)

    def covered(self, chunk: int, begin: int, end: int) -> int:
        """The mask of a chunk's blocks that lie entirely within disk bytes `begin` to `end`."""
        start = chunk * self.chunk_bytes
        first = -(-max(begin - start, 0) // self.block_bytes)
        last = (
            BLOCKS
            if end >= min(start + self.chunk_bytes, self.size_bytes)
            else (end - start) // self.block_bytes
        )
        return (1 << last) - (1 << first) if last > first else 0

    def runs(self, chunk: int, mask: int) -> Iterator[tuple[int, int]]:
        """Where the blocks of `mask` begin and end within a chunk, in bytes, neighbours joined."""
        size = self.size(chunk)
        for first, end in block_runs(mask):
            if first * self.block_bytes < size:
                yield first * self.block_bytes, min(end * self.block_bytes, size)

    def ranges(self, chunk: int, mask: int) -> list[Range]:
        """Like `runs`, but within the disk."""
        start = chunk * self.chunk_bytes
        return [(start + begin, start + end) for begin, end in self.runs(chunk, mask)]

    def block_ranges(self, chunk: int, mask: int) -> Iterator[tuple[int, int, int]]:
        """Each block of `mask`: its number in the chunk, its offset in the disk, and its size."""
        for begin, end in self.runs(chunk, mask):
            for at in range(begin, end, self.block_bytes):
                yield at // self.block_bytes, chunk * self.chunk_bytes + at, min(self.block_bytes, end - at)

    def equal_blocks(self, chunk: int, mask: int, one: bytearray, other: bytes | bytearray) -> int:
        """The blocks of `mask` in which two contents of a chunk agree."""
        found, view, block_bytes = 0, memoryview(one), self.block_bytes
        for begin, end in self.runs(chunk, mask):
            for at in range(begin, end, block_bytes):
                if other.startswith(view[at : min(at + block_bytes, end)], at):
                    found |= 1 << at // block_bytes
        return found

    def zero_blocks(self, chunk: int, mask: int, data: bytearray) -> int:
        return self.equal_blocks(chunk, mask, data, self._zeros)

    def read(self, offset: int, size_bytes: int) -> bytes:
        """A range whose blocks are present."""
        data = memoryview(bytearray(size_bytes))
        return bytes(data[: self.layers.read_into(data, offset)])

    def repaired(self, error: OSError, offset: int, size_bytes: int, stack: Sequence[Layer] = ()) -> bool:
        """After `error`, repair the range in `stack` or the whole disk. Returns whether to try again.

        A repair waits for all writers, so the caller must hold neither the write gate nor a lock they need.
        """
        return error.errno == errno.EIO and self.repair is not None and self.repair(offset, size_bytes, stack)

    def repairing(self, chunk: int, access: Callable[[], T], stack: Sequence[Layer] = ()) -> T:
        """Call `access`, and once more if it fails and the chunk is `repaired`."""
        try:
            return access()
        except OSError as error:
            if not self.repaired(error, chunk * self.chunk_bytes, self.size(chunk), stack):
                raise
        return access()

    def rewrite(self, layer: Layer, pieces: dict[int, bytes]) -> None:
        """Durably give damaged blocks their content back, by offset. Call with the lock of the layers."""
        # A descriptor of its own: a sync on the layer's would hide a write-back error from the next flush.
        path = layer_file(self.folder, DISK, layer.number)
        fd = os.open(path, os.O_WRONLY | os.O_DSYNC)
        try:
            for offset, data in pieces.items():
                write_all(fd, offset, memoryview(data))
                self.note_filled(offset // self.chunk_bytes)
        finally:
            os.close(fd)
        log.warning("%s: repaired the blocks at the offsets %s", path, [*pieces])

    def copy_up(self, chunk: int, blocks: int) -> None:
        """Copy blocks to the top file, before a write changes a part of them. Call with the chunk's lock."""
        start = chunk * self.chunk_bytes
        for begin, end in self.runs(chunk, blocks):
            write_all(self.fd, start + begin, memoryview(self.read(start + begin, end - begin)))
            self.note_filled(chunk)

    def allocated_bytes(self) -> int:
        return allocated_bytes(self.folder)

    def digest(self, chunk: int) -> bytes:
        """A hash of a chunk's local blocks and their mask; `ABSENT` if it has none."""
        with self.lock(chunk):
            if not (mask := self.masks.blocks[chunk]):
                return ABSENT
            start = chunk * self.chunk_bytes
            return blocks_digest(mask, (self.read(start + at, to - at) for at, to in self.runs(chunk, mask)))

    def fill(self, chunk: int, data: memoryview | None) -> None:
        """Fill a chunk's missing blocks from `data`, or with zeros for None. The caller holds its lock."""
        start = chunk * self.chunk_bytes
        missing = WHOLE & ~self.masks.blocks[chunk]
        elsewhere = self.masks.states_map[chunk] == ELSEWHERE
        for begin, end in self.runs(chunk, missing):
            if data is None:
                # A write that failed halfway may have left something there.
                make_hole(self.fd, start + begin, end - begin, self.file_system)
            else:
                write_all(self.fd, start + begin, data[begin:end])
        self.add(chunk, missing)
        self.fetched.append((chunk, missing, elsewhere))
        self.note_filled(chunk)

    def note_filled(self, chunk: int) -> None:
        if (filled := self.filled) is not None:
            filled.add(chunk)

    def add(self, chunk: int, blocks: int) -> None:
        """Mark blocks as present in the file. The caller holds the chunk's lock."""
        masks = self.masks
        masks.add(chunk, blocks)
        if chunk in self.failed:
            self.rewritten.add(chunk)
        if chunk in self.lost:
            self.lost[chunk] &= ~blocks
            if not self.lost[chunk]:
                masks.mark(chunk, DIRTY)
                del self.lost[chunk]
        elif masks.states_map[chunk] == ELSEWHERE and masks.blocks[chunk] == WHOLE:
            masks.mark(chunk, DIRTY)

    def lose_fetched(self, chunk: int, blocks: int, *, elsewhere: bool) -> None:
        """Mark fetched blocks as missing again. The caller holds all chunk locks."""
        self.masks.lose(chunk, blocks)
        if elsewhere and self.masks.states_map[chunk] != CLEAN:
            self.masks.states_map[chunk] = ELSEWHERE

    def lose_written(self, chunk: int, blocks: int) -> None:
        """Mark written blocks as lost, unless they were committed. The caller holds all chunk locks."""
        masks = self.masks
        masks.lose(chunk, blocks)
        if masks.states_map[chunk] == CLEAN and self.layers.is_flat:  # else a lower layer would show
            return
        if masks.states_map[chunk] == ELSEWHERE:  # the rest cannot be told from what is lost
            blocks = WHOLE & ~masks.blocks[chunk]
        self.lost[chunk] = self.lost.get(chunk, 0) | blocks
        masks.states_map[chunk] = LOST

    def resume(self, elsewhere: bytes) -> None:
        """Restore the chunk states from the files.

        `elsewhere` is empty, or has a 1 for each chunk that the migration source had modified.
        """
        masks = self.masks
        if not masks.new:
            masks.replace({FROZEN: DIRTY, TAKEN: DIRTY})
            for chunk in compress(count(), elsewhere):
                masks.hide_lower(chunk)
                if masks.states_map[chunk] != LOST:
                    masks.states_map[chunk] = DIRTY if masks.blocks[chunk] == WHOLE else ELSEWHERE
        elif elsewhere:
            masks.states_map[:] = elsewhere.translate(bytes.maketrans(b"\1", bytes((ELSEWHERE,))))
        if elsewhere:
            masks.save_states()
        for chunk in masks.having(LOST):  # which of its missing blocks were lost nobody knows any more
            masks.hide_lower(chunk)
            self.lost[chunk] = WHOLE & ~masks.blocks[chunk]
        if masks.void:  # from here on they can be believed
            masks.save()

    def close(self) -> None:
        self.masks.close()
        self.activity.close()
        self.layers.close()


def blocks_digest(mask: int, runs: Iterable[bytes | memoryview]) -> bytes:
    hasher = blake3(mask.to_bytes(8))
    for run in runs:
        hasher.update(run)
    return hasher.digest(len(ABSENT))
