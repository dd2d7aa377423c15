"""Collection and crashes, in memory: users die at any call, and work in the midst of each other's calls.

Whatever happens, every published version reads back as it was, nobody is blocked, and once all is quiet a
collection leaves nothing that no image needs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from random import Random

import msgspec
import pytest

from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.headers import TOMBSTONE_BYTES
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.reachability import Reach
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.stores import Entry, StoreFailed
from lucos.images.stores.base import Data
from support.images.memory_store import FaultyStore, HookedStore, MemoryStore, Stopped

SMALL = 4096


def bury(store: MemoryStore) -> None:
    """Make all writers and garbage collectors appear dead."""
    for key, data in list(store.objects.items()):
        if key.startswith(("intents/", "collections/")):
            record = msgspec.json.decode(data)
            record.get("by", record)["born"] = 1
            store.objects[key] = msgspec.json.encode(record)


def pattern(random: Random) -> bytes:
    """One to three chunks; of few kinds, so that chunks come back after they were deleted."""
    return b"".join(bytes([random.randrange(6)]) * SMALL for _ in range(random.randrange(1, 4)))


class World:
    """A store, and what should be in its images: name -> version -> bytes."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.store = MemoryStore()
        # Some worlds have a second provider, with copies of all. Others have three, any of which may be lost,
        # and names and versions apart.
        self.others = [MemoryStore(name) for name in ("", "b", "abc")[seed % 3]]
        self.apart = seed % 3 == 2
        self.images: dict[str, dict[int, bytes]] = {}
        self._names = iter(range(1_000_000))

    @contextmanager
    def user(self, store: MemoryStore) -> Iterator[Blobs]:
        if self.apart:
            hooked = isinstance(store, HookedStore)
            others = [store.beside(other) if hooked else other for other in self.others]
            blobs = Blobs(others, BlobSettings(replicas=2), store)
        else:
            blobs = Blobs([store, *self.others], BlobSettings(replicas=1 + len(self.others)))
        try:
            yield blobs
        finally:
            blobs.close()

    def import_image(self, blobs: Blobs) -> None:
        name, data = f"i{next(self._names)}", pattern(self.random)
        with blobs.protecting():
            blob = blobs.create(chunk_bytes=SMALL)
            blobs.append(blob, data)
            Catalogue(blobs).add(name, blob)
        self.images[name] = {1: b"", 2: data}

    def clone(self, blobs: Blobs) -> None:
        source = self.random.choice(sorted(self.images))
        name = f"i{next(self._names)}"
        number, data = self.random.choice(sorted(self.images[source].items()))
        with blobs.protecting():
            Catalogue(blobs).add(name, blobs.clone(Catalogue(blobs).get(source).blob, number))
        self.images[name] = {1: data}

    def write(self, blobs: Blobs) -> None:
        name = self.random.choice(sorted(self.images))
        versions = self.images[name]
        latest = max(versions)
        offset, data = self.random.randrange(0, 3 * SMALL), pattern(self.random)
        before = versions[latest].ljust(offset, b"\0")
        # Written down first: whoever dies may have published it.
        versions[latest + 1] = before[:offset] + data + before[offset + len(data) :]
        number = blobs.write(Catalogue(blobs).get(name).blob, offset, data)
        assert number == latest + 1

    def remove(self, blobs: Blobs) -> None:
        name = self.random.choice(sorted(self.images))
        del self.images[name]
        Catalogue(blobs).remove(name)

    def drop(self, blobs: Blobs) -> None:
        name = self.random.choice(sorted(self.images))
        number = self.random.choice(sorted(self.images[name]))
        if number != max(self.images[name]):
            del self.images[name][number]
            Catalogue(blobs).drop(f"{name}@{number}")

    def collect(self, blobs: Blobs) -> None:
        with suppress(Refused):  # another one is at it
            collect(blobs)

    def act(self, blobs: Blobs) -> None:
        acts = [self.import_image, self.clone, self.write, self.write, self.remove, self.drop, self.collect]
        self.random.choice(acts if len(self.images) > 1 else acts[:1])(blobs)

    def lose(self) -> None:
        """One of the three hosts is lost, and an empty one replaces it."""
        if self.apart:
            self.random.choice(self.others).objects.clear()

    def mend(self) -> None:
        if self.apart:
            with self.user(self.store) as blobs:
                assert repair(blobs).lost == ()

    def check(self) -> None:
        """Check the store against the model. An interrupted operation must be atomic."""
        with self.user(self.store) as blobs:
            catalogue = Catalogue(blobs)
            present = {image.name for image in catalogue.all()}
            assert set(self.images) <= present
            for name, versions in self.images.items():
                blob = catalogue.get(name).blob
                latest = blobs.latest(blob).number
                assert latest in (max(versions), max(versions) - 1)
                if latest < max(versions):
                    del versions[max(versions)]
                for number, data in versions.items():
                    assert blobs.read(blob, number, 0, 1 << 20) == data, f"{name}@{number}"

    def check_nothing_is_left(self) -> None:
        with self.user(self.store) as blobs:
            repair(blobs)  # who died may not have told the other provider
            collect(blobs)
            reach = Reach(blobs)
            reach.grow()
        needed = reach.records | reach.chunks
        for key in [key for store in (self.store, *self.others) for key in store.objects]:
            kind = key.partition("/")[0]
            assert kind not in ("trash", "intents", "refilling"), key
            assert kind in ("names", "collections", "owner") or key in needed or self._small(key, reach), key

    def _small(self, key: str, reach: Reach) -> bool:
        """Hints, and what says that a version was dropped."""
        return key.split("/")[1] in reach.live and len(self.store.objects[key]) <= TOMBSTONE_BYTES


