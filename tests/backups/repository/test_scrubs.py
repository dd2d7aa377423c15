"""Scrubs find bit rot in stores and backup targets, and repair it from any good copy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance import scrub
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores import StoreAway
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import backup_jobs as backups
from lucos.storage import protocol
from lucos.storage.image_operations import ImageOperations
from lucos.storage.library import Library
from lucos.storage.programs.backup import perform
from lucos.storage.repository import Damaged, Repository, Target, new_key, verify, writer
from lucos.storage.repository.repository import Source, quiet
from lucos.storage.settings import ServiceSettings
from support.images.backups import CHUNK, Site, bad_sector, content, flip, locate, noise, packed_store

ROTTEN = noise(("monday", 3))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Blobs([packed_store(tmp_path / "a")])) as blobs:
        yield Site(tmp_path, blobs)


def settings_of(site: Site) -> ServiceSettings:
    stores = tuple(each.store.name for each in site.blobs.providers.all)
    settings = ServiceSettings("h1", site.folder / "disks", site.folder / "nbd", "127.0.0.1", 0, stores)
    settings.targets.add([site.target])
    return settings


def scrub_target(site: Site, parts: int = 1, cursor: str = "") -> verify.Verified:
    return perform(settings_of(site), protocol.ScrubTarget("job", site.target, parts, cursor), quiet)


def scrub_store(site: Site) -> str:
    perform(settings_of(site), protocol.ScrubStore("job", whole=True), quiet)
    return scrub.trouble(site.blobs.records.home)


def damage(monkeypatch: pytest.MonkeyPatch, fault: str, pack: Path, offset: int) -> None:
    if fault == "EIO":
        bad_sector(monkeypatch, pack, offset)
    elif fault == "flip":
        flip(pack, offset)
    else:
        pack.unlink()


def delete_image(site: Site) -> None:
    Catalogue(site.blobs).remove("db")
    collect(site.blobs)


@pytest.mark.parametrize("fault", ["flip", "EIO", "lost"])
def test_a_target_is_repaired_from_the_store(site: Site, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    disk = site.write("monday", range(10))
    monday, before = site.back_up(disk), {*site.packs()}
    damage(monkeypatch, fault, site.packs()[0], 9000)
    found = scrub_target(site)
    assert (found.damaged, found.repaired) == ({}, 10 if fault == "lost" else 1)
    (replacement,) = {*site.packs()} - before
    flip(replacement, -1)
    assert [scrub_target(site).repaired for _ in range(2)] == [1, 0]
    with site.open() as repository:
        repository.prune()
        site.check(monday, disk)
        repository.remove([monday.id])
        repository.prune()
    assert not [*site.packs(), *site.nas.glob("damage/*")]


def test_a_target_is_repaired_from_another_target(site: Site) -> None:
    disk, far = site.write("monday", range(10)), Target(str(site.folder / "far"), new_key())
    monday = site.back_up(disk)
    Repository.create(far)
    with Repository.open(far) as repository:
        repository.write("shop", {"db": Source(disk)})
    delete_image(site)
    site.packs()[0].unlink()
    assert [*scrub_target(site).damaged] == [monday.id]
    settings_of(site).targets.add([far])
    assert scrub_target(site).repaired == 10
    with site.open() as repository:
        assert not repository.damaged()


@pytest.mark.parametrize("pack", [0, 1], ids=["data", "pages"])
def test_a_failed_read_makes_the_next_backup_send_again_which_repairs_the_older(
    site: Site, pack: int
) -> None:
    disk = site.write("monday", range(10))
    monday = site.back_up(disk)
    flip(site.packs()[pack], -1)
    with site.open() as repository, pytest.raises(Damaged):
        repository.export(monday, "db", site.folder / "db.raw")
    tuesday = site.back_up(disk)
    site.check(tuesday, disk)
    with site.open() as repository:
        assert repository.verify().repaired == 1
        repository.remove([tuesday.id])
        repository.prune()
        site.check(monday, disk)
        for note in site.nas.glob("damage/*"):
            flip(note, -1)
        with pytest.raises(Refused, match="nothing was pruned"):
            repository.prune()


def test_chunks_that_no_backup_uses_yet_are_scrubbed_too(site: Site) -> None:
    disk = site.write("monday", range(10))
    with site.open() as repository:
        repository.remove([site.back_up(disk).id])
    flip(site.packs()[0], -1)
    scrub_target(site)
    site.check(site.back_up(disk), disk)


def test_a_share_that_fails_every_read_is_unreachable(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.back_up(site.write("monday", range(10)))
    with site.open() as repository:
        for path in (site.nas / "luc-backups.json", *site.packs()):
            bad_sector(monkeypatch, path, 0)
        with pytest.raises(StoreAway):
            repository.verify()
    assert not (site.nas / "damage").exists()


def test_the_parts_of_a_scrub_cover_the_target(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "PACK_BYTES", CHUNK)
    monkeypatch.setattr(verify, "SCRUB_PACKS_MIN", 1)
    sent_bytes = site.back_up(site.write("monday", range(3))).sent_bytes
    first = scrub_target(site, 2)
    second = scrub_target(site, 2, first.cursor)
    assert first.size_bytes + second.size_bytes == sent_bytes
    assert scrub_target(site, 2, second.cursor) == first
    monkeypatch.setattr(verify, "SCRUB_MAX_S", -1.0)
    assert scrub_target(site, 2, first.cursor) == verify.Verified(1, 0, cursor=first.cursor, timed_out=True)


def test_a_replacement_that_an_earlier_release_has_pruned_is_written_again(site: Site) -> None:
    disk = site.write("monday", range(10))
    monday = site.back_up(disk)
    site.packs()[0].unlink()
    scrub_target(site)
    with site.open() as repository:
        repository.pages.packs.thin(bytes.fromhex(site.packs()[0].name), 0b11)
    assert scrub_target(site).repaired == 2
    site.check(monday, disk)


@pytest.mark.parametrize("fault", ["flip", "EIO", "lost"])
def test_a_store_is_repaired_from_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    stores = [packed_store(tmp_path / name) for name in "ab"]
    with closing(Blobs(stores, BlobSettings(replicas=2))) as blobs:
        site = Site(tmp_path, blobs)
        (ref,) = site.write("monday", range(10)).refs(3, 1)
        assert not scrub_store(site)
        damage(monkeypatch, fault, *locate(stores[0], ROTTEN))
        assert "the drive may be failing" in scrub_store(site)
        assert stores[0].get(ref.key) == ROTTEN


def test_the_disk_service_scrubs_by_itself_and_repairs_from_a_backup(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, store, settings = site.write("monday", range(10)), site.blobs.records.home, settings_of(site)
    expected, position = content(disk), disk.refs(3, 1)[0].hash[0]
    site.back_up(disk)
    flip(*locate(store, ROTTEN))
    monkeypatch.setattr(scrub, "INTERVAL_S", 0.0)
    monkeypatch.setattr(backups, "RETRY_S", 0.0)
    store.put([(scrub.STATE, b'{"next_slice": %d}' % position)])
    with closing(
        backups.BackupJobs(site.blobs, settings.targets, lambda: settings.command("backup"))
    ) as jobs:
        wait_until(jobs.scrub_trouble, PATIENCE_S, "the scrub")
        monkeypatch.undo()
        assert "repaired 1 damaged chunk" in jobs.scrub_trouble()
    assert content(disk) == expected
    assert b'"next_slice":%d,' % (position + 1) in store.get(scrub.STATE)


def test_a_chunk_without_a_good_copy_is_reported_until_its_image_is_deleted(site: Site) -> None:
    site.write("monday", range(10))
    flip(*locate(site.blobs.records.home, ROTTEN))
    assert "could not be repaired" in scrub_store(site)
    delete_image(site)
    assert not scrub.trouble(site.blobs.records.home)


def test_a_restore_reuses_no_rotten_image_until_it_is_repaired_by_hand(site: Site) -> None:
    backup, settings = site.back_up(site.write("monday", range(10))), settings_of(site)
    compare = protocol.CompareDisk("job", site.target, backup.id, "db", "db")
    flip(*locate(site.blobs.records.home, ROTTEN))
    assert not perform(settings, compare, quiet)
    ImageOperations(Library(site.folder, site.blobs), "root").answer(requests.VerifyImages(repair=True))
    assert perform(settings, compare, quiet)
