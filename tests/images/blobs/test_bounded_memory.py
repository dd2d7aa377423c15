"""Commit, collection, repair and verification hold no list of all chunks.

The benchmark `terabytes` measures the same at size.
"""

from __future__ import annotations

import tracemalloc
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from lucos.images.blobs import Blobs, BlobSettings, ChunkRef, versions
from lucos.images.blobs import blobs as writing
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import digest
from lucos.images.blobs.maintenance import bloom, listing
from lucos.images.blobs.maintenance import repair as repairing
from lucos.images.blobs.maintenance.bloom import ChunkFilter
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.blobs.tree import FANOUT, LEAF_BYTES
from lucos.images.stores import Entry, FileStore
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore
from support.images.memory_store import MemoryStore

SMALL = 4096


def refs(count: int, seed: int = 0) -> list[ChunkRef]:
    random = Random(seed)
    return [ChunkRef(random.randbytes(32), random.randrange(3), random.randbytes(3)) for _ in range(count)]


def chunks(values: Iterable[int]) -> list[tuple[int, bytes]]:
    return [(value, (value + 1).to_bytes(8) * (SMALL // 8)) for value in values]


def image(blobs: Blobs, name: str, values: range) -> str:
    with blobs.protecting():
        blob = blobs.create(values.stop * SMALL, chunk_bytes=SMALL, chunks=chunks(values))
        return Catalogue(blobs).add(name, blob).blob


def test_a_filter_has_all_that_was_added_and_few_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bloom, "WORDS_MIN", 1024)  # as full as with 4 TiB
    added, others, wrong = refs(4096), refs(4096, seed=1), []
    for _ in range(2):
        used = ChunkFilter()
        used.add(ref.pack() for ref in added)
        assert all(ref.key in used for ref in added)
        wrong.append({ref for ref in others if ref.key in used})
    assert 0 < len(wrong[0]) < 80
    assert wrong[0] != wrong[1]
    assert "chunks/ab/what-is-this" not in used


def test_a_filter_that_was_too_small_keeps_too_much_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bloom, "WORDS_MIN", 1)
    store = MemoryStore()
    with closing(Blobs([store])) as blobs:
        blob = image(blobs, "kept", range(600))
        image(blobs, "gone", range(600, 700))
        Catalogue(blobs).remove("gone")
        assert collect(blobs).objects < 50
        assert len([*store.list("blobs/")]) == 1
        for _ in range(15):
            collect(blobs)
        assert len([*store.list("chunks/")]) == 600
        assert blobs.read(blob, 1, 0, 600 * SMALL) == b"".join(data for _, data in chunks(range(600)))


def test_long_lists_of_another_host_are_worked_off_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "LISTED_MAX", 7)
    monkeypatch.setattr(listing, "ASKED_MAX", 3)
    with (
        closing(FileStore(tmp_path)) as files,
        closing(ChunkServer("127.0.0.1", 0, store_handlers(files))) as server,
        closing(Blobs([RemoteStore("127.0.0.1", server.port)])) as blobs,
    ):
        image(blobs, "kept", range(20))
        image(blobs, "gone", range(20, 60))
        back = image(blobs, "back", range(60, 80))
        Catalogue(blobs).tag("gone", "old")
        kept = {key for key, _ in files.list("chunks/")}
        name = files.get("names/back")
        files.delete(["names/gone", "names/back"])
        with blobs.protecting():
            assert collect(blobs).objects == 0
            assert len([*files.list("chunks/")]) == 20
            files.put([("names/back", name)])
        assert collect(blobs).objects == 42
        assert [*files.list("trash/")] == []
        left = {key for key, _ in files.list("chunks/")}
        assert len(left) == 40
        assert left < kept
        assert blobs.read(back, 1, 60 * SMALL, 20 * SMALL) == b"".join(
            data for _, data in chunks(range(60, 80))
        )


class Lazy(MemoryStore):
    """Its chunks are empty, and lists of them take no memory. Those that leave are only counted."""

    def __init__(self, name: str, keys: list[str]) -> None:
        super().__init__(name)
        self.keys, self.left, self.asked = sorted(keys), 0, 0

    def list(self, prefix: str = "") -> Iterator[Entry]:
        if not prefix.startswith("chunks/"):
            return super().list(prefix)
        places = range(bisect_left(self.keys, prefix), bisect_left(self.keys, prefix + "~"))
        return (Entry(self.keys[at], 0) for at in places)

    def has(self, keys: Iterable[str]) -> set[str]:
        asked = {*keys}
        self.asked += len(asked)
        return {key for key in asked if key.startswith("chunks/") or key in self.objects}

    def rename(self, key: str, to: str) -> None:
        assert key.startswith("chunks/")
        self.left += 1


