"""Reads one copy of a disk from its drive, past the page cache, and rewrites damaged blocks."""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import msgspec

from lucos.common.errors import OperationFailed
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.blocks import BLOCKS, block_runs
from lucos.disks.mirrors.local.chain import DISK, layer_file
from lucos.disks.mirrors.local.copy import blocks_digest
from lucos.disks.scrub.checksums import Checksums, Span
from lucos.model.ready import ready


@ready
class Reading(msgspec.Struct, frozen=True):
    """A chunk at a seal, or now. `present` and `unreadable` are masks of blocks.

    `actual` is the checksum of `data`, and `expected` the recorded one or 0.
    """

    data: bytes = b""
    present: int = 0
    unreadable: int = 0
    actual: int = 0
    expected: int = 0

    @property
    def readable(self) -> int:
        return self.present & ~self.unreadable

    @property
    def is_damaged(self) -> bool:
        return bool(self.unreadable) or self.expected not in (0, self.actual)

    def blocks(self) -> dict[int, bytes]:
        """The present blocks, by number."""
        size = len(self.data) // BLOCKS
        return {it: self.data[it * size : (it + 1) * size] for it in range(BLOCKS) if self.present >> it & 1}

    def digest(self, blocks: int) -> int:
        return self.actual if blocks == self.present else checksum(self.data, blocks)


def checksum(data: bytes | bytearray, blocks: int) -> int:
    """0 only without blocks. A short last chunk is padded with zeros, so that the disk may grow."""
    view, size = memoryview(data), len(data) // BLOCKS
    runs = (view[first * size : end * size] for first, end in block_runs(blocks))
    return blocks and (int.from_bytes(blocks_digest(blocks, runs)[:8]) or 1)


class DriveReader:
    """Calls raise `OSError` or `LucError`. `is_held`: the caller keeps the mirror open."""

    def __init__(self, mirror: Mirror, *, is_held: bool = False) -> None:
        self.mirror, self._local, self._layers = mirror, mirror.local, mirror.local.layers
        self.kept_open: Callable[[], AbstractContextManager[None]] = (
            nullcontext if is_held else mirror.kept_open
        )
        self._check_written = mirror.reading()
        self._buffer = memoryview(mmap.mmap(-1, self._local.chunk_bytes))  # aligned, for O_DIRECT
        self.read_bytes = 0

    def check(self) -> None:
        """Raise if the reads so far may have missed writes."""
        with self.kept_open():
            self._check_written()
            if self._local.lost or not self.mirror.whole:
                raise OperationFailed("a copy of the disk is incomplete")

    def read(self, chunk: int) -> dict[str, Reading]:
        """The chunk at each seal, oldest first, and at `HEAD`. Records the missing checksums."""
        while True:
            with self.kept_open():
                moves, checksums = self._layers.moves, Checksums(self._layers)
                try:
                    found, unrecorded = self._read(chunk, checksums)
                except FileNotFoundError:
                    if checksums.is_current:
                        raise
                    continue
                if moves == self._layers.moves and checksums.is_current:
                    for span, value in unrecorded:
                        checksums.write(span, chunk, [value])
                    return found

    def rewrite(self, chunk: int, seal: str, blocks: Mapping[int, bytes]) -> None:
        """Write blocks where a seal or `HEAD` reads them. The caller holds the lock of the layers."""
        (chain, stack), left = self._layers.view, sum(1 << block for block in blocks)
        if (last := chain.position(seal) if seal else len(stack)) is None:
            return
        for layer in reversed(stack[: last + 1]):
            if mask := layer.blocks[chunk] & left:
                left ^= mask
                ranges = self._local.block_ranges(chunk, mask)
                self._local.rewrite(layer, {at: blocks[block][:size] for block, at, size in ranges})

    def _read(self, chunk: int, checksums: Checksums) -> tuple[dict[str, Reading], list[tuple[Span, int]]]:
        # Top first, as a merge moves blocks down.
        masks = {it: it.blocks[chunk] for span in checksums.spans[::-1] for it in span.layers[::-1]}
        found, unrecorded, last, verified = {}, [], Reading(), True
        for span in checksums.spans:
            data, present, unreadable, actual, expected = msgspec.structs.astuple(last)
            if layers := [it for it in span.layers if masks[it]]:
                content = bytearray(data or self._local.chunk_bytes)
                for layer in layers:
                    path, mask = layer_file(self._local.folder, DISK, layer.number), masks[layer]
                    unreadable = unreadable & ~mask | self._read_blocks(path, chunk, mask, content)
                    present |= mask
                data, actual, expected = bytes(content), checksum(content, present), 0
            (stored,) = checksums.read(span, chunk)
            found[span.seal] = last = Reading(data, present, unreadable, actual, stored or expected)
            verified &= not last.is_damaged  # a later seal may share the damaged blocks
            if span.seal and not stored and (value := actual if verified else expected):
                unrecorded.append((span, value))
        return found, unrecorded

    def _read_blocks(self, path: Path, chunk: int, mask: int, into: bytearray) -> int:
        """Returns the unreadable blocks."""
        unreadable, size = 0, self._local.block_bytes
        for first, end in block_runs(mask):
            buffer = self._buffer[: (end - first) * size]
            try:
                got = read_uncached(path, buffer, chunk * self._local.chunk_bytes + first * size)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                for bit in (1 << block for block in range(first, end)):
                    unreadable |= self._read_blocks(path, chunk, bit, into) if end - first > 1 else bit
            else:
                buffer[got:] = bytes(len(buffer) - got)
                into[first * size : end * size] = buffer
                self.read_bytes += got
        return unreadable


def read_uncached(path: Path, buffer: memoryview, offset: int, flags: int = os.O_DIRECT) -> int:
    try:
        fd = os.open(path, os.O_RDONLY | flags)
        try:
            if not flags:
                os.posix_fadvise(fd, offset, len(buffer), os.POSIX_FADV_DONTNEED)
            return os.preadv(fd, (buffer,), offset)
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno != errno.EINVAL or not flags:
            raise
    return read_uncached(path, buffer, offset, 0)  # the file system has no O_DIRECT, or larger sectors
