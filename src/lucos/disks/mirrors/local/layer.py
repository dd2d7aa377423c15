"""One layer of a mirror: a sparse file, and masks of the blocks that it has."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from threading import Lock

from lucos.common.cephfs import sync_size
from lucos.disks.mirrors.local.blocks import PAGE_BYTES, PAGE_CHUNKS, Blocks
from lucos.disks.mirrors.local.chain import DISK, FLUSHED, MASKS, layer_file
from lucos.images.plain_file import check_file_size, drop_cached, reserved, write_all

Words = list[tuple[int, bytes]]
"""Pages of `Layer.blocks` by their offset."""


class Layer:
    """`blocks[i]` masks the blocks of chunk `i` that are in the file `fd`. A hole there is a block of zeros.

    The masks are not memory-mapped, because a write to a mapping on a full drive kills the process. Each
    change goes to their file first, and raises `OSError` on failure. After a host crash that file may list
    data that was never flushed. A separate file records the flushed blocks, and `revert` goes back to it.
    """

    def __init__(self, folder: Path, number: int, size_bytes: int, chunks: int, *, top: bool = True) -> None:
        """Open or create the files. Below the `top`, only the flushed blocks count."""
        self.number = number
        self.blocks = Blocks(chunks)
        self.trimmed = Blocks(chunks)
        """Blocks whose space was freed, as higher layers hide them from all readers."""
        self.saved = top
        """Whether the file of masks agrees with `blocks`, as that of the top layer must."""
        self._changed: set[int] = set()
        self._changing = Lock()  # a block may be overwritten and flushed as soon as its mask has it
        self._failed = False
        disk, masks, flushed = (layer_file(folder, kind, number) for kind in (DISK, MASKS, FLUSHED))
        self.new = not any(path.exists() and path.stat().st_size for path in (masks, flushed))
        with ExitStack() as files:

            def opened(path: Path, reserved_bytes: int) -> int:
                files.callback(os.close, fd := reserved(path, reserved_bytes))
                return fd

            self.fd = opened(disk, 0)
            found_bytes = os.fstat(self.fd).st_size
            if found_bytes < size_bytes or (top and found_bytes > size_bytes):  # a larger clone may share it
                check_file_size(disk, size_bytes)
                os.ftruncate(self.fd, size_bytes)
            sync_size(self.fd)
            self._masks, self._flushed = opened(masks, 8 * chunks), opened(flushed, 8 * chunks)
            if not self.new:
                self.blocks.load(self._masks if top else self._flushed, sparse=not top)
            self.close = files.pop_all().close

    def distrust(self) -> None:
        """Make the next flush record all of `blocks`, as the recorded state is unknown."""
        self._changed.update(range(len(self.blocks.pages)))

    def add(self, chunk: int, blocks: int) -> None:
        """These blocks of a chunk are in the file now."""
        blocks |= self.blocks[chunk]
        write_all(self._masks, 8 * chunk, memoryview(blocks.to_bytes(8, sys.byteorder)))
        with self._changing:
            self.blocks[chunk] = blocks
            self._changed.add(chunk // PAGE_CHUNKS)

    def remove(self, chunk: int) -> None:
        """Mark all blocks of a chunk as missing."""
        write_all(self._masks, 8 * chunk, memoryview(bytes(8)))
        self.blocks[chunk] = 0
        self._changed.add(chunk // PAGE_CHUNKS)

    def save(self) -> None:
        """Write the masks in memory to their file. Writers must be blocked."""
        drop_cached(self._masks)
        self._save_blocks(range(len(self.blocks.pages)))
        self.saved = True

    def revert(self) -> None:
        """Keep only the flushed blocks."""
        self._save_blocks(self.blocks.load(self._flushed))

    def sync_masks(self) -> None:
        os.fdatasync(self._masks)

    def _save_blocks(self, pages: Iterable[int]) -> None:
        for page in pages:
            write_all(self._masks, page * PAGE_BYTES, memoryview(self.blocks.page_bytes(page)))

    @property
    def is_recorded(self) -> bool:
        with self._changing:
            return not (self._changed or self._failed)

    def unrecorded(self) -> Words:
        """The changed mask pages, to pass to `record` once their data is durable."""
        # Each step is atomic. A page that changes again between them is copied below.
        with self._changing:
            pages = list(self._changed)
        self._changed.difference_update(pages)
        return [(page * PAGE_BYTES, self.blocks.page_bytes(page)) for page in pages]

    def record(self, words: Words) -> None:
        """Durably record the masks of flushed blocks. After a failure, the next flush retries."""
        if not words:
            return
        try:
            for offset, word in words:
                write_all(self._flushed, offset, memoryview(word))
            os.fdatasync(self._flushed)
            if self._failed:
                self._compare(words)
        except OSError:
            drop_cached(self._flushed)
            self._failed = True
            self.distrust()
            raise

    def _compare(self, words: Words) -> None:
        """After a failure, verify the written masks by reading them back from the drive."""
        drop_cached(self._flushed)
        if any(os.pread(self._flushed, len(word), offset) != word for offset, word in words):
            raise OSError(errno.EIO, "the drive returns data that differs from what was written")
        self._failed = False

    def not_recorded(self, words: Words) -> None:
        self._changed.update(offset // PAGE_BYTES for offset, _ in words)
