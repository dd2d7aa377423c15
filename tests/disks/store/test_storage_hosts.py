"""Automatically chosen storage hosts: any of them may fail or leave."""

from __future__ import annotations

import io
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from threading import Event, Thread

import msgspec
import pytest

from lucos.disks.service import control
from lucos.disks.store import upkeep
from lucos.disks.store.repair import REPAIR_RECORD, Repairer, RepairRecord
from lucos.disks.store.storage_hosts import LOST_S, StorageHosts
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import FileStore, NoObject, StoreAway
from lucos.images.stores.addresses import SHARED
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings, serve
from lucos.storage.jobfiles import JobFiles
from lucos.storage.library import Library
from support.images.memory_store import MemoryStore
from support.ports import free_port

CHUNK = 64 * 1024
DATA = b"\1" * CHUNK + b"\2" * CHUNK + bytes(CHUNK) + b"\3" * CHUNK


def make_image(blobs: Blobs, name: str) -> None:
    with blobs.protecting():
        chunks = [(at // CHUNK, DATA[at : at + CHUNK]) for at in range(0, len(DATA), CHUNK)]
        Catalogue(blobs).add(name, blobs.create(len(DATA), chunk_bytes=CHUNK, chunks=chunks))


def test_images_on_one_host_become_those_of_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a cluster that an earlier release created, while VMs run."""
    monkeypatch.setattr(upkeep, "POLL_S", 0.2)
    port = free_port()
    hosts = [Host(tmp_path, number, port) for number in (1, 2)]
    shared = [host.settings for host in hosts]
    with closing(Blobs([FileStore(hosts[0].folder / "images")])) as blobs:
        make_image(blobs, "debian")
    url = f"luc://127.0.0.1:{port}"
    for host, offered in zip(hosts, (shared[0].offered, None), strict=True):
        host.settings = msgspec.structs.replace(host.settings, stores=(url,), offered=offered)
        host.start()
    hosts[1].disks.attach(protocol.Attach("a1", "debian", "shop.web"))
    hosts[1].disks.ask(protocol.Prepare("a1", "shop.web", "debian"))
    for host in hosts:
        host.stop()
    for host, settings in zip(hosts, shared, strict=True):
        host.settings = settings
        host.start()
    hosts[1].disks.ask(protocol.Mark("a1", ""))
    assert hosts[1].disks.ask(protocol.Kept("a1")) == 2
    hosts[0].wait_mended("h1", "h2")
    hosts[0].stop()
    with closing(hosts[1].settings.open_blobs()) as blobs:
        assert blobs.open(Catalogue(blobs).get("shop.web").blob).read(0, len(DATA)) == DATA
    hosts[1].stop()


class SilentStore(MemoryStore):
    away = False

    def has(self, keys: Iterable[str]) -> set[str]:
        if self.away:
            raise StoreAway("no answer")
        return super().has(keys)


class Host:
    """A host's disk service."""

    def __init__(self, folder: Path, number: int, port: int) -> None:
        self.folder = folder / f"h{number}"
        self.settings = ServiceSettings(
            node=f"h{number}",
            folder=self.folder / "guests",
            socket=self.folder / "disks.sock",
            listen=f"127.0.0.{number}",
            port=port,
            stores=(SHARED,),
            offered=self.folder / "images",
            registry=(str(folder / "registry"),),
        )
        self.disks = Disks(self.settings.folder, port)

    def start(self, forks=None) -> None:
        self.settings.folder.mkdir(parents=True, exist_ok=True)
        self._ended = Event()
        self._thread = Thread(target=serve, args=(self.settings, self._ended, 0, forks))
        self._thread.start()
        wait_until(lambda: control.answers(self.settings.folder), 30.0, "an answer")

    def stop(self) -> None:
        self._ended.set()
        self._thread.join()

    def ask(self, request: control.Request[None]) -> None:
        control.ask(self.settings.folder, request)

    def job_files(self) -> JobFiles:
        return JobFiles(lambda: Library(self.folder, self.settings.open_blobs()), Path(__file__))

    def wait_mended(self, *nodes: str, behind: Iterable[str] = ()) -> None:
        """Wait for a complete repair among `nodes`, of which those `behind` were unreachable since."""
        expected = RepairRecord(frozenset(nodes), frozenset(behind))
        records = self.settings.find_storage_hosts(self.settings.registry).records

        def mended() -> bool:
            try:
                return msgspec.json.decode(records.get(REPAIR_RECORD), type=RepairRecord) == expected
            except NoObject:
                return False

        with closing(records):
            wait_until(mended, 60.0, f"copies among {nodes}")


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Host]]:
    """Three hosts. The first has an image from before the cluster was created."""
    monkeypatch.setattr(upkeep, "POLL_S", 0.2)
    # A repair fails if a host leaves while it runs.
    monkeypatch.setattr("lucos.disks.store.repair.RETRY_S", 0.2)
    port = free_port()
    hosts = [Host(tmp_path, number, port) for number in (1, 2, 3)]
    with closing(Blobs([FileStore(hosts[0].folder / "images")])) as blobs:
        make_image(blobs, "debian")
    for host in hosts:
        host.start()
    hosts[0].wait_mended("h1", "h2", "h3")
    yield hosts
    for host in hosts:
        host.stop()