def filled(count: int) -> Blobs:
    """A store with an image of the given number of chunks, and as many unused chunks."""
    used = refs(count)
    blobs = Blobs([Lazy("lazy", [ref.key for ref in used + refs(count, seed=1)])], BlobSettings(threads=1))
    first = blobs.latest(Catalogue(blobs).add("large", blobs.create(count * SMALL, chunk_bytes=SMALL)).blob)
    blobs.versions.create(first, first, dict(enumerate(used)))
    return blobs


@pytest.mark.parametrize("work", [collect, repair, verify])
def test_memory_does_not_grow_with_the_chunks(
    work: Callable[[Blobs], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What has a bound is made small. The filter's memory is not traced, and has a fixed size."""
    monkeypatch.setattr(versions, "NODES_CACHED", 4)
    monkeypatch.setattr(listing, "LISTED_MAX", 100)
    monkeypatch.setattr(writing, "SPREAD", 100)
    peaks = []
    for count in (500, 5000):
        with closing(filled(count)) as blobs:
            tracemalloc.start()
            try:
                work(blobs)
                peaks.append(tracemalloc.get_traced_memory()[1])
            finally:
                tracemalloc.stop()
            assert blobs.records.home.left == (count if work is collect else 0)
    assert peaks[1] < 2 * peaks[0]


@pytest.mark.parametrize("apart", [False, True])
@pytest.mark.parametrize("bound", ["DRAFT_CHUNKS", "DRAFT_LEAVES"])
def test_a_large_commit_is_one_version_of_small_objects(
    apart: bool, bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Garbage collection deletes none of the image while it exists, and all of it after its removal."""
    monkeypatch.setattr(writing, "BATCH_BYTES", SMALL)
    monkeypatch.setattr(writing, bound, 2)
    store, records = MemoryStore(), MemoryStore("records") if apart else None
    size_bytes, new = 12 * FANOUT * SMALL, chunks([*range(1, 12 * FANOUT, FANOUT), 2])

    def slowly() -> Iterator[tuple[int, bytes]]:
        for chunk in new:
            collect(other)
            yield chunk

    with closing(Blobs([store], None, records)) as blobs, closing(Blobs([store], None, records)) as other:
        blob = image(blobs, "large", range(2))
        assert blobs.commit(blob, slowly(), base=1, size_bytes=size_bytes).parent == (blob, 1)
        assert max(map(len, store.objects.values())) < 4 * LEAF_BYTES
        assert [version.number for version in blobs.log(blob)] == [2, 1]
        blobs.drop(blob, 1)
        for _ in range(2):
            collect(other)
        with closing(Blobs([store], None, records)) as fresh:
            assert verify(fresh).damages == ()
            for index, data in (*chunks([0]), *new):
                assert fresh.read(blob, 2, index * SMALL, SMALL) == data
        Catalogue(blobs).remove("large")
        collect(other)
        assert not [key for key in store.objects if "blobs/" in key or "chunks/" in key]


def test_repair_asks_once_for_what_versions_share() -> None:
    with closing(filled(FANOUT)) as blobs:
        blob, store = Catalogue(blobs).get("large").blob, blobs.records.home
        for ref in refs(20, seed=2):
            latest = blobs.latest(blob)
            blobs.versions.create(latest, latest, {0: ref})
        asked = []
        store.has = lambda keys: asked.extend(keys) or {*keys}
        repair(blobs)
        assert len([key for key in asked if key.startswith("chunks/")]) == FANOUT + 20


def test_repair_goes_on_beside_a_damaged_leaf_and_names_few_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repairing, "LOST_MAX", 2)
    one, two = MemoryStore("one"), MemoryStore("two")
    with closing(Blobs([one, two], BlobSettings(replicas=2), MemoryStore("registry"))) as blobs:
        version = blobs.latest(image(blobs, "web", range(3 * FANOUT)))
        key = ChunkRef(version.nodes, 0).key
        nodes = bytearray(one.objects[key])
        nodes[LEAF_BYTES + 100] ^= 1  # the second leaf
        one.objects[key] = two.objects[key] = bytes(nodes)
        for at, (_, data) in enumerate(chunks(range(3 * FANOUT))):
            for store in (one, two) if at < 5 else (two,):
                store.delete([ChunkRef(digest(data), 0).key])
        done = repair(blobs)
    assert (done.chunks, len(done.lost), done.more_lost) == (2 * FANOUT - 5, 2, 3)
