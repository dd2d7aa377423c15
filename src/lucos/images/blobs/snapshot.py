"""One version of a blob, to read."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Executor, wait
from functools import partial

from lucos.common.errors import InputError
from lucos.images.blobs.chunks import ChunkRef
from lucos.images.blobs.headers import Version
from lucos.images.blobs.pending import Pending, or_pending
from lucos.images.blobs.providers import Providers
from lucos.images.blobs.tree import Tree
from lucos.images.stores.outages import ride_out


class Snapshot:
    """An immutable version. Reads are checked against hashes and may come from any thread."""

    def __init__(
        self,
        version: Version,
        tree: Tree,
        providers: Providers,
        threads: Executor,
        pending: Pending | None = None,
    ) -> None:
        self.version = version
        self.blob = version.blob
        self.number = version.number
        self.size_bytes = version.size_bytes
        self.chunk_bytes = version.chunk_bytes
        self.codec = version.codec
        self.epoch = version.epoch
        self.tree = tree
        self._providers = providers
        self._threads = threads
        self._pending = pending

    def refs(self, first: int, count: int) -> list[ChunkRef | None]:
        """The chunks from index `first` on; None where all is zeros."""
        return self.tree.refs(first, count)

    def here(self, ref: ChunkRef) -> bool:
        """Whether this host has a copy of a chunk, so that no other need be asked."""
        return self._providers.here(ref)

    def read_chunk(self, index: int, into: memoryview) -> int:
        """Read chunk `index` into a buffer large enough for it. Returns its size."""
        (ref,) = self.refs(index, 1)
        size_bytes = min(self.chunk_bytes, self.size_bytes - index * self.chunk_bytes)
        self._fill(index, ref, into[:size_bytes])
        return size_bytes

    def read_ref(self, index: int, ref: ChunkRef, buffer: memoryview) -> int:
        """Read chunk `index` by its known ref, without padding. Returns its size."""
        stored = partial(self._providers.read_into, ref, buffer)
        if self._pending is None:
            return ride_out(stored)
        return ride_out(partial(or_pending, stored, partial(self._pending.read_into, index, ref, buffer)))

    def read(self, offset: int, size_bytes: int) -> bytes:
        """A range; shorter where the version ends."""
        buffer = bytearray(max(0, min(size_bytes, self.size_bytes - offset)))
        self.read_into(offset, memoryview(buffer))
        return bytes(buffer)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        """Fill `buffer` from `offset` on, with several chunks under way at once."""
        if offset < 0 or offset + len(buffer) > self.size_bytes:
            raise InputError(f"version {self.number} of blob {self.blob} has {self.size_bytes} bytes")
        if not buffer:
            return
        first = offset // self.chunk_bytes
        refs = self.refs(first, (offset + len(buffer) - 1) // self.chunk_bytes - first + 1)
        # An idle thread takes the next chunk, so that the range fills from its beginning.
        turns = iter(range(len(refs)))
        read, unread = partial(self._read_at, refs, offset, buffer), {*range(len(refs))}

        def read_each() -> None:
            for at in turns:
                read(at)
                unread.remove(at)

        others = [self._threads.submit(read_each) for _ in range(min(self._providers.readers, len(refs)) - 1)]
        try:
            read_each()
        finally:
            wait(others)  # after a failure too, nobody writes into the buffer any more
        for at in sorted(unread):  # other threads failed at these, and do not wait for the store
            read(at)

    def extents(self) -> Iterator[tuple[int, int]]:
        """(offset, size) in bytes of what is not zeros, in order, neighbours joined."""
        return byte_ranges(self.tree.runs(), self.chunk_bytes, self.size_bytes)

    def _read_at(self, refs: list[ChunkRef | None], offset: int, buffer: memoryview, at: int) -> None:
        """Read the chunk `refs[at]` into its part of `buffer`. `refs[0]` contains `offset`."""
        size = self.chunk_bytes
        begin = at * size - offset % size
        end = min(begin + size, len(buffer))
        if begin >= 0 and (end - begin == size or offset + end == self.size_bytes):
            self._fill(offset // size + at, refs[at], buffer[begin:end])
        else:
            whole = memoryview(bytearray(size))
            self._fill(offset // size + at, refs[at], whole)
            buffer[max(begin, 0) : end] = whole[max(-begin, 0) : end - begin]

    def _fill(self, index: int, ref: ChunkRef | None, buffer: memoryview) -> None:
        came = self.read_ref(index, ref, buffer) if ref else 0
        # A chunk that was the last one, of a blob that has grown since, is short.
        if came < len(buffer):
            buffer[came:] = bytes(len(buffer) - came)


def byte_ranges(
    runs: Iterator[tuple[int, int]], chunk_bytes: int, size_bytes: int
) -> Iterator[tuple[int, int]]:
    """Runs of chunks (index, count) as (offset, size) in bytes, neighbours joined, cut at the end."""
    begin = end = 0
    for index, count in runs:
        if index * chunk_bytes != end:
            if begin < end:
                yield begin, end - begin
            begin = index * chunk_bytes
        end = (index + count) * chunk_bytes
    end = min(end, size_bytes)
    if begin < end:
        yield begin, end - begin