def test_the_first_host_burns_down(hosts: list[Host]) -> None:
    first, second, third = hosts
    first.disks.attach(protocol.Attach("a1", "debian", "shop.web"))
    first.disks.ask(protocol.Prepare("a1", "shop.web", "debian"))
    first.disks.ask(protocol.Mark("a1", ""))
    assert first.disks.ask(protocol.Kept("a1")) == 2
    first.job_files().put("results", io.BytesIO(b"42"))
    first.stop()
    shutil.rmtree(first.folder)
    with closing(second.job_files()) as files:
        assert files.read("results", 0, 100) == b"42"
    # Others make images, boot from them, and go on with the disk that was lost.
    with closing(third.settings.open_blobs()) as blobs:
        make_image(blobs, "alpine")
        names = {image.name.partition("+")[0] for image in Catalogue(blobs).all()}
        assert names == {"alpine", "debian", "job", "shop.web"}
    second.disks.attach(protocol.Attach("b1", "alpine", "shop.db"))
    second.disks.attach(protocol.Attach("a2", "debian", "shop.web"))
    second.disks.ask(protocol.Prepare("a2", "shop.web", "debian"))
    second.disks.ask(protocol.Mark("a2", ""))
    assert second.disks.ask(protocol.Kept("a2")) > 2
    second.wait_mended("h1", "h2", "h3", behind=["h1"])
    # An empty host of its name comes back, and gets what it should have.
    first.start()
    second.wait_mended("h1", "h2", "h3")
    with closing(second.settings.open_blobs()) as blobs:
        assert verify(blobs).damages == ()
        chunks = [entry.key for provider in blobs.providers.all for entry in provider.store.list("chunks/")]
        assert all(chunks.count(key) >= 2 for key in chunks)


def test_hosts_leave_one_by_one_and_the_last_keeps_all(hosts: list[Host]) -> None:
    for host in (hosts[0], hosts[2]):
        host.ask(protocol.HandOver(alone=False))
        host.stop()
        shutil.rmtree(host.folder)
    last = hosts[1]
    last.wait_mended("h2")
    last.ask(protocol.HandOver(alone=True))
    last.stop()
    # It is in no cluster any more, and has them for itself.
    with closing(Blobs([FileStore(last.folder / "images")])) as blobs:
        assert blobs.open(Catalogue(blobs).get("debian").blob).read(0, len(DATA)) == DATA
        assert verify(blobs).damages == ()
    for host in hosts:
        host.start()


