"""Kept disks become whole in the background. Then their guests read without the store and the registry."""

import random
import shutil
from contextlib import ExitStack, closing
from threading import Event

import pytest
from msgspec.structs import replace
from test_storage_hosts import Host

from lucos.api.answers import Status
from lucos.common.errors import Refused
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.nbd.protocol import FLUSH, READ, WRITE
from lucos.disks.pools.table import PoolTable
from lucos.disks.replicas.secondaries import COUNTED, Secondaries
from lucos.disks.service import control
from lucos.disks.store import background_fetch
from lucos.disks.store.background_fetch import BackgroundFetch, free_share
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.fetched import Fetched, plain
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.stores import FileStore, StoreAway
from lucos.images.stores.base import keys_in
from lucos.lab.processes import wait_until
from lucos.model.conditions import spare_bytes
from lucos.monitoring.doctor.checks.services import judge_fetch
from lucos.storage import protocol
from support.images.nbd_client import Client
from support.ports import free_port

CHUNK = 256 << 10
CHUNKS = {index: random.Random(index).randbytes(CHUNK) for index in (0, 1, 5, 20_000)} | {200: b"z" * CHUNK}
LEAVES = 3
HOLES = {index: bytes(CHUNK) for index in (2, 300, 30_000)}


def make_image(blobs, size_bytes=8 << 30):
    with blobs.protecting():
        blob = blobs.create(size_bytes, chunk_bytes=CHUNK, codec="zstd", chunks=[*CHUNKS.items()])
        Catalogue(blobs).add("debian", blob)
    return blobs.open(blob)


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    for name in ("DELAY_S", "SCAN_S", "GUARD_S", "BUSY_S", "LOSS_S"):
        monkeypatch.setattr(background_fetch, name, 0.02)
    monkeypatch.setattr(background_fetch, "GARBAGE_BYTES", 0)
    monkeypatch.setattr(background_fetch, "REST_FACTOR", 0.0)
    monkeypatch.setattr(background_fetch, "free_share", lambda _: 0.5)
    monkeypatch.setattr("lucos.disks.mirrors.lazy_disk.AWAY_S", 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("replicated", [False, True])
def test_a_restarted_service_reads_a_sparse_terabyte_without_other_hosts(tmp_path, replicated):
    port = free_port()
    far, here = Host(tmp_path, 1, port), Host(tmp_path, 2, port)
    here.settings = replace(here.settings, offered=None, fetch_mibps=100.0)

    def ask(request):
        return control.ask(here.settings.folder, request)

    def wait_whole():
        wanted = {"kept": "whole", "fresh": ""}
        wait_until(lambda: {d.disk: d.fetched for d in ask(protocol.ListDisks())[0]} == wanted, 60.0, "whole")

    with ExitStack() as stack:
        for host in (far, here):
            host.start()
            stack.callback(host.stop)
        with closing(far.settings.open_blobs()) as blobs:
            make_image(blobs, 1 << 40)
        ask(protocol.Attach("kept", "debian", "shop.db", replicated=replicated))
        ask(protocol.Attach("fresh", "debian", "shop.web", fresh=True))
        wait_whole()
        with Client(str(here.settings.socket)) as guest:
            guest.choose("kept")
            assert not guest.ask(WRITE, CHUNK, 4096, b"a" * 4096).error
            ask(protocol.Save("kept", "shop.db", "debian"))
            assert not guest.ask(WRITE, 5 * CHUNK, 4096, b"b" * 4096).error
            assert not guest.ask(FLUSH).error
        wait_whole()
    here.settings = replace(here.settings, registry=(f"http://127.0.0.1:{port}",))  # where `far` was
    with ExitStack() as stack:
        here.start()
        stack.callback(here.stop)
        written = {1: b"a" * 4096 + CHUNKS[1][4096:], 5: b"b" * 4096 + CHUNKS[5][4096:]}
        with Client(str(here.settings.socket)) as guest:
            guest.choose("kept")
            for index, data in (CHUNKS | HOLES | written).items():
                assert guest.ask(READ, index * CHUNK, CHUNK).data == data, index
        wait_whole()
        with Client(str(here.settings.socket)) as guest:
            guest.choose("fresh")
            guest.sock.settimeout(600)  # the worker waits for the store for the whole `AWAY_S`
            assert guest.ask(READ, 200 * CHUNK, CHUNK).error


class Clones:
    """Two disks of one image."""

    def __init__(self, folder, stack):
        self.folder, self.store = folder, FileStore(folder / "store")
        self.blobs = stack.enter_context(closing(Blobs([self.store])))
        self.fetched = self.blobs.fetched = stack.enter_context(closing(Fetched(folder / "fetched")))
        self.base = make_image(self.blobs)
        for name in "ab":
            self.create(f"guests/{name}")
        self.guest_waits, self.polls = Event(), 0
        self.guest_waits.set()
        self.fetch = BackgroundFetch(folder / "guests", self.blobs, self.fetched, self.busy, 1e9)
        stack.callback(self.fetch.close)

    def create(self, name):
        Mirror.create(self.folder / name, self.blobs, self.base, MirrorSettings(learn=False)).close()

    def busy(self):
        self.polls += 1
        return self.guest_waits.is_set()

    def cached(self):
        return len(keys_in(self.fetched.store, "chunks/"))

    def wait(self, text):
        self.guest_waits.clear()
        wait_until(lambda: all(text in self.fetch.status(n, self.base.version) for n in "ab"), 60.0, text)

    def check(self, name):
        with closing(Mirror.open(self.folder / name, self.blobs)) as mirror:
            for index, data in (CHUNKS | HOLES).items():
                assert mirror.read_surely(index * CHUNK, CHUNK) == data


@pytest.fixture
def clones(tmp_path):
    with ExitStack() as stack:
        yield Clones(tmp_path, stack)


def test_guests_come_first_and_clones_and_replicas_share_one_copy(clones):
    wait_until(lambda: clones.polls > 5, 60.0, "pauses")
    assert not clones.cached()
    clones.create("replicas/c")
    (clones.folder / "replicas/c" / COUNTED).touch()
    clones.wait("whole")
    wait_until(lambda: len(keys_in(clones.fetched.store, "maps/")) == 3, 60.0, "the replica")
    assert clones.cached() == len(CHUNKS) + LEAVES
    clones.store.delete(keys_in(clones.store, "chunks/"))
    clones.check("guests/a")
    clones.check("replicas/c")


def test_the_space_goes_back_to_guests(clones, monkeypatch):
    clones.wait("whole")
    monkeypatch.setattr(background_fetch, "free_share", lambda _: 0.1)
    wait_until(lambda: clones.cached() == LEAVES, 60.0, "eviction")
    clones.wait("of the default pool is free")
    clones.create("replicas/c")
    (clones.folder / "replicas/c" / COUNTED).touch()
    wait_until(lambda: (it := clones.fetch.report()).full and it.incomplete == 3, 60.0, "the replica")
    assert clones.fetch.report().replicas == {"c": "0 %: under 20 % of the default pool is free"}
    assert [it.status for it in judge_fetch(clones.fetch.report())] == [Status.WARNING]
    clones.check("guests/a")
    monkeypatch.setattr(background_fetch, "free_share", lambda _: 0.5)
    clones.wait("whole")
    assert clones.cached() == len(CHUNKS) + LEAVES
    wait_until(lambda: not judge_fetch(clones.fetch.report()), 60.0, "the end of the warning")


def cut_off(*_):
    raise StoreAway("the store is cut off")


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["the drive is full", "the disks have left"])
def test_last_copies_stay_and_repair_the_store(clones, monkeypatch, reason):
    clones.wait("whole")
    (lost,), (damaged,) = clones.base.refs(200, 1), clones.base.refs(1, 1)
    clones.store.delete([lost.key])
    clones.store.put([(damaged.key, bytes(CHUNK))], vouch=False)
    clones.fetched.store.put([(plain(bytes(32)).key, b"garbage")])
    if reason == "the drive is full":
        monkeypatch.setattr(background_fetch, "free_share", lambda _: 0.1)
        wait_until(lambda: clones.cached() == 2 + LEAVES, 60.0, "eviction")
    else:
        monkeypatch.setattr(background_fetch, "GONE_S", 0.0)
        for name in "ab":
            Mirror.delete(clones.folder / "guests" / name, clones.blobs)
        wait_until(lambda: clones.cached() == 2 and not clones.fetched.maps, 60.0, "a sweep")
    assert {*repair(clones.blobs).lost} == {lost.key, damaged.key}
    wait_until(lambda: len(clones.store.has([lost.key, damaged.key])) == 2, 60.0, "the refill")
    assert {index: clones.base.read(index * CHUNK, CHUNK) for index in CHUNKS} == CHUNKS


