"""A disk in the previous backup, from which a new backup takes unchanged entries.

An entry is taken only if the target has its chunk, and that is neither damaged nor about to be pruned. So the
previous backup may be removed at any time.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from lucos.images.blobs.chunks import digest
from lucos.images.blobs.tree import FANOUT
from lucos.model.ready import ready
from lucos.storage.repository.index import Index
from lucos.storage.repository.manifests import Disk
from lucos.storage.repository.packs import SLOTS, Slots, add_slots
from lucos.storage.repository.pages import Entry, Pages, entries_of
from lucos.storage.repository.target import Damaged


@ready
class Summary(msgspec.Struct, array_like=True):
    """What a host caches of a page, so that it need not download the pages of unchanged data."""

    fingerprint: bytes
    count: int
    last: int
    slots: dict[bytes, bytes]


class Chunk(NamedTuple):
    """`pieces` are by position in the chunk."""

    entry: Entry
    pieces: dict[int, Entry]


def fingerprint(hashes: Mapping[int, bytes | None]) -> bytes:
    return digest(msgspec.msgpack.encode(hashes))


class Parent:
    """Reads one branch of 128 leaves at a time, as a request for each page would be slow on a WAN."""

    def __init__(self, pages: Pages, disk: Disk, index: Index, avoided: Slots) -> None:
        self.disk = disk
        self._pages, self._index, self._avoided = pages, index, avoided
        self._leaves: dict[int, list[Entry | None]] = {}
        self._data: dict[Entry, bytes] = {}
        self._summaries: dict[Entry, Summary] = {}

    def load(self, leaves: range) -> None:
        self._leaves, self._data = {}, {}
        disk, find = self.disk, self._pages.find
        with suppress(Damaged):
            for leaf in leaves:
                below = range(leaf * disk.split_in, (leaf + 1) * disk.split_in)
                pieces = [find(disk.pieces, each, 0) for each in below] if disk.pieces else []
                self._leaves[leaf] = [find(disk, leaf, 0), *pieces]
        pages = self._pages_of(leaves)
        cached = {page: data for page in pages if (data := self._index.summary(*page[1:]))}
        self._read(page for page in pages if page not in cached)
        new = {page: msgspec.msgpack.encode(_summary(entries_of(data))) for page, data in self._data.items()}
        self._index.add_summaries({page[1:]: data for page, data in new.items()})
        self._summaries = {
            page: msgspec.msgpack.decode(data, type=Summary) for page, data in (cached | new).items()
        }

    def pages(self, leaf: int) -> list[tuple[Entry, Summary] | None]:
        """The page of a leaf, then those of its pieces. Empty unless all below them is usable."""
        pages = self._leaves.get(leaf, [])
        for page in filter(None, pages):
            if page not in self._summaries or not self._is_usable(page.pack, 1 << page.slot):
                return []
            for pack, bits in self._summaries[page].slots.items():
                if not self._is_usable(pack, int.from_bytes(bits)):
                    return []
        return [page and (page, self._summaries[page]) for page in pages]

    def prefetch(self, leaves: Container[int]) -> None:
        self._read(page for page in self._pages_of(leaves) if page not in self._data)

    def chunks(self, leaf: int) -> dict[int, Chunk]:
        """The usable chunks of a prefetched leaf, by position."""
        pages = self._leaves.get(leaf, [None])
        if any(page and page not in self._data for page in pages):
            return {}
        own, *below = (entries_of(self._data[page]) if page else {} for page in pages)
        found = {at: Chunk(entry, {}) for at, entry in own.items()}
        for number, entries in enumerate(below):
            for at, entry in entries.items():
                chunk, piece = divmod(number * FANOUT + at, self.disk.split_in)
                found[chunk].pieces[piece] = entry
        return {
            at: chunk
            for at, chunk in found.items()
            if all(self._is_usable(it.pack, 1 << it.slot) for it in chunk.pieces.values() or [chunk.entry])
        }

    def _is_usable(self, pack: bytes, slots: int) -> bool:
        return not slots & (~self._index.slots(pack) | self._avoided.get(pack, 0))

    def _pages_of(self, leaves: Container[int]) -> list[Entry]:
        return [page for leaf, pages in self._leaves.items() if leaf in leaves for page in pages if page]

    def _read(self, pages: Iterable[Entry]) -> None:
        wanted = [*pages]
        found = zip(wanted, self._pages.read(wanted, page=True), strict=True)
        self._data |= {page: data for page, data in found if isinstance(data, bytes)}
        add_slots(self._avoided, self._pages.failed)


def _summary(entries: Mapping[int, Entry]) -> Summary:
    slots: Slots = {}
    for entry in entries.values():
        if not entry.is_split:
            slots[entry.pack] = slots.get(entry.pack, 0) | 1 << entry.slot
    return Summary(
        fingerprint({at: entry.hash for at, entry in entries.items()}),
        len(entries),
        max(entries),
        {pack: bits.to_bytes(SLOTS // 8).lstrip(b"\0") for pack, bits in slots.items()},
    )
