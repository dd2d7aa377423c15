"""Saves compact a blob's tree, so that the versions which they replace can go whole."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from itertools import count
from random import Random

import pytest

from lucos.images.blobs import CHUNK_BYTES, Blobs, ChunkRef, Version, versions
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.tree import FANOUT, LEAF_BYTES
from support.images.memory_store import FaultyStore, MemoryStore

SMALL = 4096
CHUNKS = 400 * FANOUT


class Disk:
    """A blob, and the number that each of its chunks is filled with."""

    def __init__(self, blobs: Blobs, chunks: int = CHUNKS) -> None:
        self.blobs, self.values, self._next = blobs, {}, count(1)
        with blobs.protecting():
            self.blob = Catalogue(blobs).add("disk", blobs.create(chunks * SMALL, chunk_bytes=SMALL)).blob

    def commit(
        self, indexes: Iterable[int], *, interim: bool = True, size_bytes: int | None = None
    ) -> Version:
        blobs, new = self.blobs, {index: next(self._next) for index in indexes}
        self.values |= new
        chunks = [(index, value.to_bytes(8) * (SMALL // 8)) for index, value in new.items()]
        base = blobs.latest(self.blob)
        version = blobs.commit(
            self.blob, chunks, base=base.number, epoch=base.epoch, interim=interim, size_bytes=size_bytes
        )
        for number in blobs.versions.replaced_by(version):
            blobs.drop(self.blob, number)
        return version

    def read(self, number: int) -> dict[int, int]:
        snapshot = self.blobs.open(self.blob, number)
        starts = (at for begin, size in snapshot.extents() for at in range(begin, begin + size, SMALL))
        return {at // SMALL: int.from_bytes(snapshot.read(at, 8)) for at in starts}


@pytest.mark.slow
def test_days_of_saves_leave_what_the_checkpoints_have() -> None:
    """The short form of the benchmark `year`. Each save leaves one leaf in use, and 16 that are not."""
    store, registry, random = MemoryStore(), FaultyStore("registry"), Random(1)
    with closing(Blobs([store], records=registry)) as blobs:
        disk, kept, requests = Disk(blobs), {}, []
        for _ in range(4):
            before = registry.calls
            for _ in range(70):
                disk.commit([*range(0, 16 * FANOUT, FANOUT), random.randrange(CHUNKS)])
            requests.append(registry.calls - before)
            checkpoint = disk.commit([0], interim=False)
            kept[checkpoint.number] = dict(disk.values)
            for _ in range(2):
                with blobs.protecting():  # somebody always writes
                    collect(blobs)
    assert max(requests) < 1.05 * requests[0]
    assert len([*registry.list("blobs/")]) <= 6 * len(kept)
    kept_bytes = CHUNK_BYTES * len({value for values in kept.values() for value in values.values()})
    assert sum(CHUNK_BYTES if size == SMALL else size for _, size in store.list()) < 1.2 * kept_bytes
    with closing(Blobs([store], records=registry)) as disk.blobs:
        assert {number: disk.read(number) for number in kept} == kept


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.sample(2)
def test_versions_are_as_written_through_reverts_and_growth(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "COMPACTED_MAX", (1024, 5, 2)[seed % 3])
    store, registry, random = MemoryStore(), MemoryStore("registry") if seed % 2 else None, Random(seed)
    with closing(Blobs([store], records=registry)) as blobs:
        disk, kept = Disk(blobs, 4), {}
        for step in range(70):
            chunks = max(blobs.latest(disk.blob).chunks, min(4 + step**3, CHUNKS))
            indexes = random.sample(range(chunks), random.randrange(4))
            version = disk.commit(indexes, interim=random.random() < 0.8, size_bytes=chunks * SMALL)
            if not version.interim:
                kept[version.number] = dict(disk.values)
            if kept and random.random() < 0.05:
                number = random.choice([*kept])
                blobs.succeed(disk.blob, blobs.versions.get(disk.blob, number))
                disk.values = dict(kept[number])
            if step % 10 == 9:
                collect(blobs)
        kept[blobs.latest(disk.blob).number] = disk.values
    with closing(Blobs([store], records=registry)) as disk.blobs:
        assert {number: disk.read(number) for number in kept} == kept


def test_a_save_copies_whole_versions_up_to_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "COMPACTED_MAX", 5)
    with closing(Blobs([MemoryStore()])) as blobs:
        disk = Disk(blobs)
        disk.commit(range(0, 3 * FANOUT, FANOUT))
        disk.commit(range(3 * FANOUT, 7 * FANOUT, FANOUT))
        tree = blobs.versions.tree(disk.commit([7 * FANOUT]))
        assert sorted(number for number, _ in tree.leaves_after(disk.blob, 0)) == [3] * 4 + [4] * 4


def test_a_save_that_changes_nothing_has_the_same_root() -> None:
    with closing(Blobs([MemoryStore()])) as blobs:
        disk = Disk(blobs)
        disk.commit([0])
        assert disk.commit([FANOUT]).root == disk.commit([]).root


def test_a_damaged_leaf_elsewhere_stops_no_save() -> None:
    store, registry = MemoryStore(), MemoryStore("registry")
    with closing(Blobs([store], records=registry)) as blobs:
        disk = Disk(blobs)
        disk.commit([0])
        key = ChunkRef(disk.commit([FANOUT]).nodes, 0).key
        store.objects[key] = bytes(LEAF_BYTES) + store.objects[key][LEAF_BYTES:]
        version = disk.commit([2 * FANOUT])
        assert int.from_bytes(blobs.read(disk.blob, version.number, 2 * FANOUT * SMALL, 8)) == 3
