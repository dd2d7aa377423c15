"""Reverts a disk to a seal, by writing the changed blocks back as a guest would.

So replicas, commits and changed-block tracking need no special case, and later seals stay.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from lucos.common.errors import Refused
from lucos.common.plain import amount
from lucos.disks.mirrors.lazy_disk import LazyDisk
from lucos.disks.mirrors.local.blocks import WHOLE
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.damage import HEAD, Evidence
from lucos.disks.mirrors.local.masks import CLEAN
from lucos.disks.mirrors.sealed_disk import SealedDisk
from lucos.disks.mirrors.transfer import FLUSH_BYTES
from lucos.images.blobs import Snapshot
from lucos.images.disk import Range
from lucos.images.drive import measure_drive

SMALL_SHARE = 0.02
"""Up to this share of the free space, an estimate includes holes: finding them reads the base's tree."""


class Revert:
    """`base` is the disk's current base. No guest may write. Calls raise `OSError` or `LucError`."""

    def __init__(self, disk: LazyDisk, local: LocalCopy, base: Snapshot, sealed: SealedDisk) -> None:
        self._disk, self._local, self._sealed = disk, local, sealed
        self._holes: list[Range] = []
        self._blocks = blocks = sealed.written_since()
        committed = bytearray(max(local.chunks, base.version.chunks))
        for first, count in base.tree.differences(sealed.snapshot.tree):
            committed[first : first + count] = b"\1" * count
            for chunk in range(first, min(first + count, local.chunks)):
                blocks[chunk] |= WHOLE & ~local.masks.blocks[chunk]
        for chunk, lost in [*local.lost.items()]:
            blocks[chunk] |= lost
        modified = sealed.modified.ljust(local.chunks, b"\0")
        for chunk, _ in blocks.present():
            if local.masks.states_map[chunk] == CLEAN and not (modified[chunk] or committed[chunk]):
                blocks[chunk] = 0  # only fetched

    def space_share(self, *, new_top: bool = False) -> float:
        """The share of the drive's free space that `run` needs at most.

        `new_top`: the disk will be sealed first, so no block is overwritten in place.
        """
        local, top = self._local, self._local.layers.top.blocks
        free_bytes = measure_drive(local.folder).available_bytes
        share = self._blocks.count() * local.block_bytes / max(free_bytes, 1)
        if share <= (SMALL_SHARE if new_top else 1):
            return share
        masks = (
            mask if new_top else mask & ~top[at]
            for at, mask in self._blocks.present()
            if not self._sealed.is_hole(at)
        )
        return sum(map(int.bit_count, masks)) * local.block_bytes / max(free_bytes, 1)

    def run(self, progress: Callable[[int, int], object]) -> None:
        local, done_bytes, flushed_bytes = self._local, 0, 0
        all_bytes = self._blocks.count() * local.block_bytes
        if self.space_share() > 1:
            why = f"restoring the disk needs up to {amount(all_bytes)}, and its drive has less free"
            raise Refused(why, hint="luc checkpoint rm and luc trash purge free space")
        for chunk, mask in self._blocks.present():
            progress(done_bytes, all_bytes)
            data = bytearray(local.chunk_bytes)
            if chunk < self._sealed.base.chunks:
                self._sealed.read_chunk(chunk, memoryview(data))
            done_bytes += mask.bit_count() * local.block_bytes
            with self._disk.kept_open():
                self._write(chunk, mask & ~self._equal(chunk, mask, data), data)
                if done_bytes - flushed_bytes >= FLUSH_BYTES:
                    self._flush()
                    flushed_bytes = done_bytes
        with self._disk.kept_open():
            self._flush()
            self._take_marks()

    def _take_marks(self) -> None:
        """The disk has the seal's damage now, and keeps its own only in chunks that it has not rewritten."""
        with (layers := self._local.layers).lock:
            own = layers.chain.damage.get(HEAD, {})
            kept = {
                chunk: it
                for chunk, it in own.items()
                if not (0 <= chunk < self._local.chunks and self._blocks[chunk])
            }
            layers.mark({HEAD: dict.fromkeys(self._sealed.marks, Evidence.SHARED) | kept})

    def _flush(self) -> None:
        self._disk.clear_all(self._holes, punch=True)
        self._holes.clear()
        self._disk.flush()

    def _equal(self, chunk: int, mask: int, data: bytearray) -> int:
        """The blocks that need no write, as after an earlier revert."""
        local, now = self._local, bytearray(self._local.size(chunk))
        present = mask & local.masks.blocks[chunk]
        with suppress(OSError):  # a write repairs a bad sector
            for begin, end in local.runs(chunk, present):
                local.layers.read_into(memoryview(now)[begin:end], chunk * local.chunk_bytes + begin)
            return local.equal_blocks(chunk, present, data, now)
        return 0

    def _write(self, chunk: int, mask: int, data: bytearray) -> None:
        local, start = self._local, chunk * self._local.chunk_bytes
        holes = local.zero_blocks(chunk, mask, data)
        self._holes += local.ranges(chunk, holes)
        for begin, end in local.runs(chunk, mask & ~holes):
            self._disk.write(start + begin, memoryview(data)[begin:end])
