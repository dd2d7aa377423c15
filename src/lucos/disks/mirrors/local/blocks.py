"""Which blocks of each chunk are in a mirror's file, in memory that grows only where chunks differ."""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator
from threading import Lock

from lucos.images.plain_file import file_extents

BLOCKS = 64
"""Blocks of a chunk, one bit each."""
WHOLE = (1 << BLOCKS) - 1

PAGE_SHIFT = 9
PAGE_CHUNKS = 1 << PAGE_SHIFT
PAGE_BYTES = 8 * PAGE_CHUNKS
_READ_PAGES = 64
_READ_BYTES = _READ_PAGES * PAGE_BYTES

_NONE, _ALL = array("Q", [0] * PAGE_CHUNKS), array("Q", [WHOLE] * PAGE_CHUNKS)
_NONE_BYTES, _ALL_BYTES = _NONE.tobytes(), _ALL.tobytes()


class Blocks:
    """A mask for each chunk. Pages whose chunks are all missing, or all whole, are shared."""

    def __init__(self, chunks: int) -> None:
        self._chunks = chunks
        self.pages = [_NONE] * -(-chunks // PAGE_CHUNKS)
        self._lock = Lock()

    def __getitem__(self, chunk: int) -> int:
        return self.pages[chunk >> PAGE_SHIFT][chunk % PAGE_CHUNKS]

    def __setitem__(self, chunk: int, mask: int) -> None:
        number = chunk >> PAGE_SHIFT
        with self._lock:
            page = self.pages[number]
            if page is _NONE or page is _ALL:
                page = page[:]
            page[chunk % PAGE_CHUNKS] = mask
            self.pages[number] = _ALL if mask == WHOLE and page == _ALL else page

    def whole(self, first: int, last: int) -> bool:
        """Whether all blocks of these chunks are there."""
        for number in range(first >> PAGE_SHIFT, (last >> PAGE_SHIFT) + 1):
            if (page := self.pages[number]) is not _ALL:
                start = number << PAGE_SHIFT
                part = page[max(first - start, 0) : last - start + 1]
                if part != _ALL[: len(part)]:
                    return False
        return True

    def present(self) -> Iterator[tuple[int, int]]:
        """The chunks with at least one local block, and their masks."""
        for number, page in self.filled():
            yield from ((chunk, mask) for chunk, mask in enumerate(page, number << PAGE_SHIFT) if mask)

    def filled(self) -> Iterator[tuple[int, array[int]]]:
        """The numbers and contents of the pages that may be non-empty."""
        return ((number, page) for number, page in enumerate(self.pages) if page is not _NONE)

    def flags(self, first: int, end: int) -> bytes:
        """A byte per chunk from `first` up to `end`: 1 if any of its blocks is local."""
        found = bytearray()
        for number in range(first >> PAGE_SHIFT, -(-end // PAGE_CHUNKS)):
            page = self.pages[number]
            shared = page is _NONE or page is _ALL
            found += bytes((page is _ALL,)) * PAGE_CHUNKS if shared else bytes(map(bool, page))
        return bytes(found[first % PAGE_CHUNKS :][: end - first])

    def page_bytes(self, number: int) -> bytes:
        """A page in its on-disk format."""
        page = self.pages[number]
        data = _NONE_BYTES if page is _NONE else _ALL_BYTES if page is _ALL else page.tobytes()
        return data[: 8 * self._chunks - number * PAGE_BYTES]

    def load(self, fd: int, *, sparse: bool = False) -> list[int]:
        """Load the masks from a file. Returns the numbers of the pages that may have changed.

        `sparse` skips the file's holes, and is for masks that are still empty.
        """
        changed: list[int] = []
        data = bytearray(_READ_BYTES)
        alike = [(page.tobytes() * _READ_PAGES, [page] * _READ_PAGES) for page in (_NONE, _ALL)]
        for begin in range(0, 8 * self._chunks, _READ_BYTES):
            if sparse and all(extent.hole for extent in file_extents(fd, begin, _READ_BYTES)):
                continue
            del data[min(os.preadv(fd, [data], begin), 8 * self._chunks - begin) :]
            numbers = slice(begin // PAGE_BYTES, (begin + _READ_BYTES) // PAGE_BYTES)
            if pages := next((pages for content, pages in alike if data == content), None):
                if self.pages[numbers] != pages:
                    changed += range(numbers.start, numbers.stop)
                    self.pages[numbers] = pages
                continue
            for at in range(0, len(data), PAGE_BYTES):
                if data.startswith(_NONE_BYTES, at):
                    page = _NONE
                elif data.startswith(_ALL_BYTES, at):
                    page = _ALL
                else:
                    page = array("Q", data[at : at + PAGE_BYTES].ljust(PAGE_BYTES, b"\0"))
                number = (begin + at) // PAGE_BYTES
                if page is not self.pages[number] and page != self.pages[number]:
                    self.pages[number] = page
                    changed.append(number)
        return changed

    def update(self, other: Blocks) -> None:
        """Add the blocks of `other`."""
        for number, page in other.filled():
            if (own := self.pages[number]) is not _ALL:
                if page is not _ALL and own is not _NONE:
                    both = (int.from_bytes(own) | int.from_bytes(page)).to_bytes(PAGE_BYTES)
                    self.pages[number] = _ALL if both == _ALL_BYTES else array("Q", both)
                else:
                    self.pages[number] = _ALL if page is _ALL else page[:]

    def copy(self) -> Blocks:
        (blocks := Blocks(self._chunks)).update(self)
        return blocks

    def count(self) -> int:
        return sum(
            PAGE_CHUNKS * BLOCKS if page is _ALL else int.from_bytes(page).bit_count()
            for _, page in self.filled()
        )

    def clear(self) -> None:
        self.pages[:] = [_NONE] * len(self.pages)


def block_runs(mask: int) -> Iterator[tuple[int, int]]:
    """The first block and the end of each run of set bits."""
    while mask:
        lowest = mask & -mask
        carried = mask + lowest
        yield lowest.bit_length() - 1, (carried & -carried).bit_length() - 1
        mask &= carried