@pytest.mark.parametrize("part", range(4))
@pytest.mark.sample(1)
def test_users_die_at_any_call(part: int) -> None:
    deaths = 0
    for seed in range(part, 160, 4):
        world = World(seed)
        with world.user(world.store) as blobs:
            world.import_image(blobs)
            world.import_image(blobs)
        for _ in range(6):
            last, share = world.random.randrange(1, 40), world.random.random()

            def die(call: int, changes: bool, last: int = last, share: float = share) -> float:
                if call > last:
                    raise Stopped
                return share if call == last and changes else 1.0

            images = set(world.images)
            try:
                with world.user(HookedStore(world.store, die)) as blobs:
                    for _ in range(3):
                        images = set(world.images)
                        world.act(blobs)
            except Stopped:
                deaths += 1
                # A name he was about to remove may be there or not.
                with world.user(world.store) as blobs:
                    present = {image.name for image in Catalogue(blobs).all()}
                    assert images & set(world.images) <= present
            bury(world.store)
            world.check()
            world.mend()
            world.lose()
            world.check()
        world.check_nothing_is_left()
        world.check()
    assert deaths > 80


@pytest.mark.parametrize("part", range(4))
@pytest.mark.sample(1)
def test_users_work_while_another_collects(part: int) -> None:
    """Whole acts of one user happen between two calls of another's collection."""
    acts = 0
    for seed in range(part, 140, 4):
        world = World(seed)
        with world.user(world.store) as other:
            for _ in range(3):
                world.import_image(other)
            world.remove(other)
            for _ in range(4):
                moments = set(world.random.sample(range(60), 2))
                act = partial(world.act, other)

                def meddle(
                    call: int, _: bool, moments: set[int] = moments, act: Callable[[], None] = act
                ) -> float:
                    nonlocal acts
                    if call in moments:
                        acts += 1
                        act()
                    return 1.0

                with world.user(HookedStore(world.store, meddle)) as blobs:
                    world.collect(blobs)
                world.mend()
                world.lose()
                world.check()
        world.check_nothing_is_left()
        world.check()
    assert acts > 120


