"""The open layers of a mirror. Writes go to the top one; a block is read from the highest that has it."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import groupby
from pathlib import Path
from threading import RLock

import msgspec

from lucos.common.atomic_files import sync_folder
from lucos.common.errors import OperationFailed, Refused
from lucos.common.file_locks import try_lock
from lucos.disks.mirrors.local.blocks import BLOCKS, PAGE_CHUNKS, PAGE_SHIFT, WHOLE, Blocks, block_runs
from lucos.disks.mirrors.local.chain import (
    CHAIN,
    CHECKSUMS,
    DISK,
    FLUSHED,
    MASKS,
    MODIFIED,
    Chain,
    Entry,
    layer_file,
    numbered_files,
    read_chain,
    write_chain,
)
from lucos.disks.mirrors.local.damage import Damage
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.pools.layout import shared_pool_of
from lucos.images.disk import Extent
from lucos.images.plain_file import file_extents, reserved


class Layers:
    """Locks the mirror in `folder`. `present` masks the blocks that can be read, in whichever layer.

    Readers take no lock: they read again if `moves` has changed meanwhile. Changes of the chain need `lock`,
    and those of the top layer also `Unflushed.quiesced`.
    """

    def __init__(self, folder: Path, size_bytes: int, chunk_bytes: int) -> None:
        self.folder = folder
        self._size_bytes, self._chunks = size_bytes, -(-size_bytes // chunk_bytes)
        self._chunk_bytes, self._block_bytes = chunk_bytes, chunk_bytes // BLOCKS
        self.lock = RLock()
        self.moves = 0
        self.on_moved: Callable[[], None] = lambda: None
        with ExitStack() as files:
            self._locked = open_lock(folder)
            files.callback(os.close, self._locked)
            lock_mirror(self._locked, folder)
            chain, stack = read_chain(folder), []
            for entry in chain.entries:
                for path in (layer_file(folder, kind, entry.number) for kind in (DISK, MASKS, FLUSHED)):
                    if chain.last_number and not path.exists():
                        raise OperationFailed(f"{path} is missing")
                top = entry is chain.entries[-1]
                stack.append(Layer(folder, entry.number, size_bytes, self._chunks, top=top))
                files.callback(stack[-1].close)
            self.fd = os.dup(stack[-1].fd)
            """Always the top layer's file."""
            files.pop_all()
        self._set(chain, stack)
        # The last process may have ended within `save`.
        self._doubts, self._synced = int(chain.last_number > 0), 0
        self.present = self.top.blocks if self.is_flat else self.union(stack)

    # --- Reading ----------------------------------------------------------------------------------------

    def read_into(self, buffer: memoryview, offset: int) -> int:
        """Read present blocks. Runs for every guest read, so a range within one layer is inlined."""
        while True:
            moves, fd = self.moves, self._bottom_fd
            if upper := self._upper:
                chunk, first = divmod(offset // self._block_bytes, BLOCKS)
                last = (offset + len(buffer) - 1) // self._block_bytes - chunk * BLOCKS
                if first <= last < BLOCKS:
                    wanted, page, at = (2 << last) - (1 << first), chunk >> PAGE_SHIFT, chunk % PAGE_CHUNKS
                    for pages, layer_fd in upper:
                        if found := pages[page][at] & wanted:
                            fd = layer_fd if found == wanted else -1
                            break
                else:
                    fd = -1
            try:
                size = (
                    os.preadv(fd, (buffer,), offset) if fd >= 0 else self.gather(self.stack, buffer, offset)
                )
            except OSError:
                if moves == self.moves:
                    raise
            else:
                if moves == self.moves:
                    return size

    def gather(self, stack: Sequence[Layer], buffer: memoryview, offset: int) -> int:
        """Read the blocks that `stack` has, and leave the rest of `buffer`. The caller checks `moves`."""
        end, block_bytes = min(offset + len(buffer), self._size_bytes), self._block_bytes
        for chunk in range(offset // self._chunk_bytes, -(-end // self._chunk_bytes)):
            start = chunk * self._chunk_bytes
            first = max(offset - start, 0) // block_bytes
            wanted = (1 << min(-(-(end - start) // block_bytes), BLOCKS)) - (1 << first)
            for fd, mask in self.locate(chunk, stack):
                for begin, until in block_runs(mask & wanted):
                    at, to = max(start + begin * block_bytes, offset), min(start + until * block_bytes, end)
                    if os.preadv(fd, (buffer[at - offset : to - offset],), at) != to - at:
                        raise OSError(errno.EIO, "a layer is shorter than its disk")
        return max(end - offset, 0)

    def locate(self, chunk: int, stack: Sequence[Layer] = ()) -> list[tuple[int, int]]:
        """The files that a chunk is read from, top first, each with the mask of its blocks."""
        found, left, page, at = [], WHOLE, chunk >> PAGE_SHIFT, chunk % PAGE_CHUNKS
        for layer in reversed(stack or self.stack):
            if mask := layer.blocks.pages[page][at] & left:
                found.append((layer.fd, mask))
                left ^= mask
        return found

    def extents(self, begin: int, end: int) -> list[Extent]:
        """The data and holes of present blocks. In doubt, as in a chunk of several layers, all is data."""
        moves = self.moves
        with suppress(OSError):
            found = [*self._extents(begin, end)]
            if moves == self.moves:
                return found
        return [Extent(end - begin, hole=False)]

    def _extents(self, begin: int, end: int) -> Iterator[Extent]:
        def only_file(chunk: int) -> int | None:
            return found[0][0] if len(found := self.locate(chunk)) == 1 else None

        if self.is_flat:
            yield from file_extents(self._bottom_fd, begin, end - begin)
            return
        for fd, run in groupby(range(begin // self._chunk_bytes, -(-end // self._chunk_bytes)), only_file):
            size = min((max(run) + 1) * self._chunk_bytes, end) - begin
            yield from (Extent(size, hole=False),) if fd is None else file_extents(fd, begin, size)
            begin += size

    def union(self, stack: Sequence[Layer]) -> Blocks:
        blocks = Blocks(self._chunks)
        for layer in reversed(stack):  # top first, as a merge moves blocks down
            blocks.update(layer.blocks)
        return blocks

    # --- Changing ---------------------------------------------------------------------------------------

    def is_shared(self, layer: Layer) -> bool:
        """Whether another disk reads the layer's file, which must then stay as it is."""
        return self.chain.linked and layer is not self.top and os.fstat(layer.fd).st_nlink > 1

    def moved(self) -> None:
        """Call when the masks no longer lead to some data, before its file is punched or closed."""
        self.moves += 1
        self.on_moved()

    def revert(self) -> None:
        """After a host crash, keep only the flushed blocks."""
        self.top.revert()
        if not self.is_flat:
            self.present.pages[:] = self.union(self.stack).pages

    def create(self) -> Layer:
        """An empty layer, to `push` or to close."""
        self.sweep()
        layer = Layer(self.folder, self.chain.last_number + 1, self._size_bytes, self._chunks)
        try:
            sync_folder(self.folder)
        except OSError:
            layer.close()
            raise
        return layer

    def push(self, layer: Layer, ended: Entry, damage: Damage | None = None) -> None:
        """Make `layer` the top. `ended` is the new entry of the former top."""
        entries = *self.chain.entries[:-1], ended, Entry(layer.number)
        chain = msgspec.structs.replace(self.chain, entries=entries, last_number=layer.number)
        self._write(chain := chain.with_damage(damage or {}))
        if self.is_flat:
            self.top.blocks = self.present.copy()
        os.dup2(layer.fd, self.fd, inheritable=False)
        self._set(chain, [*self.stack, layer])
        self.moved()

    def pop(self, layer: Layer) -> None:
        """Remove and close a layer whose blocks the next lower one has durably. That one gets its seal."""
        at, entries = self.stack.index(layer), [*self.chain.entries]
        lower = self.stack[at - 1]
        entries[at - 1 : at + 1] = [msgspec.structs.replace(entries[at], number=lower.number)]
        self._write(chain := msgspec.structs.replace(self.chain, entries=tuple(entries)))
        if layer is self.top:
            os.dup2(lower.fd, self.fd, inheritable=False)
        if len(entries) == 1:
            lower.blocks = self.present
        self._set(chain, [each for each in self.stack if each is not layer])
        self.moved()
        layer.close()

    def save(self, chain: Chain) -> None:
        """Durably record other seals or bookmarks for the same layers."""
        self._write(chain)
        self._set(chain, self.stack)
        self.sync()

    def mark(self, damage: Damage) -> None:
        """Durably replace the marks of these seals."""
        with self.lock:
            if (chain := self.chain.with_damage(damage)) != self.chain:
                self.save(chain)

    def sync(self) -> None:
        """Raise `OSError` unless the chain is durable."""
        if (doubts := self._doubts) > self._synced:
            sync_folder(self.folder)
            self._synced = doubts

    def sweep(self) -> None:
        """Delete the files that the chain does not list."""
        with self.lock:
            self.sync()
            if not (self.folder / CHAIN).exists():
                return
            for path in self.folder.glob(f"{MODIFIED}.*.tmp"):
                path.unlink()
            for kind in (DISK, MASKS, FLUSHED, MODIFIED, CHECKSUMS):
                of_seal = kind in (MODIFIED, CHECKSUMS)
                listed = {entry.bitmap if of_seal else entry.number for entry in self.chain.entries}
                listed.update(self.chain.incoming_bitmaps.values())
                for number, path in numbered_files(self.folder, kind).items():
                    if number not in listed:
                        path.unlink()

    def close(self) -> None:
        for layer in self.stack:
            layer.close()
        os.close(self.fd)
        os.close(self._locked)

    def _write(self, chain: Chain) -> None:
        """Raises `OSError` only if the file is unchanged, so memory always agrees with it."""
        try:
            write_chain(self.folder, chain)
        except OSError:
            if not (self.folder / CHAIN).exists() or read_chain(self.folder) != chain:
                raise
            self._doubts += 1

    def _set(self, chain: Chain, stack: Sequence[Layer]) -> None:
        self.chain, self.stack = self.view = chain, tuple(stack)
        self.top, self.is_flat, self._bottom_fd = stack[-1], len(stack) == 1, stack[0].fd
        self._upper = [(layer.blocks.pages, layer.fd) for layer in stack[:0:-1]]


def open_lock(folder: Path) -> int:
    """NFS locks a folder on this host alone. A file's lock can expire in an outage, which fails all I/O."""
    return os.open(folder, os.O_RDONLY) if shared_pool_of(folder) else reserved(folder / DISK, 0)


class MirrorLocked(Refused):
    """Another process has the mirror open."""


def lock_mirror(fd: int, folder: Path) -> None:
    if not try_lock(fd):
        raise MirrorLocked(f"the mirror in {folder} is open in another process")