def test_copies_are_made_again_when_hosts_come_go_or_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only one host repairs, and only when needed."""
    now_s, records = 1000.0, MemoryStore()
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    stores = {f"h{number}": SilentStore(f"h{number}") for number in range(1, 4)}
    hosts = {node: StorageHosts(records, node, stores.__getitem__) for node in stores}
    repairer = {node: Repairer(keepers, lambda: ("true",)) for node, keepers in hosts.items()}

    def begun() -> list[str]:
        """The hosts that start a repair now."""
        found = []
        for node, each in repairer.items():
            hosts[node].poll()
            each.poll()
            if each.wait():
                found.append(node)
                each.poll()
        return found

    for node in ("h1", "h2"):
        hosts[node].begin(node)
    assert (begun(), begun()) == (["h1"], [])
    hosts["h3"].begin("h3")
    assert (begun(), begun()) == (["h1"], [])
    stores["h1"].away = True
    assert begun() == []
    stores["h1"].away = False
    assert (begun(), begun()) == (["h1"], [])
    stores["h1"].away = True
    assert begun() == []
    now_s += LOST_S + 1
    assert (begun(), begun()) == (["h2"], [])
    stores["h3"].away = True
    assert begun() == []
    hosts["h2"].forget("h3")
    assert (begun(), begun()) == (["h2"], [])


def test_copies_follow_the_number_of_hosts() -> None:
    def copies(hosts: int, answering: int, *, leaves: bool = False) -> tuple[int, int]:
        """The copies and the quorum of a write by h0, which is among the `hosts` unless it leaves."""
        records, stores = MemoryStore(), {f"h{n}": SilentStore(f"h{n}") for n in range(hosts + leaves)}
        for number, (node, store) in enumerate(stores.items()):
            records.put([(f"hosts/{node}", msgspec.json.encode({"address": node}))])
            store.away = number >= answering + leaves
        (writer := StorageHosts(records, "h0", stores.__getitem__)).poll()
        if leaves:
            writer.leave()
        with closing(writer.open()) as blobs:
            return blobs.providers.settings.replicas, blobs.providers.quorum

    assert [copies(hosts, hosts) for hosts in range(1, 7)] == [(1, 1), (2, 1), (2, 2), (2, 2), (3, 2), (3, 2)]
    assert copies(2, 1) == copies(1, 1, leaves=True) == (1, 1)
    assert copies(5, 2) == copies(2, 1, leaves=True) == (2, 2)


def test_upgraded_hosts_are_no_second_site() -> None:
    """Else the first one would get a copy of every chunk."""
    records = MemoryStore()
    stores = {node: SilentStore(node) for node in ("h1", "h2", "h3", "h4", "h5", "h6")}
    records.put((f"hosts/{node}", msgspec.json.encode({"address": node})) for node in [*stores][:5])
    first, other = (StorageHosts(records, node, stores.__getitem__, "a") for node in ("h1", "h6"))
    other.poll()
    for number in range(10):
        blobs = other.open()
        for _ in range(number):
            blobs.providers.store([])  # the next providers have their turn
        Catalogue(blobs).add(str(number), blobs.create(200, chunks=[(0, bytes([number + 1]) * 200)]))
    first.begin("h1")
    other.begin("h6")
    assert "h6" not in other.staying
    before = {key for key in stores["h1"].objects if key.startswith("chunks/")}
    repair(first.open())
    assert {key for key in stores["h1"].objects if key.startswith("chunks/")} == before


def test_the_loss_of_a_site_leaves_all_images_readable() -> None:
    """Also those from before the second site came, when five hosts kept images already."""
    records = MemoryStore()
    stores = {node: SilentStore(node) for node in ("a1", "a2", "a3", "a4", "a5", "a6", "b1", "b2", "b3")}
    hosts = {node: StorageHosts(records, node, stores.__getitem__, node[0]) for node in stores}
    repairer = Repairer(hosts["a1"], lambda: ["true"])

    def mend() -> bool:
        hosts["a1"].poll()
        repairer.poll()
        if begun := repairer.wait():
            repair(hosts["a1"].open())
            repairer.poll()
        return begun

    for node in [*stores][:6]:
        hosts[node].begin(node)
    make_image(hosts["a6"].open(), "before")
    assert (mend(), repairer.sites()) == (True, ["a"])
    for node in [*stores][6:]:
        hosts[node].begin(node)
    assert hosts["b3"].staying == {*stores} - {"a6", "b3"}
    assert (mend(), mend(), repairer.sites()) == (True, False, ["a", "b"])
    images = {"before": DATA}
    for node, host in hosts.items():
        host.poll()
        blobs, images[node] = host.open(), node.encode() * 100
        Catalogue(blobs).add(node, blobs.create(200, chunks=[(0, images[node])]))
        key = ChunkRef(digest(images[node]), 0).key
        assert sum(key in store.objects for store in stores.values()) == 3
    for left in "ab":
        for node, store in stores.items():
            store.away = node[0] != left
        (host := hosts[f"{left}1"]).poll()
        blobs = host.open()
        assert {each.store.name[0] for each in blobs.providers.all} == {left}
        for name, data in images.items():
            assert blobs.open(Catalogue(blobs).get(name).blob).read(0, len(data)) == data
        make_image(blobs, f"after-{left}")
        if left == "a":
            assert repairer.sites() == ["a"]


class SmallStore(SilentStore):
    CHUNKS_MAX = 60

    def free_bytes(self):
        return (self.CHUNKS_MAX - len([*self.list("chunks/")])) * CHUNK


def test_the_store_grows_before_its_hosts_are_full(monkeypatch):
    """Three copies of 120 chunks exceed five stores."""
    monkeypatch.setattr("lucos.disks.store.storage_hosts.MEASURE_S", -1.0)
    records, stores = MemoryStore(), {f"h{number}": SmallStore(f"h{number}") for number in range(20)}
    hosts = [StorageHosts(records, node, stores.__getitem__) for node in stores]

    def poll():
        for host in hosts:
            host.poll()
            host.join(host.node, stores[host.node].free_bytes)
        hosts[0].poll()
        return len(hosts[0].listed)

    assert poll() == 5
    stores["h1"].away = True
    assert poll() == 5
    stores["h1"].away = False
    with closing(hosts[0].open()) as blobs:
        written = {}
        for _ in range(12):
            poll()
            hosts[0].adjust(blobs)
            data = os.urandom(10 * CHUNK)
            chunks = [(at, data[at * CHUNK : (at + 1) * CHUNK]) for at in range(10)]
            written[blobs.create(len(data), chunk_bytes=CHUNK, chunks=chunks)] = data
        assert all(blobs.open(blob).read(0, len(data)) == data for blob, data in written.items())
    assert 7 < poll() < 20
    assert min(store.free_bytes() for store in stores.values()) > 0
