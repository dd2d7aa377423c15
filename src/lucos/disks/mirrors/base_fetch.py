"""Fetches the chunks of its base version that one mirror lacks, into the host's cache.

It only reads the mirror's folder. So the mirror may be open, closed or a replica.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic

from lucos.disks.mirrors.local.chain import flushed_masks
from lucos.disks.mirrors.local.masks import WHOLE
from lucos.images.blobs import Snapshot
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.fetched import Fetched, LeafMap, plain, ref_in
from lucos.images.blobs.tree import FANOUT, LEAF_BYTES, POINTER_BYTES
from lucos.images.stores import NoObject
from lucos.images.stores.base import Data, StoreFull

STEP_BYTES, STEP_S = 4 << 20, 0.25
SAVE_S = 60.0
_NO_SPACE = "the rest of the drive is left to guests"


class BaseFetch:
    """The owner keeps `folder` and `base` current. Only `done_pct` may be called from other threads."""

    def __init__(self, fetched: Fetched, mirror: str, folder: Path, base: Snapshot) -> None:
        self.folder, self.base = folder, base
        self._fetched, self._mirror = fetched, mirror
        self._left: deque[int] = deque()  # leaves
        self._checked: tuple[bytes, int] = b"", 0  # the root and the cache's losses that `_left` is for
        self._unsaved = False
        self._saved_s = monotonic()

    def done_pct(self, root: bytes) -> int:
        """100 only if the disk, based on `root`, can be read without other hosts."""
        found = self._fetched.maps.get(self._mirror)
        if found is None or self._checked != (root, self._fetched.losses):
            return 0
        total = max(len(found.leaves), 1)
        return min(100 * (total - len(self._left)) // total, 99 if self._unsaved else 100)

    def check_again(self) -> None:
        self._checked = b"", 0

    def step(self, interrupted: Callable[[], bool], *, may_write: bool) -> int:
        """Do a little work, and return the bytes fetched. Raises `LucError`, `OSError` or `NoObject`."""
        leaves, size_bytes = self._follow_base(), 0
        if self._left:
            try:
                size_bytes = self._fetch(leaves, self._left[0], interrupted, may_write)
            except BaseException:
                self._left.rotate(-1)  # one lost chunk must not hold up the rest
                raise
        if self._unsaved and (not self._left or monotonic() > self._saved_s + SAVE_S):
            self._save()
        return size_bytes

    def renew(self) -> None:
        """Update a stale map, so that the cached chunks can be found without the store. Raises as `step`."""
        if (found := self._fetched.maps.get(self._mirror)) and found.root != self.base.version.root:
            self._follow_base()
            self._save()

    def needed(self) -> Iterator[list[ChunkRef]]:
        """The objects of the cache that the mirror needs, leaf by leaf. Raises `OSError`."""
        found = self._fetched.maps.get(self._mirror)
        for number, entry in found.leaves.items() if found else ():
            if missing := self._missing(number):
                with suppress(NoObject):
                    leaf = self._fetched.leaf(entry)
                    refs = (plain(ref.hash) for at in missing if (ref := ref_in(leaf, at)))
                    yield [plain(digest(leaf)), *refs]

    def _save(self) -> None:
        self._fetched.save(self._mirror)
        self._unsaved, self._saved_s = False, monotonic()

    def _follow_base(self) -> dict[int, bytes]:
        fetched, root, losses = self._fetched, self.base.version.root, self._fetched.losses
        now = earlier = fetched.maps.get(self._mirror)
        if now is None or now.root != root:
            now = LeafMap.of(self.base.tree, earlier)
            for number, entry in now.leaves.items():
                # Reads that needed no other host, of cached chunks or of holes, must stay local.
                was_local = earlier and len(earlier.leaves.get(number, b"")) != POINTER_BYTES
                if was_local and not entry[POINTER_BYTES:] and self._missing(number):
                    self._leaf(now.leaves, number, may_write=True)
            fetched.maps[self._mirror], self._unsaved = now, True
        if self._checked != (root, losses):
            done = dict(earlier.leaves) if earlier and self._checked == (earlier.root, losses) else {}
            for number in self._left:
                done.pop(number, None)
            self._left = deque(number for number, entry in now.leaves.items() if done.get(number) != entry)
            self._checked = root, losses
        return now.leaves

    def _fetch(
        self, leaves: dict[int, bytes], number: int, interrupted: Callable[[], bool], may_write: bool
    ) -> int:
        missing, until_s = self._missing(number), monotonic() + STEP_S
        leaf = self._leaf(leaves, number, may_write) if missing else b""
        indexes = {ref: number * FANOUT + at for at in missing if (ref := ref_in(leaf, at))}
        lacking = sorted(self._fetched.lacking(indexes), key=indexes.__getitem__)
        if lacking and not may_write:
            raise StoreFull(_NO_SPACE)
        chunks: list[tuple[str, Data]] = []
        for ref in lacking[: max(STEP_BYTES // self.base.chunk_bytes, 1)]:
            buffer = memoryview(bytearray(self.base.chunk_bytes))
            chunks.append((plain(ref.hash).key, buffer[: self.base.read_ref(indexes[ref], ref, buffer)]))
            if monotonic() > until_s or interrupted():
                break
        if chunks:
            self._fetched.store.put(chunks)
        if len(chunks) == len(lacking):
            self._left.popleft()
        return sum(len(data) for _, data in chunks)

    def _leaf(self, leaves: dict[int, bytes], number: int, may_write: bool) -> bytes:
        with suppress(NoObject):
            return self._fetched.leaf(leaves[number])
        if not may_write:
            raise StoreFull(_NO_SPACE)
        pointer = leaves[number][:POINTER_BYTES]
        leaf = self.base.tree.load(pointer, LEAF_BYTES)
        if self._fetched.lacking([ref := plain(digest(leaf))]):
            self._fetched.put_leaf(ref, leaf)
        leaves[number], self._unsaved = pointer + ref.hash, True
        return leaf

    def _missing(self, number: int) -> list[int]:
        """The chunks of a leaf that the mirror would lack after a power cut."""
        masks = flushed_masks(self.folder, number * FANOUT, FANOUT)
        return [at for at, mask in enumerate(masks) if mask != WHOLE]