@pytest.mark.parametrize("part", range(4))
@pytest.mark.sample(1)
def test_collections_in_the_midst_of_others_work(part: int) -> None:
    """A whole collection happens between two calls of a user's act, whose process lives."""
    collections = 0
    for seed in range(part, 140, 4):
        world = World(seed)
        with world.user(world.store) as other:
            for _ in range(3):
                world.import_image(other)
            world.remove(other)
            for _ in range(4):
                moments = set(world.random.sample(range(16), 2))

                def meddle(call: int, _: bool, moments: set[int] = moments, other: Blobs = other) -> float:
                    nonlocal collections
                    if call in moments:
                        collections += 1
                        with suppress(Refused):
                            collect(other)
                    return 1.0

                with world.user(HookedStore(world.store, meddle)) as blobs:
                    world.act(blobs)
                world.mend()
                world.lose()
                world.check()
        world.check_nothing_is_left()
    assert collections > 120


def test_a_writer_holds_back_only_what_it_may_need() -> None:
    world = World(1)
    with world.user(world.store) as blobs:
        world.import_image(blobs)
        world.remove(blobs)
        with blobs.protecting():
            blob = blobs.create(chunk_bytes=SMALL)
            blobs.append(blob, b"x" * SMALL)
            waiting = collect(blobs)
            assert waiting.objects == 0
            assert len(waiting.waiting_for) == 1
            assert blobs.read(blob, 2, 0, SMALL) == b"x" * SMALL
        assert collect(blobs).objects > 0
        with pytest.raises(UnknownObject):
            blobs.latest(blob)
    world.check_nothing_is_left()


@pytest.mark.parametrize("moment", range(5, 45))
def test_an_image_that_gets_another_name_meanwhile_can_be_opened(moment: int) -> None:
    store = MemoryStore()
    blobs = Blobs([store])
    catalogue = Catalogue(blobs)
    with blobs.protecting():
        blob = blobs.create(SMALL, chunk_bytes=SMALL)
        catalogue.add("b", blob)
        catalogue.add("aa", blobs.create())

    def rename(call: int, _changes: bool) -> float:
        if call == moment:
            catalogue.add("a", blob)
            catalogue.remove("b")
        return 1.0

    # Somebody else writes all the time, so nothing is deleted yet.
    with Blobs([store]).protecting():
        assert collect(Blobs([HookedStore(store, rename)])).waiting_for
        if "names/a" in store.objects:
            assert catalogue.resolve("a").version.blob == blob


@pytest.mark.parametrize("apart", [False, True])
def test_a_disk_that_is_saved_faster_than_a_collection_looks_keeps_its_data(apart: bool) -> None:
    home, others = MemoryStore(), [MemoryStore("chunks")] if apart else []

    class Slow(MemoryStore):
        def list(self, prefix: str = "") -> Iterator[Entry]:
            if prefix == "intents/":  # comes after each list of all versions
                blobs.drop(blob, blobs.write(blob, SMALL, b"later") - 1)
            return super().list(prefix)

    def user(home: MemoryStore) -> Blobs:
        return Blobs(others, records=home) if apart else Blobs([home])

    blobs = user(home)
    with blobs.protecting():
        blob = blobs.create(SMALL, chunk_bytes=SMALL, chunks=[(0, b"x" * SMALL)])
        Catalogue(blobs).add("disk", blob)
    collect(user(Slow(objects=home.objects)))
    assert user(home).open(blob).read(0, 2 * SMALL) == b"x" * SMALL + b"later"


def test_writers_of_other_machines_are_waited_for_but_not_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore()
    blobs = Blobs([store])
    with blobs.protecting() as name:
        blobs.append(blobs.create(chunk_bytes=SMALL), b"x" * SMALL)
        intent = msgspec.json.decode(store.objects[f"intents/{name}"])
    # What a writer leaves whose machine burnt down; its clock was years behind.
    store.objects["intents/far"] = msgspec.json.encode(intent | {"space": "elsewhere", "started_s": 0.0})
    now_s = time.time()
    for hours, waits in ((0, True), (23, True), (25, False)):
        monkeypatch.setattr(time, "time", lambda hours=hours: now_s + hours * 3600)
        collected = collect(blobs)
        assert bool(collected.waiting_for) == waits
        assert bool(collected.objects) != waits
    assert "intents/far" not in store.objects


