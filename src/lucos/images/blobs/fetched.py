"""The chunks of disks' base versions that a host has fetched ahead, so that guests need no other host.

This is a cache: all disks share it, and each read is verified. It may have the last copy of a chunk: see
`maintenance.last_copies`. A disk's `LeafMap` replaces the inner nodes and the registry.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TypeVar

import msgspec

from lucos.images.blobs.chunks import ENTRY_BYTES, ChunkRef, digest
from lucos.images.blobs.providers import WrongData, read_checked
from lucos.images.blobs.snapshot import Snapshot
from lucos.images.blobs.tree import FANOUT, LEAF_BYTES, NOTHING, POINTER_BYTES, Tree, children
from lucos.images.drive import evictable_bytes
from lucos.images.stores import FileStore, NoObject, StoreFailed
from lucos.images.stores.base import Data, keys_in
from lucos.images.stores.media_errors import media_error
from lucos.images.stores.packfile import whole_records
from lucos.images.stores.packs import PACKS, begin_packs
from lucos.model.ready import ready

_MAPS, _COMMITS = "maps/", "commits/"
_COMMITS_MAX = 8
_HASH_BYTES = 32
_LEAVES_CACHED = 256

T = TypeVar("T")


@ready
class LeafMap(msgspec.Struct, array_like=True):
    """The leaves of the tree `root` that are not all zeros, by number.

    Each entry is the leaf's pointer, followed by the leaf's hash once that is known. Disks do not share maps,
    because a registry from a backup gives out pointers again.
    """

    root: bytes
    leaves: dict[int, bytes]

    @classmethod
    def of(cls, tree: Tree, earlier: LeafMap | None) -> LeafMap:
        """Read the inner nodes of a tree. Raises `LucError`."""
        nodes = {} if tree.root == NOTHING else {0: tree.root}
        for level in range(tree.level, 0, -1):
            nodes = {
                number * FANOUT + at: child
                for number, pointer in nodes.items()
                for at, child in enumerate(children(tree.load, pointer, level))
                if child != NOTHING
            }
        known = earlier.leaves.items() if earlier else ()
        return cls(
            tree.root, nodes | {n: entry for n, entry in known if entry[:POINTER_BYTES] == nodes.get(n)}
        )


@ready
class Changes(msgspec.Struct, array_like=True):
    """The chunks in which a commit differs from the tree `before`: a bitmap for each leaf number."""

    before: bytes
    bitmaps: dict[int, bytearray] = {}

    def noting(self, chunks: Iterable[tuple[int, Data]]) -> Iterator[tuple[int, Data]]:
        for index, data in chunks:
            number, at = divmod(index, FANOUT)
            self.bitmaps.setdefault(number, bytearray(FANOUT // 8))[at // 8] |= 1 << at % 8
            yield index, data

    def touch(self, number: int, chunks: range) -> bool:
        bitmap = self.bitmaps.get(number)
        return bitmap is not None and any(bitmap[at // 8] >> at % 8 & 1 for at in chunks)


def plain(hash_: bytes) -> ChunkRef:
    """The cache keeps chunks uncompressed."""
    return ChunkRef(hash_, 0)


def ref_in(leaf: bytes, at: int) -> ChunkRef | None:
    entry = leaf[at * ENTRY_BYTES : (at + 1) * ENTRY_BYTES]
    return ChunkRef.unpack(entry) if any(entry) else None


class Fetched:
    """The cache in `folder`. Chunks that this host's `own` part of the image store has are not copied.

    `maps` are by mirror id. `losses` grows whenever a chunk is evicted or found damaged.
    """

    def __init__(self, folder: Path, own: FileStore | None = None) -> None:
        self.store = FileStore(folder, reserve=True)
        with suppress(OSError):
            begin_packs(folder)
        self._own = own
        self.losses = 0
        self.maps = self._load(_MAPS, LeafMap)
        self._commits = self._load(_COMMITS, dict[bytes, Changes])  # by mirror id and new root
        self.cached_leaf = lru_cache(_LEAVES_CACHED)(self.leaf)

    def _load(self, prefix: str, kind: type[T]) -> dict[str, T]:
        found = {}
        for key in keys_in(self.store, prefix):
            with suppress(NoObject, StoreFailed, msgspec.MsgspecError):
                data = self.store.get(key)
                if digest(data[_HASH_BYTES:]) == data[:_HASH_BYTES]:  # damage must not read as zeros
                    found[key.removeprefix(prefix)] = msgspec.msgpack.decode(data[_HASH_BYTES:], type=kind)
        return found

    def _write(self, key: str, value: object) -> None:
        data = msgspec.msgpack.encode(value)
        self.store.put([(key, digest(data) + data)])

    def save(self, mirror: str) -> None:
        self._write(_MAPS + mirror, self.maps[mirror])

    def forget(self, mirror: str) -> None:
        self.store.delete([_COMMITS + mirror, _MAPS + mirror])
        self.maps.pop(mirror, None)
        self._commits.pop(mirror, None)

    def note_commit(self, mirror: str, root: bytes, changes: Changes) -> None:
        """Keep a mirror's map valid for the unchanged chunks of the tree `root`. Asks no other host."""
        if (found := self.maps.get(mirror)) and root != changes.before:
            earlier = self._since(mirror, found, changes.before) or {}
            self._commits[mirror] = {root: changes, **(earlier if len(earlier) < _COMMITS_MAX else {})}
            with suppress(StoreFailed):  # a full drive must not fail the commit
                self._write(_COMMITS + mirror, self._commits[mirror])

    def _since(self, mirror: str, leaves: LeafMap, root: bytes) -> dict[bytes, Changes] | None:
        """The commits that lead from a map to the tree `root`. None if they are unknown."""
        commits, chain = self._commits.get(mirror, {}), dict[bytes, Changes]()
        while root != leaves.root:
            if root in chain or root not in commits:
                return None
            chain[root] = commits[root]
            root = commits[root].before
        return chain

    def over(self, mirror: str, base: Snapshot) -> Snapshot:
        """The base version of a mirror, read from this host where possible."""
        if found := self.maps.get(mirror):
            return _LocalSnapshot(base, self, found, self._since(mirror, found, base.version.root))
        return base

    def leaf_of(self, mirror: str, base: Snapshot, number: int, chunks: range) -> tuple[bytes, bool]:
        """See `LeafSnapshot.leaf`. Also returns whether the leaf is right for all its chunks."""
        if isinstance(local := self.over(mirror, base), _LocalSnapshot):
            return local.leaf(number, chunks), not local.is_changed(number, range(FANOUT))
        pointer = base.tree.leaf_pointer(number * FANOUT)
        return b"" if pointer == NOTHING else base.tree.load(pointer, LEAF_BYTES), True

    def put_leaf(self, ref: ChunkRef, leaf: bytes) -> None:
        """Prefers a file of its own: the image store cannot confirm a leaf, so a leaf would pin its pack."""
        if not self.store.create(ref.key, leaf):
            self.store.put([(ref.key, leaf)])

    def leaf(self, entry: bytes) -> bytes:
        """The leaf of an entry in a `LeafMap`. Raises `NoObject`."""
        if not (hash_ := entry[POINTER_BYTES:]):
            raise NoObject(entry.hex())
        buffer = bytearray(LEAF_BYTES)
        self.read(plain(hash_), memoryview(buffer))
        return bytes(buffer)

    def reachable(self, mirror: str) -> Iterator[list[ChunkRef]]:
        """All objects that a mirror's map leads to, leaf by leaf."""
        for entry in self.maps[mirror].leaves.values() if mirror in self.maps else ():
            with suppress(NoObject):
                leaf = self.leaf(entry)
                refs = (plain(ref.hash) for at in range(FANOUT) if (ref := ref_in(leaf, at)))
                yield [plain(digest(leaf)), *refs]

    def lacking(self, refs: Iterable[ChunkRef]) -> set[ChunkRef]:
        """The chunks that are not on this host. Raises `StoreFailed`."""
        keys = {ref: plain(ref.hash).key for ref in refs}
        cached = self.store.has(keys.values())
        others = [ref for ref, key in keys.items() if key not in cached]
        stored = self._own.has([ref.key for ref in others]) if self._own and others else ()
        return {ref for ref in others if ref.key not in stored}

    def read(self, ref: ChunkRef, buffer: memoryview) -> int:
        """Raises `NoObject` unless this host has an intact copy."""
        try:
            return read_checked(self.store, plain(ref.hash), buffer)
        except NoObject:
            pass
        except StoreFailed as error:  # it may be transient, so the data stays
            if media_error(error):
                self.store.mark_damaged(plain(ref.hash).key)
                self.losses += 1
        except WrongData:
            with suppress(StoreFailed):
                self.evict([plain(ref.hash).key])
        if self._own:
            with suppress(WrongData, StoreFailed):
                return read_checked(self._own, ref, buffer)
        raise NoObject(ref.key)

    def packs(self) -> list[Path]:
        return [*Path(self.store.root, PACKS).glob("*.pack")]

    def keys_in_pack(self, pack: Path) -> set[str]:
        with suppress(FileNotFoundError), pack.open("rb", buffering=0) as file:
            records = whole_records(file.fileno(), int(pack.stem, 16), 0, verify=False)
            return {plain(name).key for name, _ in records}
        return set()

    def reclaimable_bytes(self, folder: Path) -> int:
        return evictable_bytes(Path(self.store.root), folder)

    def evict(self, keys: Iterable[str]) -> None:
        try:
            self.store.delete(keys)
        finally:
            self.losses += 1

    def close(self) -> None:
        self.store.close()