@pytest.mark.slow
def test_nothing_is_evicted_or_promised_while_the_store_is_unreachable(clones, monkeypatch):
    clones.wait("whole")
    monkeypatch.setattr("lucos.images.blobs.providers.AVOIDED_S", 0.0)
    with monkeypatch.context() as cut:
        for method in ("has", "get", "list", "read_into"):
            cut.setattr(clones.store, method, cut_off)
        monkeypatch.setattr(background_fetch, "free_share", lambda _: 0.1)
        wait_until(lambda: not clones.fetched.reclaimable_bytes(clones.folder), 60.0, "an attempt")
        clones.check("guests/a")
    wait_until(lambda: not clones.fetched.packs(), 60.0, "eviction")


@pytest.mark.parametrize("renewed", [False, True])
def test_a_cut_right_after_saves_blocks_no_read_even_after_a_restart(clones, monkeypatch, renewed):
    clones.wait("whole")
    clones.guest_waits.set()
    if not renewed:
        clones.fetch.close()
    with closing(Mirror.open(clones.folder / "guests/a", clones.blobs)) as mirror:
        for index in (5, 301):
            mirror.write(index * CHUNK, b"a" * 4096)
            root = mirror.commit(marked=lambda at=index * CHUNK: mirror.write(at, b"b" * 4096)).root
    if renewed:
        wait_until(lambda: root in [it.root for it in clones.fetched.maps.values()], 60.0, "a new map")
        clones.fetch.close()
    for method in ("has", "get", "list", "read_into"):
        monkeypatch.setattr(clones.store, method, cut_off)
    with (
        closing(Blobs([clones.store])) as blobs,
        closing(Fetched(clones.folder / "fetched")) as blobs.fetched,
    ):
        written = {5: b"b" * 4096 + CHUNKS[5][4096:], 301: (b"b" * 4096).ljust(CHUNK, b"\0")}
        with closing(Mirror.open(clones.folder / "guests/a", blobs)) as mirror:
            for index, data in (CHUNKS | HOLES | written).items():
                assert mirror.read_surely(index * CHUNK, CHUNK) == data, index


