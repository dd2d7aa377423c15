"""The chunks of disks' base versions that a host has fetched ahead, so that guests need no other host.

This is a cache: all disks share it, each read is verified, and any part may be deleted at any time. The
leaves of trees are stored like chunks. A disk's `LeafMap` replaces the inner nodes and the registry.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import msgspec

from lucos.images.blobs.chunks import ENTRY_BYTES, ChunkRef, digest
from lucos.images.blobs.providers import WrongData, read_checked
from lucos.images.blobs.snapshot import Snapshot
from lucos.images.blobs.tree import FANOUT, LEAF_BYTES, NOTHING, POINTER_BYTES, Tree, children
from lucos.images.stores import FileStore, NoObject, StoreFailed
from lucos.images.stores.base import keys_in
from lucos.images.stores.packs import PACKS, begin_packs
from lucos.model.ready import ready

_MAPS = "maps/"
_HASH_BYTES = 32
_LEAVES_CACHED = 256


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
        self.maps: dict[str, LeafMap] = {}
        self.cached_leaf = lru_cache(_LEAVES_CACHED)(self.leaf)
        for key in keys_in(self.store, _MAPS):
            with suppress(NoObject, StoreFailed, msgspec.MsgspecError):
                data = self.store.get(key)
                if digest(data[_HASH_BYTES:]) == data[:_HASH_BYTES]:  # damage must not read as zeros
                    found = msgspec.msgpack.decode(data[_HASH_BYTES:], type=LeafMap)
                    self.maps[key.removeprefix(_MAPS)] = found

    def save(self, mirror: str) -> None:
        data = msgspec.msgpack.encode(self.maps[mirror])
        self.store.put([(_MAPS + mirror, digest(data) + data)])

    def forget(self, mirror: str) -> None:
        self.store.delete([_MAPS + mirror])
        self.maps.pop(mirror, None)

    def over(self, mirror: str, base: Snapshot) -> Snapshot:
        """The base version of a mirror, read from this host where possible."""
        found = self.maps.get(mirror)
        return _LocalSnapshot(base, self, found) if found else base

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
        except (WrongData, StoreFailed):
            with suppress(StoreFailed):
                self.evict([plain(ref.hash).key])
        if self._own:
            with suppress(WrongData, StoreFailed):
                return read_checked(self._own, ref, buffer)
        raise NoObject(ref.key)

    def packs(self) -> list[Path]:
        return [*Path(self.store.root, PACKS).glob("*.pack")]

    def evict_pack(self, pack: Path) -> None:
        """Much faster than a hole for each chunk. The store treats the chunks of a lost pack as absent."""
        pack.unlink(missing_ok=True)
        self.losses += 1

    def reclaimable_bytes(self, folder: Path) -> int:
        """The space that eviction frees on the drive of `folder`. Only packs are quick to measure."""
        device, size_bytes = folder.stat().st_dev, 0
        for pack in self.packs():
            with suppress(OSError):
                if (file := pack.stat()).st_dev == device and file.st_nlink == 1:
                    size_bytes += file.st_blocks * 512
        return size_bytes

    def evict(self, keys: list[str]) -> None:
        try:
            self.store.delete(keys)
        finally:
            self.losses += 1

    def close(self) -> None:
        self.store.close()


class _LocalSnapshot(Snapshot):
    def __init__(self, base: Snapshot, fetched: Fetched, leaves: LeafMap) -> None:
        super().__init__(base.version, base.tree, base._providers, base._threads, base._pending)
        self._fetched = fetched
        self._leaves = leaves.leaves
        self._stale = leaves.root != base.version.root

    def _entry(self, number: int) -> bytes:
        entry = self._leaves.get(number, NOTHING)
        if not self._stale:
            return entry
        pointer = self.tree.leaf_pointer(number * FANOUT)
        return entry if entry.startswith(pointer) else pointer

    def refs(self, first: int, count: int) -> list[ChunkRef | None]:
        found: list[ChunkRef | None] = []
        while len(found) < count:
            number, at = divmod(first + len(found), FANOUT)
            size = min(FANOUT - at, count - len(found))
            if (entry := self._entry(number)) == NOTHING:
                found += [None] * size
                continue
            try:
                leaf = self._fetched.cached_leaf(entry)
            except NoObject:
                leaf = self.tree.load(entry[:POINTER_BYTES], LEAF_BYTES)
            found += (ref_in(leaf, index) for index in range(at, at + size))
        return found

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
