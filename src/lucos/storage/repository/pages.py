"""Pages: the tree that says which chunk of a stream is where. It has the shape of the image store's.

A page is a chunk of 128 entries. An entry names a chunk of data (at level 0) or a page of the level below.
So a reader needs no index of the repository, and an unchanged part of a disk has the same page again.
"""

from __future__ import annotations

import struct
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import lru_cache
from itertools import islice
from math import inf
from threading import Lock
from typing import NamedTuple

from lucos.images.blobs.chunks import digest
from lucos.images.blobs.tree import FANOUT
from lucos.images.salvage import add_range
from lucos.images.stores.outages import TransferThreads
from lucos.storage.repository.manifests import Stream
from lucos.storage.repository.notes import Location, read_notes, replacements
from lucos.storage.repository.packs import NAME_BYTES, Packs, Slots, Wanted, add_slots, has_slot
from lucos.storage.repository.target import Damaged

_ENTRY = struct.Struct(f">32s{NAME_BYTES}sH")
ZEROS = bytes(_ENTRY.size)
"""The entry of a chunk or a subtree of zeros."""
SPLIT = (bytes(NAME_BYTES), 0)
"""The location of a chunk that is stored in pieces."""
PAGES_CACHED = 256
NOTES_CACHED_S = 60.0
BATCH_BYTES = 8 << 20
BATCHES = 4
"""The number of batches read ahead."""


class Entry(NamedTuple):
    """`hash` is BLAKE3 of the plain bytes, as in the image store."""

    hash: bytes
    pack: bytes
    slot: int

    @property
    def is_split(self) -> bool:
        return self.pack == SPLIT[0]

    def packed(self) -> bytes:
        return _ENTRY.pack(*self)


def entries_of(page: bytes) -> dict[int, Entry]:
    """A page's non-zero entries, by position."""
    return {at: Entry(*fields) for at, fields in enumerate(_ENTRY.iter_unpack(page)) if any(fields[0])}


def root_of(stream: Stream) -> Entry | None:
    return entries_of(stream.root).get(0)


def sound(data: bytes | Damaged) -> bytes:
    if isinstance(data, Damaged):
        raise data
    return data


def _raise(error: Damaged, _indexes: range) -> None:
    raise error