def test_a_lost_chunk_holds_up_no_other_leaf_and_a_damaged_copy_is_replaced(clones):
    (ref,) = clones.base.refs(0, 1)
    clones.store.delete([ref.key])
    clones.wait("66 %: failing")
    clones.fetched.store.put([(plain(ref.hash).key, bytes(CHUNK))], vouch=False)
    clones.store.put([(ref.key, CHUNKS[0])])
    clones.wait("whole")
    clones.check("guests/a")
    clones.wait("whole")
    assert clones.fetched.store.get(ref.key) == CHUNKS[0]


def test_chunks_stay_while_a_disk_needs_them(clones, monkeypatch):
    clones.wait("whole")
    clones.guest_waits.set()
    monkeypatch.setattr(background_fetch, "GONE_S", 0.0)
    for name, maps, left in (("a", 1, len(CHUNKS) + LEAVES), ("b", 0, 0)):
        Mirror.delete(clones.folder / "guests" / name, clones.blobs)
        wait_until(lambda maps=maps: len(clones.fetched.maps) == maps, 60.0, "a sweep")
        assert clones.cached() == left


def write_and_commit(clones):
    with closing(Mirror.open(clones.folder / "guests/a", clones.blobs)) as mirror:
        mirror.write(3 * CHUNK, b"a" * CHUNK)
        mirror.commit()
        return mirror.known_base


