"""Listing costs what is listed, however many versions there were. Requests are counted, not timed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lucos.actors.ports import RegistryReply
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.actors.records import Request
from lucos.common.errors import Refused
from lucos.disks.guest.generations import Generations
from lucos.disks.guest.vm_images import VmImages
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.headers import HEADER_BYTES, check_record, unpack_header, version_key, versions_in
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import stand_alone, take_in
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.blobs.standby import Standby
from lucos.images.stores import FileStore
from lucos.images.stores.base import Data
from lucos.images.stores.registry import RegistryStore
from support.images.memory_store import FaultyStore, MemoryStore

SMALL = 4096


def image(blobs: Blobs, name: str = "web") -> str:
    with blobs.protecting():
        return Catalogue(blobs).add(name, blobs.create(SMALL, chunk_bytes=SMALL)).blob


def save(blobs: Blobs, blob: str, times: int) -> None:
    """Publish versions, each of which replaces the one before; the latest so far stays."""
    for time in range(times):
        base = blobs.latest(blob).number
        blobs.commit(blob, [(0, base.to_bytes(8) * (SMALL // 8))], base=base)
        if time:
            blobs.drop(blob, base)


class Counted(SqliteRecords):
    requests = 0

    def answer(self, request: Request, until_s: float) -> RegistryReply:
        Counted.requests += 1
        return super().answer(request, until_s)


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[Blobs]:
    """As a disk service has them."""
    registry = RegistryStore("luc", lambda: Counted(tmp_path / "registry.sqlite"))
    with closing(Blobs([MemoryStore()], records=Standby(registry, FileStore(tmp_path / "copies")))) as blobs:
        yield blobs


def test_the_registry_is_asked_as_often_for_many_versions_as_for_few(shared: Blobs) -> None:
    catalogue, blob = Catalogue(shared), image(shared)

    def requests() -> int:
        before = Counted.requests
        shared.log(blob), shared.tags(blob), [*catalogue.all()]
        return Counted.requests - before

    save(shared, blob, 1)
    first = requests()
    for day in range(3):
        save(shared, blob, 4)
        catalogue.tag("web", f"day{day}")
        image(shared, f"memory{day}")
        if day == 1:
            collect(shared)
    assert requests() == first
    assert [version.number for version in shared.log(blob)] == [14, 10, 6, 2, 1]
    assert shared.tags(blob) == {"day0": 6, "day1": 10, "day2": 14}


def calls(store: FaultyStore, work: Callable[[], object]) -> int:
    before = store.calls
    work()
    return store.calls - before


def test_a_store_by_itself_reads_no_version_that_was_collected() -> None:
    counts = []
    for saves in (31, 319):  # as far after the last hint
        store = FaultyStore("memory")
        with closing(Blobs([store])) as blobs, closing(Blobs([store])) as other:
            blob = image(blobs)
            save(blobs, blob, saves)
            collect(blobs)
            assert [version.number for version in other.log(blob)] == [saves + 1, 1]
            counts.append((calls(store, lambda: other.log(blob)), calls(store, lambda: collect(other))))  # noqa: B023
    assert counts[0] == counts[1]


def test_the_room_of_a_disk_is_found_without_its_other_versions() -> None:
    store = FaultyStore("memory")
    with closing(Blobs([store])) as blobs:
        blob, images, counts = image(blobs), VmImages(blobs, Generations(blobs)), []
        for _ in range(2):
            save(blobs, blob, 10)
            counts.append(calls(store, lambda: images.used_bytes(["web"])))
        assert counts[0] == counts[1]
        blobs.drop(blob, 1)
        assert blobs.versions.first(blob).number == 11
        assert images.used_bytes(["web"]) == {"web": SMALL}


def test_a_process_that_knew_an_old_version_finds_the_latest_at_once() -> None:
    store = FaultyStore("memory")
    with closing(Blobs([store])) as blobs, closing(Blobs([store])) as other:
        blob = image(blobs)
        other.latest(blob)
        save(blobs, blob, 511)
        assert calls(store, lambda: other.latest(blob)) == 4
        assert other.latest(blob).number == 512


def test_numbers_stay_taken_in_the_form_that_earlier_releases_read() -> None:
    """They find the latest version by numbers without gaps, and check each object as `check_record` does."""
    store = MemoryStore()
    with closing(Blobs([store])) as blobs:
        blob = image(blobs)
        save(blobs, blob, 5)
        collect(blobs)
        key = version_key(blob, 3)
        store.objects[key] = store.objects[key][:HEADER_BYTES]  # as their collections leave it
        assert [version.number for version in blobs.log(blob)] == [6, 1]
        collect(blobs)
        assert verify(blobs).damages == ()
    for number in range(2, 6):
        data = store.objects[key := version_key(blob, number)]
        check_record(key, data)
        assert unpack_header(key, data).dropped
        assert len(data) == HEADER_BYTES + 1


def test_a_store_that_joins_gives_the_registry_no_version_that_was_collected() -> None:
    store, registry = MemoryStore(), MemoryStore("registry")
    with closing(Blobs([store])) as alone:
        blob = image(alone)
        save(alone, blob, 5)
        collect(alone)
    with closing(Blobs([store], records=registry)) as joined:
        take_in(joined)
        assert [key for key, _ in registry.list("blobs/")] == [version_key(blob, 1), version_key(blob, 6)]
        save(joined, blob, 3)
        collect(joined)
        stand_alone(joined, store)
    with closing(Blobs([store])) as alone:
        assert [version.number for version in alone.log(blob)] == [9, 6, 1]
        assert verify(alone).damages == ()


def test_dropped_versions_go_though_somebody_always_writes() -> None:
    store, registry = MemoryStore(), MemoryStore("registry")
    with closing(Blobs([store], records=registry)) as blobs:
        blob = image(blobs)
        for _ in range(3):
            save(blobs, blob, 5)
            with blobs.protecting():
                assert collect(blobs).waiting_for
                assert collect(blobs).waiting_for  # passes on what the one before has left
        for each in (registry, store):
            assert versions_in(key for key, _ in each.list("blobs/")) == {blob: [1, 6, *range(11, 17)]}


@pytest.mark.parametrize("act", ["fence", "commit"])
def test_a_slow_writer_gets_no_number_of_a_version_that_was_collected(act: str) -> None:
    store, registry = MemoryStore(), MemoryStore("registry")

    class Slow(MemoryStore):
        def create(self, key: str, data: Data) -> bool:
            if key == version_key(blob, 2):
                save(other, blob, 3)
                for _ in range(3):
                    collect(other)
            return super().create(key, data)

    with (
        closing(Blobs([store], records=registry)) as other,
        closing(Blobs([store], records=Slow(objects=registry.objects))) as slow,
    ):
        blob = image(other)
        if act == "fence":
            assert slow.fence(blob, 7).number == 5
        else:
            with pytest.raises(Refused, match="others have published version 4"):
                slow.commit(blob, (), base=1)