class Pages:
    """Reads streams, from any thread."""

    def __init__(self, packs: Packs) -> None:
        self.packs = packs
        self.page = lru_cache(maxsize=PAGES_CACHED)(self._page)
        self.failed: Slots = {}
        """The chunks that reads have found damaged."""
        self._replaced: dict[Location, Location] = {}
        self._replaced_s = -inf
        self._lock = Lock()

    def read(self, entries: Iterable[Entry], *, page: bool = False) -> list[bytes | Damaged]:
        """A damaged chunk is read from its replacement, if it has one."""
        id_of = self.packs.objects.keys.id_of
        wanted = [Wanted(id_of(each.hash, page=page), *each[1:]) for each in entries]
        found = self._read(wanted)
        others = {
            at: Wanted(each.id, *location)
            for at, each in enumerate(wanted)
            if isinstance(found[at], Damaged) and (location := self.replaced().get(each[1:]))
        }
        for at, data in zip(others, self._read([*others.values()]), strict=True):
            found[at] = data
        return found

    def read_chunks(self, stream: Stream, chunks: Sequence[tuple[int, Entry]]) -> list[bytes | Damaged]:
        """Read chunks of a stream, given by index and entry, and join those that are split."""
        parts = [self._parts(stream, *chunk) for chunk in chunks]
        wanted = [entry for each in parts if isinstance(each, list) for entry in each if entry]
        found = dict(zip(wanted, self.read(wanted), strict=True))
        zeros = bytes(stream.chunk_bytes // stream.split_in)

        def join(index: int, entry: Entry, own: list[Entry | None] | Damaged) -> bytes | Damaged:
            if isinstance(own, Damaged):
                return own
            try:
                data = b"".join([sound(found[each]) if each else zeros for each in own])
            except Damaged as error:
                return error
            if entry.is_split and digest(data) != entry.hash:
                return self.packs.objects.damaged(f"chunk {index} of a disk", "its pieces have another hash")
            return data

        return [join(*chunk, own) for chunk, own in zip(chunks, parts, strict=True)]

    def replaced(self, *, fresh: bool = False) -> dict[Location, Location]:
        """The replacements of damaged chunks."""
        with self._lock:
            if fresh or time.monotonic() > self._replaced_s + NOTES_CACHED_S:
                self._replaced = dict(replacements(read_notes(self.packs.objects)))
                self._replaced_s = time.monotonic()
            return self._replaced

    def find(self, stream: Stream, index: int, level: int = -1) -> Entry | None:
        """The entry of chunk `index`, or of the page with that index at a `level`. Raises `Damaged`."""
        entry = root_of(stream) if index < FANOUT ** (stream.level - level) else None
        for above in range(stream.level - level - 1, -1, -1):
            entry = entry and self.page(entry).get(index // FANOUT**above % FANOUT)
        return entry

    def chunks(
        self, stream: Stream, damaged: Callable[[Damaged, range], None] = _raise, seen: Slots | None = None
    ) -> Iterator[tuple[int, Entry]]:
        """The index and entry of each chunk that is not zeros, in order.

        `damaged` gets each unreadable page, with the indexes of the chunks below it.
        Pages in `seen` are skipped, and the others are added to it.
        """

        def below(entries: dict[int, Entry], level: int, first: int) -> Iterator[tuple[int, Entry]]:
            if level < 0:
                yield from ((first + at, entry) for at, entry in entries.items())
                return
            if seen is not None:
                entries = {at: entry for at, entry in entries.items() if not has_slot(seen, *entry[1:])}
                for entry in entries.values():
                    add_slots(seen, {entry.pack: 1 << entry.slot})
            for at, page in zip(entries, self.read(entries.values(), page=True), strict=True):
                if isinstance(page, Damaged):
                    span = FANOUT ** (level + 1)
                    damaged(page, range((first + at) * span, (first + at + 1) * span))
                else:
                    yield from below(entries_of(page), level - 1, (first + at) * FANOUT)

        return below(entries_of(stream.root), stream.level, 0)

    def fetch(
        self, chunks: Iterable[tuple[int, Entry]], stream: Stream
    ) -> Generator[tuple[int, Entry, bytes | Damaged]]:
        """These chunks with their data, in order. Reads ahead."""

        def read(batch: Sequence[tuple[int, Entry]]) -> list[tuple[int, Entry, bytes | Damaged]]:
            found = self.read_chunks(stream, batch)
            return [(*chunk, data) for chunk, data in zip(batch, found, strict=True)]

        source = iter(chunks)
        waiting: deque[Future[list[tuple[int, Entry, bytes | Damaged]]]] = deque()
        with TransferThreads(BATCHES, thread_name_prefix="backup-batches") as threads:
            while batch := [*islice(source, max(1, BATCH_BYTES // stream.chunk_bytes))]:
                if len(waiting) == BATCHES:
                    yield from waiting.popleft().result()
                waiting.append(threads.submit(read, batch))
            while waiting:
                yield from waiting.popleft().result()

    def content(self, stream: Stream) -> bytes:
        """Read a small stream into memory. Raises `Damaged`."""
        whole = bytearray(stream.size_bytes)
        for index, _, data in self.fetch(self.chunks(stream), stream):
            at = index * stream.chunk_bytes
            whole[at : at + len(sound(data))] = sound(data)
        return bytes(whole)

    def mark(
        self, stream: Stream, used: Slots, seen: Callable[[Entry, bool], None] | None = None
    ) -> list[Damaged]:
        """Add a stream's chunks to `used`, skipping pages already in it. Returns the damage to pages.

        `seen` gets each new entry, and whether it is a page.
        """
        damage = []

        def visit(entries: Iterable[Entry], level: int) -> None:
            new = []
            for entry in entries:
                if not (entry.is_split or has_slot(used, entry.pack, entry.slot)):
                    used[entry.pack] = used.get(entry.pack, 0) | 1 << entry.slot
                    new.append(entry)
                    if seen:
                        seen(entry, level >= 0)
            for page in self.read(new, page=True) if level >= 0 else ():
                if isinstance(page, Damaged):
                    damage.append(page)
                else:
                    visit(entries_of(page).values(), level - 1)

        visit(entries_of(stream.root).values(), stream.level)
        return damage

    def _parts(self, stream: Stream, index: int, entry: Entry) -> list[Entry | None] | Damaged:
        if not (entry.is_split and stream.pieces):
            return [entry]
        try:
            return [self.find(stream.pieces, index * stream.split_in + at) for at in range(stream.split_in)]
        except Damaged as error:
            return error

    def _read(self, wanted: Sequence[Wanted]) -> list[bytes | Damaged]:
        found = self.packs.read(wanted)
        for each, data in zip(wanted, found, strict=True):
            if isinstance(data, Damaged):
                with self._lock:
                    add_slots(self.failed, {each.pack: 1 << each.slot})
        return found

    def _page(self, entry: Entry) -> dict[int, Entry]:
        return entries_of(sound(self.read([entry], page=True)[0]))


class Sequential:
    """A stream as `export_disk` reads it: once, and in order."""

    def __init__(self, pages: Pages, stream: Stream, *, salvage: bool = False) -> None:
        self._salvage = salvage
        self._skipped: list[tuple[int, int]] = []
        self.size_bytes = stream.size_bytes
        self._chunk_bytes = stream.chunk_bytes
        self._chunks = pages.fetch(pages.chunks(stream, self._skip), stream)
        self._offset, self._data = 0, memoryview(b"")

    def extents(self) -> Iterator[tuple[int, int]]:
        for index, _, data in self._chunks:
            if isinstance(data, Damaged):
                self._skip(data, range(index, index + 1))
                continue
            self._offset, self._data = index * self._chunk_bytes, memoryview(data)
            yield self._offset, len(self._data)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        at = offset - self._offset
        buffer[:] = self._data[at : at + len(buffer)]

    def close(self) -> None:
        self._chunks.close()

    def unreadable(self) -> list[tuple[int, int]]:
        """(offset, size) in bytes of what a salvage has skipped, in order."""
        ranges: list[tuple[int, int]] = []
        for each in sorted(self._skipped):  # pages are read ahead of chunks
            add_range(ranges, *each)
        return ranges

    def _skip(self, error: Damaged, indexes: range) -> None:
        if not self._salvage:
            hint = "luc backup verify tries a repair; luc backup export --salvage writes what is readable"
            raise Damaged(error.message, hint=hint)
        offset = indexes.start * self._chunk_bytes
        add_range(self._skipped, offset, min(len(indexes) * self._chunk_bytes, self.size_bytes - offset))
