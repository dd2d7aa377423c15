"""Data is safe only while two hosts have each block: in the image store, and under a replicated disk."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from math import inf
from resource import RLIM_INFINITY, RLIMIT_FSIZE, prlimit

import pytest
from msgspec.structs import replace
from test_storage_hosts import CHUNK, Host, make_image

from lucos.control.config import AgentConfig, Identity, Images
from lucos.disks.nbd import protocol as nbd
from lucos.disks.replication import copy_counter
from lucos.disks.service import control
from lucos.disks.store import upkeep
from lucos.disks.store.repair import Repairer
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.maintenance import copy_count
from lucos.images.blobs.maintenance.copy_count import CopyCount
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.tree import FANOUT
from lucos.images.peers import Peer
from lucos.images.stores import FileStore
from lucos.images.stores.base import GENERATION
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.monitoring.doctor.probes import RedundancyProbe
from lucos.storage import protocol
from lucos.storage.workers.fork_server import ForkServer
from support.images.memory_store import MemoryStore
from support.images.nbd_client import Client
from support.ports import free_port


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(upkeep, "POLL_S", 0.1)
    monkeypatch.setattr(copy_counter, "POLL_S", 0.1)
    monkeypatch.setattr(copy_counter, "ANSWER_S", PATIENCE_S)
    port, hosts = free_port(), []

    def start(number, stores=(), replicas=1):
        hosts.append(host := Host(tmp_path, number, port))
        if stores:
            urls = tuple(f"luc://127.0.0.{each}:{port}" for each in stores)
            host.settings = replace(host.settings, stores=urls, replicas=replicas)
        host.start()
        return host

    yield start
    for host in hosts:
        host.stop()


def ask(host, request):
    return control.ask(host.settings.folder, request)


def disk_of(host):
    return ask(host, protocol.ListDisks())[0][0]


def count_of(host):
    return ask(host, protocol.StoreHealth(fresh=True))


def introduce(host, other):
    ask(host, protocol.Know([Peer(other.settings.node, other.settings.listen, other.settings.port)]))


def test_a_new_replica_after_a_backup_is_not_safe_before_the_store_is_repaired(start, monkeypatch):
    monkeypatch.setattr(Repairer, "poll", lambda _: None)  # as in the ten minutes after a host's loss
    h2, h1, data = start(2), start(1), os.urandom(CHUNK)
    with closing(h1.settings.open_blobs()) as blobs:
        make_image(blobs, "debian")
    introduce(h1, h2)
    ask(h1, protocol.Attach("a1", "debian", "shop.db", replicated=True))
    with Client(str(h1.settings.socket)) as guest:
        guest.choose("a1")
        assert not guest.ask(nbd.WRITE, 0, CHUNK, data).error
    ask(h1, protocol.Save("a1", "shop.db", "debian"))
    wait_until(lambda: not disk_of(h1).at_risk, PATIENCE_S, "a safe disk")

    h3 = start(3)
    h2.stop()
    introduce(h1, h3)
    wait_until(lambda: disk_of(h1).replica == "h3", PATIENCE_S, "a new replica")
    assert "only on h1" in disk_of(h1).at_risk
    assert count_of(h3).risk("shop.db") == "some of its blocks in the image store are only on h1"

    with closing(h1.settings.open_blobs()) as blobs:
        repair(blobs)
    wait_until(lambda: not disk_of(h1).at_risk, PATIENCE_S, "a safe disk")
    assert not count_of(h3).risk("shop.db")
    with closing(FileStore(h3.folder / "images")) as store:
        assert store.get(ChunkRef(digest(data), 0).key) == data


def test_a_copy_that_a_store_has_lost_is_reported_and_restored(start):
    h2, h1 = start(2), start(1)
    h1.wait_mended("h1", "h2")
    with closing(h1.settings.open_blobs()) as blobs:
        make_image(blobs, "debian")
    assert count_of(h1).problem == ""
    one, two = (ChunkRef(digest(byte * CHUNK), 0).key for byte in (b"\1", b"\2"))
    with (
        closing(FileStore(h1.folder / "images")) as first,
        closing(FileStore(h2.folder / "images")) as second,
    ):
        second.delete([one])
        second.delete([GENERATION])
        wait_until(lambda: second.has([one]), PATIENCE_S, "the repair")
        assert count_of(h1).problem == ""
        for key in (two, GENERATION):
            first.delete([key])
            second.delete([key])
    assert count_of(h1).problem == "debian: some of its blocks in the image store have no readable copy"

    config = AgentConfig(
        agent=Identity("h1", "127.0.0.1", state_dir=str(h1.folder)), images=Images(h1.settings.stores)
    )
    assert "no readable copy" in RedundancyProbe(config).measure().store.risk("debian")


class AskedStore(MemoryStore):
    asked = 0

    def has(self, keys):
        self.asked += len(keys := [*keys])
        return super().has(keys)


def test_a_count_asks_only_for_what_is_new_also_after_a_restart(tmp_path, monkeypatch):
    stores = {b"a": AskedStore("a"), b"b": AskedStore("b")}
    with closing(Blobs([*stores.values()], BlobSettings(replicas=2), MemoryStore("home"))) as blobs:
        chunks = [(index * FANOUT * 16, os.urandom(4096)) for index in range(32)]
        blob = blobs.create(4 * FANOUT**2 * 4096, chunk_bytes=4096, chunks=chunks)
        first, count = blobs.latest(blob), CopyCount(blobs)
        count.stores = stores
        assert not count.count([first], until_s=-inf)
        assert count.placements(first) is None
        assert any(count.count([first], until_s=-inf) for _ in range(5))
        count.save(tmp_path / "count")

        blobs.write(blob, 0, b"new")
        second, count = blobs.latest(blob), CopyCount(blobs)
        count.load(tmp_path / "count")
        count.stores, stores[b"a"].asked = stores, 0
        assert count.count([first, second], inf)
        assert stores[b"a"].asked == 4, "one chunk, and the three nodes above it"
        assert count.placements(second) == {frozenset(stores)}

        stores[b"b"].delete([blobs.versions.shelf.chunk(blob, first.number)])
        monkeypatch.setattr(copy_count, "RECOUNT_S", -1.0)
        count.next_pass()
        assert count.count([second], inf)
        assert frozenset([b"a"]) in count.placements(second), "a part of the tree has one copy"


def test_stores_that_the_configuration_lists_are_counted(start):
    h1, h2 = (start(number, stores=(1, 2), replicas=2) for number in (1, 2))
    with closing(h1.settings.open_blobs()) as blobs:
        make_image(blobs, "debian")
        assert count_of(h1).problem == count_of(h2).problem == ""
        blobs.records.home.delete([ChunkRef(digest(b"\1" * CHUNK), 0).key, GENERATION])
        assert "only on luc://127.0.0.2" in count_of(h2).risk("debian")
        repair(blobs)
    assert count_of(h2).problem == ""
    h1.stop()
    assert count_of(h2).risk("debian")
    with closing(h2.settings.open_blobs()) as blobs:
        assert blobs.open(Catalogue(blobs).get("debian").blob).read(0, CHUNK) == b"\1" * CHUNK


def test_a_count_survives_the_garbage_collection_of_its_version():
    stores, home = {b"a": MemoryStore("a")}, MemoryStore("home")
    with closing(Blobs([*stores.values()], BlobSettings(), home)) as blobs:
        make_image(blobs, "debian")
        version = blobs.latest(Catalogue(blobs).get("debian").blob)
        Catalogue(blobs).remove("debian")
        collect(blobs)
    with closing(Blobs([*stores.values()], BlobSettings(), home)) as blobs:
        count = CopyCount(blobs)
        count.stores = stores
        assert count.count([version], inf)
        assert count.placements(version) == {frozenset()}


def test_a_stopped_disk_is_at_risk_without_the_host_of_its_replica(start):
    h2, h1 = start(2), start(1)
    with closing(h1.settings.open_blobs()) as blobs:
        make_image(blobs, "debian")
    introduce(h1, h2)
    ask(h1, protocol.Attach("a1", "debian", "shop.db", replicated=True))
    with Client(str(h1.settings.socket)) as guest:
        guest.choose("a1")
        assert not guest.ask(nbd.WRITE, 0, CHUNK, os.urandom(CHUNK)).error
    wait_until(lambda: not disk_of(h1).at_risk, PATIENCE_S, "a safe disk")
    ask(h1, protocol.Shut("a1"))
    assert (disk_of(h1).replica, disk_of(h1).at_risk) == ("h2", "")
    h2.stop()
    ask(h1, protocol.Know([]))
    assert disk_of(h1).at_risk == "its replica is on h2, which does not answer"


def test_a_running_disk_returns_a_chunk_that_all_stores_have_lost(start):
    h2, h1, data = start(2), start(1), os.urandom(CHUNK)
    with closing(h1.settings.open_blobs()) as blobs:
        make_image(blobs, "debian")
    introduce(h1, h2)
    ask(h1, protocol.Attach("a1", "debian", "shop.db", replicated=True))
    with Client(str(h1.settings.socket)) as guest:
        guest.choose("a1")
        assert not guest.ask(nbd.WRITE, 0, CHUNK, data).error
    ask(h1, protocol.Save("a1", "shop.db", "debian"))
    h1.wait_mended("h1", "h2")
    for key in (ChunkRef(digest(data), 0).key, GENERATION):
        for host in (h1, h2):
            with closing(FileStore(host.folder / "images")) as store:
                store.delete([key])
    assert count_of(h1).risk("shop.db") == copy_counter.NO_COPY
    wait_until(lambda: not disk_of(h1).at_risk, PATIENCE_S, "a safe disk")


def test_a_service_starts_on_a_full_drive_and_serves_its_disks_once_there_is_space(start, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    h1 = start(1)
    with closing(h1.settings.open_blobs()) as blobs:
        make_image(blobs, "debian")
    ask(h1, protocol.Attach("a1", "debian", "shop.db"))
    h1.stop()
    with closing(ForkServer()) as forks:
        forks.load()
        limits = prlimit(forks._pid, RLIMIT_FSIZE, (0, RLIM_INFINITY))  # workers cannot write either
        with monkeypatch.context() as patch:
            for call in ("fsync", "fdatasync"):
                patch.setattr(os, call, full)
            h1.start(forks)
            assert ask(h1, protocol.Names()) == []
        prlimit(ask(h1, protocol.Workers())["a1"], RLIMIT_FSIZE, limits)
        wait_until(lambda: ask(h1, protocol.Names()) == ["a1"], PATIENCE_S, "the disk")
        h1.stop()
