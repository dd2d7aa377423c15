"""Backups in a folder: what they send, what the target shows, and what faults do to them."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused, UnknownObject
from lucos.images import mounts
from lucos.images.blobs.intents import Intent
from lucos.images.drive import reserve_bytes
from lucos.images.stores import StoreAway, StoreFailed
from lucos.images.stores.packs import is_local
from lucos.storage.repository import Backup, Damaged, Repository, Target, check_key, new_key, writer
from lucos.storage.repository.repository import Source
from lucos.storage.repository.target import SPARE_BYTES
from support.images.backups import BRANCH, CHUNK, Site, bad_sector, flip, noise

SPREAD = [*range(40), *range(300, 310), 2 * BRANCH + 5]


def at_step(count: int, action: Callable[[], object]) -> Callable[[str, int, int], None]:
    """Runs an action when a backup reaches the given leaf."""
    left = [count]

    def progress(step: str, *_: int) -> None:
        left[0] -= step == "sending"
        if step == "sending" and left[0] == 0:
            action()

    return progress


def test_a_key_is_read_as_people_copy_it() -> None:
    key = "0123-4567-89AB-CDEF-GHJK-MNPQ-RSTV-WXYZ-0123-4567-89AB-CDEF-GHJP-GTQF"
    for typed in (
        key.lower(),
        f"\ufeff{key}\r\n",
        key.replace("-", " \u2013\n"),
        key.replace("0", "O").replace("1", "l"),
        f"nas is a target at /mnt/nas/luc\r\nThis is its key.\r\n{key}\r\n",
    ):
        assert check_key(typed) == key
    for typed, why in (
        (key[:-1], "55 characters"),
        ("2" + key[1:], "typing error"),
        (key[:5] + "U" + key[6:], "group 2"),
        (f"the key of nas\n2{key[1:]}\n", "typing error"),
        (f"{key}\n{new_key()}\n", "112 characters"),
    ):
        with pytest.raises(InputError, match=why):
            check_key(typed)


def test_a_disk_comes_back_as_a_file_and_the_target_shows_nothing_of_it(site: Site, tmp_path: Path) -> None:
    secret = b"card 4111 1111 1111 1111 " * 400
    blob = site.blobs.create(1 << 20, codec="lz4")
    site.blobs.append(blob, secret)
    site.blobs.write(blob, 3 << 20, noise(1, 777))  # a short chunk lies in the middle now
    disk = site.blobs.open(blob)
    with site.open() as repository:
        documents = {"payroll.luc": secret, "empty": b"", "large": noise(2, 600_000)}
        made = repository.write("payroll", {"payroll.db": Source(disk)}, documents, {"owner": "payroll"})
    with Repository.open(site.target) as laptop:
        assert laptop.backups() == [made]
        assert {name: laptop.document(made, name) for name in documents} == documents
        laptop.export(made, "payroll.db", tmp_path / "disk.raw")
    assert (tmp_path / "disk.raw").read_bytes() == disk.read(0, disk.size_bytes)
    shown = b"".join(
        os.fsencode(path.relative_to(site.nas)) + path.read_bytes()
        for path in site.nas.rglob("*")
        if path.is_file()
    )
    hashes = [ref.hash for ref in disk.refs(0, disk.version.chunks) if ref]
    for plain in (
        b"4111 1111",
        b"payroll",
        noise(1, 777)[:16],
        *(each[:16] for each in hashes),
        site.target.key.encode(),
    ):
        assert plain not in shown
    assert site.target.key not in repr(site.target)


def test_any_host_reads_and_sends_only_what_changed(site: Site) -> None:
    first = site.write("monday", SPREAD)
    monday = site.back_up(first)
    assert monday.read_bytes == monday.disks["db"].data_bytes == len(SPREAD) * CHUNK
    second = site.write("tuesday", [3, BRANCH])
    tuesday = site.back_up(second, "h2")
    assert tuesday.read_bytes == 2 * CHUNK
    assert site.back_up(second).sent_bytes == 0
    site.check(monday, first)
    site.check(tuesday, second)


def test_what_is_no_repository_or_has_another_key_is_refused(site: Site, tmp_path: Path) -> None:
    key = new_key()
    with pytest.raises(Refused, match="wrong key"):
        Repository.open(Target(site.target.address, key))
    with pytest.raises(AlreadyExists):
        Repository.create(Target(site.target.address, key))
    with pytest.raises(UnknownObject, match="no backups"):
        Repository.open(Target(str(tmp_path / "elsewhere"), key))
    for address, why in (
        (tmp_path, "other files"),
        (tmp_path / "a/b", "no folder"),
        ("nas:/luc", "cannot be"),
    ):
        with pytest.raises(InputError, match=why):
            Repository.create(Target(str(address), key))
    assert os.listdir(tmp_path) == ["nas"]
    (site.nas / "luc-backups.json").write_text('{"format": 2}')
    with pytest.raises(Refused, match="format 2"):
        site.open()


def test_a_mount_point_without_its_drive_is_not_filled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    point = tmp_path / "my nas"
    point.mkdir()
    line = f"nas:/luc {tmp_path}/my\\040nas nfs nofail 0 0\n"
    for name, text in (("FSTAB", line), ("MOUNTED", line.replace(" nfs ", " autofs "))):
        (tmp_path / name).write_text(text)
        monkeypatch.setattr(mounts, name, tmp_path / name)
    target = Target(str(point / "luc"), new_key())
    with pytest.raises(Refused, match=r"nothing is mounted at .*my nas"):
        Repository.create(target)
    assert not os.listdir(point)
    (tmp_path / "MOUNTED").write_text(line)
    Repository.create(target)


def test_a_prune_without_any_room_says_what_it_needs(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def lack_of_capacity(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with site.open() as repository, monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lack_of_capacity)
        patch.setattr(os, "fdatasync", lack_of_capacity)
        with pytest.raises(StoreFailed, match="is full") as full:
            repository.prune(())
    assert full.value.hint.startswith("free 32 MiB on its drive")
    assert "Delete none of its files" in full.value.hint


@pytest.mark.parametrize("fault", ["goes away", "fills"])
def test_a_backup_that_fails_harms_none_and_the_next_goes_on(
    site: Site, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    first = site.write("monday", SPREAD)
    monday = site.back_up(first)
    second = site.write("tuesday", SPREAD)
    monkeypatch.setattr(writer, "PACK_BYTES", 4 * CHUNK)
    away = site.nas.with_name("away")
    with monkeypatch.context() as patch:

        def happen() -> None:
            if fault == "fills":
                free = SPARE_BYTES + (reserve_bytes(1 << 40) if is_local(site.nas) else 0)
                drive = SimpleNamespace(f_blocks=1 << 40, f_bfree=free, f_bavail=free, f_frsize=1)
                patch.setattr(os, "statvfs", lambda _: drive)
            else:
                site.nas.rename(away)

        with pytest.raises(StoreFailed, match="is full" if fault == "fills" else "has gone"):
            site.back_up(second, progress=at_step(2, happen))
    if fault == "goes away":
        assert len(site.packs()) <= writer.UPLOADS, "only those that were under way"
        subprocess.run(["rm", "-rf", site.nas], check=True)
        away.rename(site.nas)
    with site.open() as repository:
        assert repository.backups() == [monday]
        assert not repository.sessions.open()
    site.check(monday, first)
    tuesday = site.back_up(second)
    assert tuesday.read_bytes < monday.read_bytes
    site.check(tuesday, second)


@pytest.mark.parametrize("fault", ["chunk", "index", "cut", "missing", "page", "EIO"])
def test_verify_names_damage_and_the_next_backup_does_not_build_on_it(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    disk = site.write("monday", SPREAD)
    monday = site.back_up(disk)
    data, pages = site.packs()
    with site.open() as repository:
        other = repository.write("luc", documents={"records": b"all"})
        assert repository.verify().damaged == {}
        hit = pages if fault == "page" else data
        if fault == "missing":
            hit.unlink()
        elif fault == "EIO":
            bad_sector(monkeypatch, hit, 50_000)
        elif fault == "cut":
            os.truncate(hit, 50_000)
        else:
            flip(hit, 20 if fault == "index" else -1)
    with site.open() as repository:
        with pytest.raises(Damaged, match=hit.name):
            repository.export(monday, "db", tmp_path / "disk.raw")
        assert not (tmp_path / "disk.raw").exists()
        found = repository.verify()
        assert [*found.damaged] == [monday.id]
        assert hit.name in found.damaged[monday.id]
        repository.verify()
        assert repository.damaged() == {monday.id}
        assert len(os.listdir(site.nas / "damage")) == 1
    tuesday = site.back_up(disk)
    site.check(tuesday, disk)
    if fault == "chunk":
        assert tuesday.read_bytes == CHUNK
    with site.open() as repository:
        if fault == "page":
            with pytest.raises(Refused, match=f"nothing was pruned.*{monday.id}"):
                repository.prune()
        repository.remove([monday.id])
        repository.prune()
        repository.prune()
        assert repository.verify([tuesday.id, other.id]).damaged == {}
    assert not os.listdir(site.nas / "damage")


def test_a_damaged_manifest_hides_no_other_backup(site: Site) -> None:
    disk = site.write("monday", [1])
    monday, tuesday = site.back_up(disk), site.back_up(disk)
    flip(site.nas / "backups" / monday.id, 30)
    with site.open() as repository:
        assert repository.backups() == [tuesday]
        assert [*repository.verify().damaged] == [monday.id]
        flip(site.nas / "backups" / monday.id, 30)
        assert repository.damaged() == {monday.id}
        repository.verify([monday.id])
        assert not repository.damaged()


def test_a_damaged_index_of_a_host_is_made_again(site: Site) -> None:
    disk = site.write("monday", [1])
    site.back_up(disk)
    flip(next(site.folder.glob("h1/*.db")), 3)
    with pytest.raises(OperationFailed, match="index of the target"):
        site.back_up(disk)
    assert site.back_up(disk).sent_bytes == 0


def test_prune_frees_what_only_removed_backups_had(site: Site) -> None:
    first = site.write("monday", SPREAD)
    monday = site.back_up(first)
    second = site.write("tuesday", range(30))
    tuesday = site.back_up(second, "h2")
    with site.open() as reader, site.open("h3") as repository:
        disk = tuesday.disks["db"]
        before = reader.pages.read([reader.pages.find(disk, 35)])
        assert repository.prune().freed_bytes == 0
        repository.remove([monday.id])
        assert 30 * CHUNK < repository.prune().freed_bytes < 32 * CHUNK
        assert reader.pages.read([reader.pages.find(disk, 35)]) == before, "it has moved within its pack"
        site.check(tuesday, second)
        again = site.back_up(first)
        assert again.read_bytes == 30 * CHUNK, "the index of this host still had them"
        site.check(again, first)
        repository.remove([tuesday.id, again.id])
        repository.prune()
    assert not site.packs()


def test_a_prune_spares_what_a_running_backup_has_chosen(site: Site) -> None:
    disk = site.write("monday", SPREAD)
    monday = site.back_up(disk)
    later: list[Backup] = []

    def prune() -> None:
        with site.open("h2") as repository:
            repository.remove([monday.id])
            pruned = repository.prune()
        assert (pruned.freed_bytes, [each.name for each in pruned.waiting_for]) == (0, ["shop"])

    tuesday = site.back_up(disk, progress=at_step(2, prune))
    assert tuesday.sent_bytes == 0

    def prune_again() -> None:
        with site.open("h2") as repository:
            assert repository.prune().freed_bytes == 0
            site.check(tuesday, disk)
            repository.remove([tuesday.id])

    # This one knows the plan, so no prune waits for it.
    later.append(site.back_up(disk, progress=at_step(2, prune_again)))
    with site.open("h2") as repository:
        assert repository.prune().freed_bytes > len(SPREAD) * CHUNK
    site.check(later[0], disk)


def test_a_backup_that_knows_a_plan_uses_nothing_of_it(site: Site) -> None:
    disk = site.write("monday", SPREAD)
    monday = site.back_up(disk)
    with site.open("h2") as repository:
        repository.remove([monday.id])
        with repository.sessions.during("backup"):
            assert repository.prune().waiting_for
        freed: list[int] = []
        tuesday = site.back_up(
            disk, progress=at_step(2, lambda: freed.append(repository.prune().freed_bytes))
        )
    assert freed == [monday.sent_bytes]
    site.check(tuesday, disk)


def test_only_its_owner_gives_up_the_backup_of_a_silent_host(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = site.write("monday", SPREAD)
    monday = site.back_up(disk)
    long_ago = msgspec.structs.replace(Intent.own(), host="h9", space="another boot", started_s=1.0)

    def abandon() -> None:
        monkeypatch.undo()
        with site.open("h2") as repository:
            repository.remove([monday.id])
            (session,) = repository.prune().waiting_for
            assert (session.host, repository.prune().freed_bytes) == ("h9", 0)
            assert repository.prune(abandon=[session.id]).freed_bytes == monday.sent_bytes

    monkeypatch.setattr(Intent, "own", lambda _node="": long_ago)
    with pytest.raises(Refused, match="abandoned"):
        site.back_up(disk, progress=at_step(2, abandon))
    with site.open() as repository:
        assert repository.backups() == []


def test_one_prune_runs_at_a_time_and_none_without_its_target(site: Site) -> None:
    with site.open() as repository:
        with repository.sessions.during("prune"), pytest.raises(Refused, match="is pruning"):
            repository.prune()
        site.nas.rename(site.nas.with_name("away"))
        with pytest.raises(StoreAway, match="has gone"):
            repository.prune()
    assert not site.nas.exists()
