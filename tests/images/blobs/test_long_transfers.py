"""Transfers that last days, or meet an outage."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from threading import Event

import msgspec
import pytest

from lucos.common.backoff import Backoff
from lucos.common.errors import OperationFailed, Refused
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs, BlobSettings, intents
from lucos.images.blobs import blobs as writing
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.evacuation import evacuate
from lucos.images.blobs.maintenance.garbage_collection import clear_dead, collect
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import StoreAway, outages
from lucos.images.stores.base import keys_in
from support.images.memory_store import FaultyStore, MemoryStore

SMALL = 4096
CHUNKS = [(index, bytes([index + 1]) * SMALL) for index in range(40)]


class Distant(FaultyStore):
    def _trouble(self) -> None:
        if self.failing:
            raise StoreAway(f"store {self.name}: timed out")


class Site:
    """Three stores, of which a write needs two, and clocks that `hours` advances."""

    def __init__(self) -> None:
        self.stores, self.home, self.hours = [*map(Distant, "abc")], MemoryStore("records"), 0
        self.blobs = Blobs(self.stores, BlobSettings(replicas=2), self.home, "h1")

    def cut(self, names: str) -> None:
        for store in self.stores:
            store.failing = store.name in names

    def upload(self, before_chunk=lambda _: None) -> str:
        def chunks() -> Iterator[tuple[int, bytes]]:
            for index, data in CHUNKS:
                before_chunk(index)
                yield index, data

        with self.blobs.protecting():
            blob = self.blobs.create(len(CHUNKS) * SMALL, chunk_bytes=SMALL, chunks=chunks())
            Catalogue(self.blobs).add("disk", blob)
        assert self.blobs.read(blob, 1, 0, len(CHUNKS) * SMALL) == b"".join(data for _, data in CHUNKS)
        return blob

    def stored(self) -> int:
        found = {store.get(key) for store in self.stores for key in keys_in(store, "chunks/")}
        return sum(data in found for _, data in CHUNKS)

    def collect_elsewhere(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(intents, "_space", lambda: "another host")
            with closing(Blobs(self.stores, BlobSettings(replicas=2), self.home, "h2")) as other:
                return collect(other)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(outages, "OUTAGE_S", 240.0)
    monkeypatch.setattr(outages, "PAUSES", Backoff(0.0))
    monkeypatch.setattr(writing, "BATCH_BYTES", SMALL)
    made = Site()
    for name, clock in (("time", time.time), ("monotonic", time.monotonic)):
        monkeypatch.setattr(time, name, lambda clock=clock: clock() + 3600 * made.hours)
    with closing(made.blobs):
        yield made


def test_a_write_of_days_survives_the_collections_of_other_hosts(site: Site) -> None:
    def slowly(_index: int) -> None:
        site.hours += 2
        assert site.collect_elsewhere().waiting_for
        if site.hours > 12:  # what 0.4.0 takes for a hold
            (key,) = keys_in(site.home, "intents/")
            assert msgspec.json.decode(site.home.get(key)).items() >= {("host", ""), ("pid", 0)}

    site.upload(slowly)
    assert not site.collect_elsewhere().waiting_for
    assert verify(site.blobs).damages == ()
    Catalogue(site.blobs).remove("disk")
    site.collect_elsewhere()
    assert site.stored() == 0


@pytest.mark.parametrize("removed", [False, True])
def test_a_renewed_intent_ends_with_its_host(site: Site, removed: bool) -> None:
    with site.blobs.protecting():
        site.hours += 2
        site.blobs.intents.renew()
        assert site.collect_elsewhere().waiting_for
        site.hours += 2 if removed else 25
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(intents, "_space", lambda: "another host")
            clear_dead(site.blobs, "h1" if removed else "")
        assert not site.collect_elsewhere().waiting_for
        with pytest.raises(Refused):
            site.blobs.intents.renew()
        assert not keys_in(site.home, "intents/")


def test_a_transfer_does_not_wait_if_another_store_can_step_in(site: Site) -> None:
    with outages.patiently(pytest.fail):
        site.upload(lambda index: site.cut("a" if index > 20 else ""))


def test_what_arrived_before_a_long_outage_stays_for_a_day(site: Site) -> None:
    def slowly(index: int) -> None:
        site.hours += 1
        site.cut("ab" if index > 30 else "")

    def wait(_waiting: str) -> None:
        site.hours += 1

    with outages.patiently(wait), pytest.raises(StoreAway, match="store a: timed out"):
        site.upload(slowly)
    site.cut("")
    site.collect_elsewhere()
    assert site.stored() > 20
    site.hours += 25
    site.collect_elsewhere()
    assert site.stored() == 0


def test_a_waiting_commit_says_why_and_can_be_aborted(site: Site, tmp_path: Path) -> None:
    class OnceWaiting(Event):
        def is_set(self) -> bool:
            return "store a: timed out" in mirror.waiting

    with closing(Mirror.create(tmp_path, site.blobs, site.blobs.open(site.upload()))) as mirror:
        mirror.write(0, memoryview(b"x" * SMALL))
        site.cut("ab")
        with mirror.abortable(OnceWaiting()), pytest.raises(OperationFailed, match="aborted"):
            mirror.commit()
        site.cut("")
        assert site.blobs.snapshot(mirror.commit()).read(0, 1) == b"x"


def test_a_leaving_host_waits_for_the_others(site: Site) -> None:
    site.upload()
    site.blobs.providers.use(site.stores, BlobSettings(replicas=2), {"a"})
    for step, _ in enumerate(evacuate(site.blobs, site.stores[0])):
        site.cut("bc" if step < 5 else "")
    del site.stores[:2]
    assert site.stored() == len(CHUNKS)


def test_a_verification_calls_nothing_lost_in_an_outage(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.upload()
    cuts = iter(["abc"])
    check = "lucos.images.blobs.maintenance.verify.check_object"
    monkeypatch.setattr(check, lambda *_: [*map(site.cut, cuts)])
    with outages.patiently(lambda _: site.cut("")):
        found = verify(site.blobs)
    assert found.damages == found.away == ()
