"""Restored images are read at once, on any host, and their data follows into the store."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from threading import Event, Thread

import pytest

from lucos.common.errors import AlreadyExists, Refused, UnknownObject
from lucos.disks.guest.nvram import Nvram
from lucos.disks.mirrors import Mirror
from lucos.disks.service import control
from lucos.images.blobs import Blobs, BlobSettings, Snapshot
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import FileStore, StoreAway, StoreFailed
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.backups.follower import Follower
from lucos.storage.backups.images import is_same, restore_disk, sources
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.backups.restores import Restore, restores_in, with_restores
from lucos.storage.daemon import ServiceSettings, serve
from lucos.storage.repository import Damaged, Target, new_key
from lucos.storage.repository.packs import Packs
from support.images.backups import BRANCH, CHUNK, Site, content, flip, noise
from support.images.memory_store import MemoryStore
from support.ports import free_port

SPREAD = [*range(20), 300, 2 * BRANCH + 5]


class Luc:
    """Another cluster, with an empty store."""

    def __init__(self, folder: Path, *, shared: bool) -> None:
        self.targets = KnownTargets(folder / "targets")
        self._stores = [MemoryStore(name) for name in "abc"[: 3 if shared else 1]]
        self._records = MemoryStore("records") if shared else None
        self.opened: list[Blobs] = []

    def host(self) -> Blobs:
        settings = BlobSettings(replicas=min(2, len(self._stores)))
        self.opened.append(with_restores(Blobs(self._stores, settings, self._records), self.targets))
        return self.opened[-1]

    def restore(self, site: Site, backup: str, image: str = "copy") -> Restore:
        self.targets.add([site.target])
        restore = restore_disk(self.host(), site.target, backup, "db", image)
        assert restore
        return restore

    def open(self, image: str = "copy") -> Snapshot:
        blobs = self.host()
        return blobs.snapshot(Catalogue(blobs).resolve(image).version)


@pytest.fixture(params=[False, True], ids=["one store", "hosts that share"])
def luc(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Luc]:
    luc = Luc(tmp_path, shared=request.param)
    yield luc
    for blobs in luc.opened:
        blobs.close()


def test_a_guest_works_before_its_data_is_there(site: Site, luc: Luc, tmp_path: Path) -> None:
    disk = site.write("monday", SPREAD)
    Nvram(site.blobs).keep({"tpm": b"sealed"}, disk.version)
    with site.open() as repository:
        backup = repository.write("shop", sources(site.blobs, {"db": "db@2"}))
    restore, blobs = luc.restore(site, backup.id), luc.host()
    assert luc.restore(site, backup.id) == restore
    image, version = Catalogue(blobs).resolve("copy")
    assert (image.about, Nvram(blobs).of("copy", version)) == (
        {"of": "vm", "firmware": "uefi"},
        {"tpm": b"sealed"},
    )
    assert content(luc.open()) == content(disk)
    with closing(Mirror.create(tmp_path / "guest", blobs, luc.open())) as guest:
        guest.write(3 * CHUNK + 7, memoryview(b"new"))
        guest.commit()
    expected = content(site.blobs.open(site.blob, site.blobs.write(site.blob, 3 * CHUNK + 7, b"new")))
    # None of this takes anything from it.
    with suppress(StoreFailed):
        collect(blobs)
    with pytest.raises(Refused, match="being restored"):
        verify(blobs)
    with site.open() as repository:
        repository.remove([backup.id])
        assert [each.kind for each in repository.prune().waiting_for] == ["restore"]
        Follower(luc.host(), restore, luc.targets).run()
        assert repository.prune().freed_bytes == backup.sent_bytes
    shutil.rmtree(site.nas)
    collect(blobs)
    assert not restores_in(blobs)
    assert not verify(blobs).damages
    assert (content(luc.open()), content(luc.open("copy@1"))) == (expected, content(disk))


@pytest.mark.parametrize("chunks", [0, 3, 200])
def test_small_disks_come_back_too(site: Site, luc: Luc, chunks: int) -> None:
    with site.blobs.protecting():
        blob = site.blobs.create(chunks * CHUNK, chunk_bytes=CHUNK)
        Catalogue(site.blobs).add("small", blob)
    if chunks:
        site.blobs.append(blob, b"the end")
    disk = site.blobs.open(blob)
    restore = luc.restore(site, site.back_up(disk).id)
    assert content(luc.open()) == content(disk)
    Follower(luc.host(), restore, luc.targets).run()
    assert content(luc.open()) == content(disk)


def test_the_first_read_costs_the_same_for_any_disk(
    site: Site, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = site.back_up(site.write("a", [0]))
    large = site.back_up(site.write("b", range(BRANCH, 3 * BRANCH, 512)))
    read, counts = Packs.read, []

    def counted(packs: Packs, wanted: list[object]) -> object:
        counts[-1] += len(wanted)
        return read(packs, wanted)

    monkeypatch.setattr(Packs, "read", counted)
    for backup in (small, large):
        counts.append(0)
        restore = luc.restore(site, backup.id, backup.id)
        assert luc.open(backup.id).read(0, CHUNK) == noise(("a", 0))
        luc.host().records.delete([restore.key])
    assert counts[0] == counts[1]


def test_a_restore_waits_for_its_target_and_names_damage(site: Site, luc: Luc) -> None:
    disk = site.write("monday", SPREAD)
    restore, blobs = luc.restore(site, site.back_up(disk).id), luc.host()
    site.nas.rename(site.nas.with_name("away"))
    with pytest.raises(StoreAway, match="yet to come from a backup"):
        luc.open().read(0, CHUNK)
    with pytest.raises(UnknownObject):
        Follower(blobs, restore, luc.targets).run()
    site.nas.with_name("away").rename(site.nas)
    pack = site.packs()[0]
    flip(pack, -1)
    with pytest.raises(Damaged):
        Follower(blobs, restore, luc.targets).run()
    assert pack.name in restores_in(blobs)[0].state.error
    with pytest.raises(StoreFailed, match=pack.name):
        luc.open().read(SPREAD[-1] * CHUNK, CHUNK)
    assert luc.open().read(0, 20 * CHUNK) == disk.read(0, 20 * CHUNK)
    flip(pack, -1)
    Follower(blobs, restore, luc.targets).run()
    assert content(luc.open()) == content(disk)


def test_the_store_has_no_key_and_a_target_may_move(site: Site, luc: Luc) -> None:
    disk = site.write("monday", SPREAD)
    restore, blobs = luc.restore(site, site.back_up(disk).id), luc.host()
    assert site.target.key.encode() not in b"".join(blobs.records.objects(restore.key).values())
    luc.targets.keep_only([], lambda: [restore.place])
    assert luc.open().read(0, CHUNK) == disk.read(0, CHUNK)
    luc.targets.keep_only([], list)
    with pytest.raises(StoreAway, match="does not have the key"):
        luc.open().read(CHUNK, CHUNK)
    moved = Target(str(site.nas.rename(site.nas.with_name("moved"))), site.target.key)
    luc.targets.add([site.target])
    luc.targets.keep_only([moved], lambda: [restore.place])
    Follower(blobs, restore, luc.targets).run()
    assert content(luc.open()) == content(disk)


def test_the_data_waits_while_the_store_is_nearly_full(
    site: Site, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = site.write("monday", SPREAD)
    restore, blobs = luc.restore(site, site.back_up(disk).id), luc.host()
    monkeypatch.setattr(MemoryStore, "free_bytes", lambda _: CHUNK)
    with pytest.raises(StoreFailed, match="nearly full"):
        Follower(blobs, restore, luc.targets).run()
    assert content(luc.open()) == content(disk)
    monkeypatch.undo()
    Follower(blobs, restore, luc.targets).run()


def test_an_image_is_compared_with_its_backup(site: Site) -> None:
    disk = site.write("monday", SPREAD)
    saved = site.back_up(disk).disks["db"]
    with site.open() as repository:
        versions = disk, site.write("tuesday", [3 * BRANCH - 1]), site.write("friday", [1])
        assert [is_same(each, repository.pages, saved) for each in versions] == [True, False, False]


def test_data_follows_for_a_clone_and_not_for_nobody(site: Site, luc: Luc) -> None:
    disk = site.write("monday", SPREAD)
    backup, blobs = site.back_up(disk), luc.host()
    catalogue = Catalogue(blobs)
    restore = luc.restore(site, backup.id)
    catalogue.remove("copy")
    Follower(blobs, restore, luc.targets).run()
    assert not restores_in(blobs)
    stored = [entry.key for provider in blobs.providers.all for entry in provider.store.list("chunks/")]
    assert not any(ref.hash.hex() in key for ref in disk.refs(0, 20) for key in stored)
    restore = luc.restore(site, backup.id)
    with blobs.protecting():
        catalogue.add("clone", blobs.clone(restore.blob))
    catalogue.remove("copy")
    with pytest.raises(AlreadyExists):
        luc.restore(site, backup.id, "clone")
    Follower(blobs, restore, luc.targets).run()
    collect(blobs)
    assert content(luc.open("clone")) == content(disk)


@pytest.mark.parametrize("cloned", [False, True], ids=["given up", "needed by a clone"])
def test_a_failed_restore_beside_a_lost_chunk_of_another_image(site: Site, luc: Luc, cloned: bool) -> None:
    restore, blobs = luc.restore(site, site.back_up(site.write("monday", SPREAD)).id), luc.host()
    catalogue = Catalogue(blobs)
    with blobs.protecting():
        catalogue.add("other", other := blobs.create(CHUNK, chunk_bytes=CHUNK, chunks=[(0, noise("other"))]))
        if cloned:
            catalogue.add("clone", blobs.clone(restore.blob))
    for provider in blobs.providers.all:
        provider.store.delete([blobs.open(other).refs(0, 1)[0].key])
    flip(site.packs()[0], -1)
    with pytest.raises(Damaged):
        Follower(blobs, restore, luc.targets).run()
    assert blobs.awaits_restore()
    assert not blobs.awaits_restore(failed=False)  # so it delays no repair
    catalogue.remove("copy")
    with pytest.raises(Damaged) if cloned else nullcontext():
        Follower(blobs, restore, luc.targets).run()
    if cloned:
        assert restores_in(blobs)
    else:
        assert [damage.images for damage in verify(blobs).damages] == [("other@1",)]


@pytest.mark.parametrize("luc", [True], ids=["hosts that share"], indirect=True)
def test_a_restore_brings_a_clones_lost_tree_nodes_before_it_ends(
    site: Site, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = site.write("monday", SPREAD)
    restore, blobs = luc.restore(site, site.back_up(disk).id), luc.host()
    with monkeypatch.context() as crash:  # all is copied, and the record stays
        crash.setattr(blobs.records, "delete", lambda _: None)
        Follower(blobs, restore, luc.targets).run()
    with blobs.protecting():
        Catalogue(blobs).add("clone", blobs.clone(restore.blob))
    Catalogue(blobs).remove("copy")
    for provider in blobs.providers.all:
        provider.store.delete([blobs.versions.shelf.chunk(restore.graft, 1)])
    Follower(luc.host(), restore, luc.targets).run()
    assert content(luc.open("clone")) == content(disk)


@contextmanager
def serving(settings: ServiceSettings) -> Iterator[None]:
    ended = Event()
    service = Thread(target=serve, args=(settings, ended))
    service.start()
    try:
        wait_until(lambda: control.answers(settings.folder), 120.0, "the service answering")
        yield
    finally:
        ended.set()
        service.join()


def test_the_disk_service_backs_up_and_goes_on_with_a_removed_hosts_restore(tmp_path: Path) -> None:
    port = free_port()
    store, folder = tmp_path / "store", tmp_path / "guests"
    settings = ServiceSettings("h1", folder, tmp_path / "disks.sock", "127.0.0.1", port, (str(store),))
    with closing(Blobs([FileStore(store)], node="h2")) as blobs, serving(settings):
        site = Site(tmp_path, blobs)
        disk = site.write("monday", SPREAD)
        backup = control.ask(
            folder, protocol.BackUp("1", site.target, "shop", {"db": "db@2"}, {"ve": b"file"})
        )
        site.check(backup, disk)
        with pytest.raises(Refused, match="wrong key"):
            control.ask(folder, protocol.VerifyBackups("2", Target(site.target.address, new_key())))
        expected = content(disk)
        blobs.providers.all[0].store.delete([entry.key for entry in FileStore(store).list("chunks/")])
        restore_disk(blobs, site.target, backup.id, "db", "copy")
        assert [each.node for each in control.ask(folder, protocol.Restores())] == ["h2"]
        with pytest.raises(Refused, match="has yet to get"):
            control.ask(folder, protocol.PruneBackups("3", site.target, [], [restores_in(blobs)[0].session]))
        control.ask(folder, protocol.UseTargets([site.target]))
        control.ask(folder, protocol.ForgetHost("h2"))
        wait_until(lambda: not control.ask(folder, protocol.Restores()), 300.0, "the data following")
        assert content(blobs.open(Catalogue(blobs).get("copy").blob)) == expected


def test_a_restore_replaces_a_rotten_chunk_of_the_store(site: Site, tmp_path: Path) -> None:
    disk = site.write("monday", SPREAD)
    backup, expected = site.back_up(disk), content(disk)
    site.blobs.records.home.put([(disk.refs(3, 1)[0].key, noise("rot"))])
    targets = KnownTargets(tmp_path / "targets")
    targets.add([site.target])
    Follower(site.blobs, restore_disk(site.blobs, site.target, backup.id, "db", "copy"), targets).run()
    assert content(site.blobs.snapshot(Catalogue(site.blobs).resolve("copy").version)) == expected
