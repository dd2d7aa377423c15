"""Counts the stores that have each chunk and tree node of a version.

Versions share subtrees, so the result is cached by tree node: a new version costs only what it has changed.
The result names the stores, so the loss of one shows without another count. A store is named by its
`GENERATION`, which changes when it has lost chunks.
"""

from __future__ import annotations

import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.chunks import ChunkRef
from lucos.images.blobs.headers import Version, version_key
from lucos.images.blobs.tree import NOTHING, children, height, place
from lucos.images.stores.base import GENERATION, ChunkStore, NoObject, StoreFailed
from lucos.model.ready import ready
from lucos.model.vm.redundancy import SAFE_COPIES

THREADS = 8
RECOUNT_S = 86_400.0

Placements = frozenset[frozenset[bytes]]
"""For each chunk, the generations of the stores that have it. Few of these sets differ."""
_NOWHERE: Placements = frozenset([frozenset()])


class _Count(NamedTuple):
    placements: Placements
    number: int  # of the pass that made it


@ready
class _Saved(msgspec.Struct):
    recounted_s: float
    pointers: list[tuple[Placements, list[bytes]]]


class _Paused(Exception):
    pass


def generation_of(store: ChunkStore) -> bytes:
    """A store's generation id, created if missing. Raises `StoreFailed`."""
    with suppress(NoObject):
        return store.get(GENERATION)
    store.create(GENERATION, uuid.uuid4().bytes)
    try:
        return store.get(GENERATION)
    except NoObject:
        raise StoreFailed(f"store {store.name} has just lost chunks") from None


class CopyCount:
    """Counts copies in the reachable `stores` (by generation, nearest first). `placements` is thread-safe."""

    def __init__(self, blobs: Blobs) -> None:
        self.stores: dict[bytes, ChunkStore] = {}
        self._blobs = blobs
        self._counts: dict[bytes, _Count] = {}
        self._interned: dict[Placements, _Count] = {}
        self._pass = self._full_pass = 0
        self._recounted_s = time.time()

    def placements(self, version: Version) -> Placements | None:
        """The sets of stores that hold a version's chunks; None if the version was not counted."""
        if version.root == NOTHING:
            return frozenset()
        count = self._counts.get(version.root)
        return count.placements if count else None

    def next_pass(self) -> None:
        """Make `count` ask again for subtrees with too few copies, and each `RECOUNT_S` for all."""
        self._pass, self._interned = self._pass + 1, {}
        if abs(time.time() - self._recounted_s) > RECOUNT_S:
            self._counts = {node: it for node, it in self._counts.items() if it.number >= self._full_pass}
            self._full_pass, self._recounted_s = self._pass, time.time()

    def count(self, versions: list[Version], until_s: float) -> bool:
        """Returns False if it has paused after `until_s`. The next call continues."""
        with suppress(_Paused), ThreadPoolExecutor(THREADS, "count") as threads:

            def visit(pointer: bytes, level: int) -> None:
                if self._is_due(pointer):
                    entries, placements = self._read(pointer, level)
                    if level == 1:
                        list(threads.map(self._count_leaf, filter(self._is_due, entries)))
                    for child in entries if level > 1 else ():
                        visit(child, level - 1)
                    self._note(pointer, placements.union(*(self._counts[it].placements for it in entries)))
                    if time.monotonic() > until_s:
                        raise _Paused

            for version in versions:
                visit(version.root, height(version.chunks))
            return True
        return False

    def save(self, file: Path) -> None:
        """A count of terabytes takes minutes, so the next process starts with this one."""
        pointers: dict[Placements, list[bytes]] = {}
        for pointer, count in self._counts.items():
            if count.number >= self._full_pass:
                pointers.setdefault(count.placements, []).append(pointer)
        if pointers:
            with suppress(OSError):
                write_durably(file, msgspec.msgpack.encode(_Saved(self._recounted_s, [*pointers.items()])))

    def load(self, file: Path) -> None:
        with suppress(OSError, msgspec.MsgspecError):
            data = file.read_bytes()
            file.unlink()  # later counts outdate it
            saved = msgspec.msgpack.decode(data, type=_Saved)
            self._recounted_s = saved.recounted_s
            for placements, pointers in saved.pointers:
                self._counts |= dict.fromkeys(pointers, _Count(placements, self._pass))

    def _is_due(self, pointer: bytes) -> bool:
        count = self._counts.get(pointer)
        if count is None or count.number < self._full_pass:
            return pointer != NOTHING
        copies = (len(holders.intersection(self.stores)) for holders in count.placements)
        return count.number < self._pass and min(copies, default=SAFE_COPIES) < SAFE_COPIES

    def _count_leaf(self, pointer: bytes) -> None:
        self._note(pointer, self._read(pointer, 0)[1])

    def _note(self, pointer: bytes, placements: Placements) -> None:
        self._counts[pointer] = self._interned.setdefault(placements, _Count(placements, self._pass))

    def _read(self, pointer: bytes, level: int) -> tuple[list[bytes], Placements]:
        """The nodes below a node, and where the node itself and the chunks that it names are."""
        shelf, home = self._blobs.versions.shelf, place(pointer)
        try:
            keys = {shelf.chunk(home.blob, home.number) or version_key(home.blob, home.number)}
            entries = [*filter(any, children(shelf.node, pointer, level))]
        except StoreFailed:
            return [], _NOWHERE
        if level:
            return entries, self._locate(keys)
        return [], self._locate(keys | {ChunkRef.unpack(entry).key for entry in entries})

    def _locate(self, keys: set[str]) -> Placements:
        enough = max(self._blobs.providers.settings.replicas, SAFE_COPIES)
        holders: dict[str, list[bytes]] = {key: [] for key in keys}
        for generation, store in self.stores.items():
            asked = [key for key, found in holders.items() if len(found) < enough]
            try:
                for key in store.has(asked) if asked else ():
                    holders[key].append(generation)
            except StoreFailed:  # else each leaf would wait for it
                self.stores = {name: it for name, it in self.stores.items() if it is not store}
        return frozenset(map(frozenset, holders.values()))
