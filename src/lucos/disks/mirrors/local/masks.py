"""The state of a mirror's chunks, in memory and in files that survive a crash of the process."""

from __future__ import annotations

import errno
import mmap
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import compress, count
from pathlib import Path

from lucos.disks.mirrors.local.blocks import BLOCKS as BLOCKS
from lucos.disks.mirrors.local.blocks import PAGE_BYTES, PAGE_CHUNKS, Blocks
from lucos.disks.mirrors.local.blocks import WHOLE as WHOLE
from lucos.images.plain_file import drop_cached, reserved, write_all

CLEAN, DIRTY, FROZEN, TAKEN, ELSEWHERE, LOST = range(6)
"""What a chunk is to the next version: as in the base, modified, part of the commit that runs, read by it and
not modified since, modified on the host the disk came from, which still has the blocks missing here, or
modified here and lost in part on its way to the medium."""

_SEARCHED = 4096
_SLICE = 1 << 18
"""States are gone through in slices, so that no copy of all is made."""

Words = list[tuple[int, bytes]]
"""Pages of `Masks.blocks` by their offset."""


class Masks:
    """`blocks[i]` tells which blocks of chunk `i` are in the local file, `states_map[i]` what it is to the
    next version, `touched[i]` when the guest last asked for it (monotonic seconds, 0.0 for never).

    All are read in memory, which is no mapping of a file: on a full disk a store to such a mapping ends the
    process. Whoever changes them has the files changed first, and gets an `OSError` when that fails.
    After a crash of the machine the files may tell of data that never reached the medium; what was brought
    there is recorded in a file of its own, which `recover` goes back to.
    """

    def __init__(self, folder: Path, chunks: int) -> None:
        """`chunks` is how many there are, at least one. Files that are not there begin with no block and all
        clean."""
        self.void = _size(folder / "masks") > 0 and not _size(folder / "states")
        """Whether who had the files open before said that they must not be believed; see `discredit`."""
        self.new = not any(_size(folder / name) for name in ("masks", "states", "flushed"))
        """Whether there were no files before."""
        # A file of states that is empty stays so until `lose_all`, whatever ends this process before.
        sizes = {"masks": 8 * chunks, "states": 0 if self.void else chunks, "flushed": 8 * chunks}
        self._fds = [reserved(folder / name, size) for name, size in sizes.items()]
        self._masks, self._states, self._flushed = self._fds
        self.blocks = Blocks(chunks)
        if not self.new:
            self.blocks.load(self._masks)
        self.states_map = _zeros(chunks) if self.new else _loaded(self._states, chunks)
        self._touched_map = _zeros(8 * chunks)
        self.touched: memoryview[float] = memoryview(self._touched_map).cast("d")
        self._visited: set[int] = set()
        self._changed: set[int] = set()
        self._failed = self._unsynced = False

    def distrust(self) -> None:
        """Nobody knows what of `blocks` was recorded: the next flush does it with all."""
        self._changed.update(range(len(self.blocks.pages)))

    def add(self, chunk: int, blocks: int) -> None:
        """These blocks of a chunk are in the local file now."""
        blocks |= self.blocks[chunk]
        write_all(self._masks, 8 * chunk, memoryview(blocks.to_bytes(8, sys.byteorder)))
        self.blocks[chunk] = blocks
        self._changed.add(chunk // PAGE_CHUNKS)

    def remove(self, chunk: int) -> None:
        """No block of a chunk counts any more."""
        write_all(self._masks, 8 * chunk, memoryview(bytes(8)))
        self.blocks[chunk] = 0
        self._changed.add(chunk // PAGE_CHUNKS)

    def mark(self, chunk: int, state: int) -> None:
        # For whoever opens the files later, what a commit is about to read is modified like any other.
        if state != DIRTY or self.states_map[chunk] not in (FROZEN, TAKEN):
            os.pwrite(self._states, bytes((state,)), chunk)
        self.states_map[chunk] = state

    def dirty(self, first: int, last: int) -> bool:
        """Whether all of these chunks are modified already, and no commit is interested in them."""
        return not self.states_map[first : last + 1].strip(b"\x01")

    def having(self, state: int, first: int = 0) -> Iterator[int]:
        """Chunks in this state now, by index."""
        wanted = bytes((state,))
        while (first := self.states_map.find(wanted, first)) >= 0:
            yield first
            first += 1

    def kept_clean(self) -> Iterator[int]:
        """Chunks that are whole here, and as in the base."""
        for number, page in self.blocks.filled():
            states = self.states_map[number * PAGE_CHUNKS : (number + 1) * PAGE_CHUNKS]
            if CLEAN in states:
                chunks = compress(count(number * PAGE_CHUNKS), page)
                yield from (it for it in chunks if self._is_kept_clean(it))

    def _is_kept_clean(self, chunk: int) -> bool:
        return self.blocks[chunk] == WHOLE and self.states_map[chunk] == CLEAN

    def count(self, state: int) -> int:
        """How many chunks are in this state now."""
        alike = bytes((state,)) * min(_SLICE, len(self.states_map))
        parts = (part for part in map(self.states_map.__getitem__, self._slices()) if state in part)
        return sum(len(part) if alike.startswith(part) else part.count(state) for part in parts)

    def flags(self, *states: int) -> bytes:
        """A byte for each chunk: 1 if it is in one of these states, else 0."""
        return self.states_map[:].translate(bytes(state in states for state in range(256)))

    def visit(self, chunk: int) -> None:
        """The guest may be the first to touch something near this chunk."""
        self._visited.add(chunk - chunk % _SEARCHED)

    def recent(self, most: int) -> list[int]:
        """Chunks that the guest has touched, the latest first. It stops looking when it has `most`."""
        found: list[int] = []
        for first in sorted(self._visited.copy()):
            if len(found) >= most:
                break
            found += compress(count(first), self.touched[first : first + _SEARCHED].tolist())
        return sorted(found, key=self.touched.__getitem__, reverse=True)

    def replace(self, table: dict[int, int]) -> None:
        """Change all chunks of some states to others, in memory; nobody may write meanwhile."""
        translation = bytes(table.get(state, state) for state in range(256))
        for part in self._slices():
            states = self.states_map[part]
            if any(state in states for state in table):
                self.states_map[part] = states.translate(translation)

    def set_modified(self, flags: bytes) -> None:
        """Have those chunks be clean whose byte is 0, in memory; nobody may write meanwhile."""
        for part in self._slices():
            kept = int.from_bytes(flags[part]) * 0xFF
            states = self.states_map[part]
            self.states_map[part] = (int.from_bytes(states) & kept).to_bytes(len(states))

    def suspect(self, ranges: Iterable[range]) -> None:
        """Count all that is here of these chunks as modified, in memory. A commit finds out what is not."""
        for chunks in ranges:
            self.states_map[chunks.start : chunks.stop] = self.blocks.flags(chunks.start, chunks.stop)

    def _slices(self) -> Iterator[slice]:
        return (slice(first, first + _SLICE) for first in range(0, len(self.states_map), _SLICE))

    def save(self) -> None:
        """Have the files say what is in memory; nothing may change meanwhile."""
        for fd in (self._masks, self._states):
            drop_cached(fd)
        self._save_blocks(range(len(self.blocks.pages)))
        self.save_states()

    def _save_blocks(self, pages: Iterable[int]) -> None:
        for page in pages:
            write_all(self._masks, page * PAGE_BYTES, memoryview(self.blocks.page_bytes(page)))

    def save_states(self, ranges: Iterable[range] | None = None) -> None:
        for part in self._slices() if ranges is None else ranges:
            write_all(self._states, part.start, memoryview(self.states_map[part.start : part.stop]))

    def unrecorded(self) -> Words:
        """What `record` is to be given once the data of all blocks there are now is on the medium."""
        # Each of these two steps is one to other threads; a page that comes back in between is copied below.
        pages = list(self._changed)
        self._changed.difference_update(pages)
        return [(page * PAGE_BYTES, self.blocks.page_bytes(page)) for page in pages]

    def record(self, words: Words) -> None:
        """Bring word of flushed blocks to the medium; after a failure the next flush writes it again."""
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
        """After a failure, the medium is believed once it returns what it was given."""
        drop_cached(self._flushed)
        if any(os.pread(self._flushed, len(word), offset) != word for offset, word in words):
            raise OSError(errno.EIO, "it returns something else than was written")
        self._failed = False

    def not_recorded(self, words: Words) -> None:
        self._changed.update(offset // PAGE_BYTES for offset, _ in words)

    def lose_all(self) -> None:
        """Begin from files that are `void`: all may have been modified, and nothing is known to be here."""
        self.blocks.clear()
        self.states_map[:] = bytes((LOST,)) * len(self.states_map)
        try:
            self.save()
        except OSError:
            self.discredit()
            raise

    def discredit(self) -> None:
        """The files cannot be changed: whoever opens them next must not believe what they say."""
        with suppress(OSError):  # of a file system that takes no more changes
            os.ftruncate(self._states, 0)
        nowhere = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
        os.dup2(nowhere, self._states, inheritable=False)
        os.close(nowhere)

    def recover(self, hot: list[range] | None) -> None:
        """Believe only the blocks that were flushed, and the states outside the `hot` chunks, if known."""
        changed = self.blocks.load(self._flushed)
        if hot is None or self.void or next(self.having(LOST), None) is not None:
            self.suspect([range(len(self.states_map))])
            self.save()
        else:
            self.suspect(hot)
            self._save_blocks(changed)
            self.save_states(hot)

    def sync(self) -> bool:
        """Bring the files to the medium; whether they can be believed later, if there was a flush before."""
        try:
            os.fdatasync(self._masks)
            os.fdatasync(self._states)
        except OSError:
            self._unsynced = True  # the kernel says so only once
        return not self._unsynced

    def close(self) -> None:
        self.touched.release()
        for mapped in (self.states_map, self._touched_map):
            mapped.close()
        for fd in self._fds:
            os.close(fd)


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _zeros(size_bytes: int) -> mmap.mmap:
    """Private, so that only what is written takes memory."""
    return mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE)


def _loaded(fd: int, size_bytes: int) -> mmap.mmap:
    memory = _zeros(size_bytes)
    at = 0
    while at < size_bytes and (came := os.preadv(fd, [memoryview(memory)[at:]], at)):
        at += came
    return memory