def test_a_stale_map_still_leads_to_cached_chunks(clones):
    clones.wait("whole")
    clones.fetch.close()
    version = write_and_commit(clones)
    for mirror in clones.fetched.maps:
        assert clones.fetched.over(mirror, clones.blobs.snapshot(version)).read(3 * CHUNK, 1) == b"a"
    clones.store.delete(keys_in(clones.store, "chunks/"))
    clones.check("guests/a")


def test_a_map_follows_a_commit_while_guests_wait(clones):
    clones.wait("whole")
    clones.guest_waits.set()
    version, maps = write_and_commit(clones), clones.fetched.maps
    wait_until(lambda: any(it.root == version.root for it in maps.values()), 20.0, "a new map")
    (mirror,) = (mirror for mirror in maps if maps[mirror].root == version.root)
    base = clones.blobs.snapshot(version)
    base.tree = base.tree._replace(load=lambda *_: pytest.fail("the store is cut off"))
    clones.store.delete(keys_in(clones.store, "chunks/"))
    for index, data in (CHUNKS | HOLES).items():
        assert clones.fetched.over(mirror, base).read(index * CHUNK, CHUNK) == data


def test_a_rate_of_zero_frees_the_packs(clones):
    clones.wait("whole")
    clones.fetch.close()
    fetched, packs = clones.fetched, clones.folder / "fetched/packs"
    with closing(BackgroundFetch(clones.folder / "guests", clones.blobs, fetched, clones.busy, 0)):
        wait_until(lambda: not (clones.cached() or fetched.maps or any(packs.glob("*.pack"))), 20.0, "space")
    clones.check("guests/a")


@pytest.mark.slow
def test_a_sweep_spares_disks_that_are_absent_for_a_moment(clones, monkeypatch):
    clones.wait("whole")
    clones.guest_waits.set()
    for name in "ab":
        (clones.folder / "guests" / name).rename(clones.folder / name)
    clones.wait("0 %")
    monkeypatch.setattr(background_fetch, "SWEEP_S", 0.0)
    unused = plain(bytes(32)).key
    for _ in range(2):  # so the first sweep has ended
        clones.fetched.store.put([(unused, b"x")])
        wait_until(lambda: not clones.fetched.store.has([unused]), 60.0, "a sweep")
    assert (clones.cached(), len(clones.fetched.maps)) == (len(CHUNKS) + LEAVES, 2)


def test_reserved_blocks_do_not_make_a_drive_look_full(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(total=250, used=40, free=40)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert free_share(tmp_path) == 0.5


def fill_drive(folder, monkeypatch):
    usage = shutil.disk_usage(folder)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=spare_bytes(usage.total)))


def test_a_replica_may_take_the_space_of_the_cache(clones, monkeypatch):
    clones.wait("whole")
    fill_drive(clones.folder, monkeypatch)
    guests = clones.folder / "guests"
    with closing(
        Secondaries(clones.folder / "replicas", guests, clones.blobs, PoolTable(guests))
    ) as replicas:
        replicas._create("a" * 16, clones.base.version, len(CHUNKS) * CHUNK, "default")
        with pytest.raises(Refused, match="has space for"):
            replicas._create("b" * 16, clones.base.version, 2 * len(CHUNKS) * CHUNK, "default")


@pytest.mark.slow
def test_placement_and_the_image_store_count_the_cache_as_free(tmp_path, monkeypatch):
    host = Host(tmp_path, 1, free_port())
    host.settings = replace(host.settings, fetch_mibps=100.0)
    with closing(Fetched(host.settings.folder.with_name("fetched"))) as fetched:
        fetched.store.put([(plain(bytes(32)).key, CHUNKS[0])])
    with ExitStack() as stack:
        host.start()
        stack.callback(host.stop)
        fill_drive(tmp_path, monkeypatch)
        assert CHUNK <= control.ask(host.settings.folder, protocol.ListDisks())[2] < 2 * CHUNK
        usage = shutil.disk_usage(tmp_path)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=2 * usage.free))
        for settings in (host.settings, replace(host.settings, offered=None)):
            with closing(settings.open_blobs()) as blobs:
                assert CHUNK <= blobs.providers.free_bytes(1) < 2 * CHUNK