def test_a_write_that_stood_still_for_half_a_day_is_not_published(monkeypatch: pytest.MonkeyPatch) -> None:
    blobs = Blobs([MemoryStore()])
    began_s = time.monotonic()
    with blobs.protecting():
        blob = blobs.create()
        monkeypatch.setattr(time, "monotonic", lambda: began_s + 13 * 3600)
        with pytest.raises(Refused, match="no progress for 13 h"):
            blobs.append(blob, b"x")


def test_a_collection_that_failed_does_not_block_the_next() -> None:
    store = FaultyStore("memory")
    blobs = Blobs([store])

    def fail(call: int, _changes: bool) -> float:
        if call >= 6:
            raise StoreFailed("store memory: unreachable")
        return 1.0

    with pytest.raises(StoreFailed):
        collect(Blobs([HookedStore(store, fail)]))
    assert "collections/00000001" in store.objects
    collect(blobs)


class SmallStore(MemoryStore):
    """A store with a capacity of 5 MiB."""

    def __init__(self) -> None:
        super().__init__()
        self.free = 5 * 1024 * 1024

    def _take(self, data: Data) -> None:
        if sum(map(len, self.objects.values())) + len(data) > 5 * 1024 * 1024:
            raise StoreFailed("store memory: No space left on device")

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        for key, data in objects:
            self._take(data)
            super().put([(key, data)])

    def create(self, key: str, data: Data) -> bool:
        self._take(data)
        return super().create(key, data)


def test_a_full_store_can_be_collected() -> None:
    store = SmallStore()
    blobs = Blobs([store])
    with blobs.protecting():
        blob = blobs.create(chunk_bytes=SMALL)
        Catalogue(blobs).add("one", blob)
    data = b"".join(bytes([byte]) * SMALL for byte in range(1, 200))
    blobs.append(blob, data)
    store.objects["others"] = bytes(store.free - sum(map(len, store.objects.values())))
    Catalogue(blobs).remove("one")
    with pytest.raises(StoreFailed, match="No space"):
        blobs.create()
    assert collect(blobs).size_bytes > len(data)
    blobs.create()


def test_one_collection_at_a_time() -> None:
    store = MemoryStore()
    refusals: list[str] = []

    def begin_another(call: int, _changes: bool) -> float:
        if call == 8:
            with pytest.raises(Refused, match="is collecting") as caught:
                collect(Blobs([store]))
            refusals.append(caught.value.message)
        return 1.0

    collect(Blobs([HookedStore(store, begin_another)]))
    assert len(refusals) == 1
    collect(Blobs([store]))


def test_what_was_said_of_a_blob_that_is_gone_goes_too() -> None:
    store = MemoryStore()
    store.objects |= {"tags/0123456789abcdef/old": b"3", "blobs/0123456789abcdef/latest": b"16"}
    assert collect(Blobs([store])).objects == 2
    assert [key for key in store.objects if not key.startswith("collections/")] == []


def test_pinned_blobs_and_versions_stay() -> None:
    blobs = Blobs([MemoryStore()])
    with blobs.protecting():
        blob = blobs.create(chunk_bytes=SMALL)
        blobs.append(blob, b"x" * SMALL)
        blobs.append(blob, b"y" * SMALL)
        blobs.pin("mirror", blob, 2)
    collect(blobs)
    assert blobs.read(blob, 2, 0, SMALL) == b"x" * SMALL
    with pytest.raises(Refused, match="in use by mirror"):
        blobs.drop(blob, 2)
    with pytest.raises(Refused, match="is the latest"):
        blobs.drop(blob, 3)
    blobs.drop(blob, 1)
    with pytest.raises(UnknownObject, match="was dropped"):
        blobs.pin("mirror", blob, 1)
    assert [version.number for version in blobs.log(blob)] == [3, 2]
    blobs.unpin("mirror", blob, 2)
    collect(blobs)
    with pytest.raises(LucError):
        blobs.latest(blob)