class LeafSnapshot(Snapshot, ABC):
    """The same version as `base`, with another source for the leaves of its tree."""

    def __init__(self, base: Snapshot) -> None:
        super().__init__(base.version, base.tree, base._providers, base._threads, base._pending)

    @abstractmethod
    def leaf(self, number: int, chunks: range) -> bytes:
        """A leaf whose entries for `chunks` are those of this version; empty for zeros."""

    def refs(self, first: int, count: int) -> list[ChunkRef | None]:
        found: list[ChunkRef | None] = []
        while len(found) < count:
            number, at = divmod(first + len(found), FANOUT)
            chunks = range(at, min(FANOUT, at + count - len(found)))
            leaf = self.leaf(number, chunks)
            found += (ref_in(leaf, index) for index in chunks) if leaf else [None] * len(chunks)
        return found


class _LocalSnapshot(LeafSnapshot):
    def __init__(
        self, base: Snapshot, fetched: Fetched, leaves: LeafMap, commits: dict[bytes, Changes] | None
    ) -> None:
        super().__init__(base)
        self._fetched = fetched
        self._leaves = leaves.leaves
        self._commits = commits

    def _entry(self, number: int, chunks: range) -> bytes:
        entry = self._leaves.get(number, NOTHING)
        if self._commits is not None and not self.is_changed(number, chunks):
            return entry
        pointer = self.tree.leaf_pointer(number * FANOUT)
        return entry if entry.startswith(pointer) else pointer

    def is_changed(self, number: int, chunks: range) -> bool:
        return any(it.touch(number, chunks) for it in (self._commits or {}).values())

    def leaf(self, number: int, chunks: range) -> bytes:
        if (entry := self._entry(number, chunks)) == NOTHING:
            return b""
        try:
            return self._fetched.cached_leaf(entry)
        except NoObject:
            return self.tree.load(entry[:POINTER_BYTES], LEAF_BYTES)

    def here(self, ref: ChunkRef) -> bool:
        try:
            return not self._fetched.lacking([ref])
        except StoreFailed:
            return False

    def read_ref(self, index: int, ref: ChunkRef, buffer: memoryview) -> int:
        try:
            return self._fetched.read(ref, buffer)
        except NoObject:
            return super().read_ref(index, ref, buffer)
