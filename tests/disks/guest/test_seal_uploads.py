"""Seals of checkpoints among real disk services: their images, uploads and deletion."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from lucos.actors.disks import BEHIND, ImageTask, LocalDisk, Verb
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.api import requests
from lucos.api.answers import CheckpointRow, DiskRow
from lucos.common.errors import Refused, UnknownObject
from lucos.disks.guest import nvram
from lucos.disks.guest.folders import Label
from lucos.disks.guest.inventory import Inventory
from lucos.disks.guest.vm_images import numbered
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.reachability import Reach
from lucos.images.blobs.providers import Providers
from lucos.images.stores.base import StoreFull, keys_in
from lucos.images.stores.registry import RegistryStore
from lucos.model.vm.volume import Token, seal_image, seal_of, sealed
from lucos.storage import image_operations
from lucos.storage.library import Library
from lucos.volumes.repairs import needs_replica
from support.images import disk_hosts
from support.images.disk_hosts import DATA, ROOT, VmHistory
from support.images.mirrors import read, read_seal

FIRST, SECOND = "1" * 16, "2" * 16


class Vm(VmHistory):
    def take(self, seal: str) -> bytes:
        for _ in range(4):
            self.write()
        self.flush()
        self.host.tasks.change(ImageTask(Verb.SEAL, seal_image(seal), ROOT))
        assert self.host.seals.seal(self.names[ROOT], seal)
        return read(self.host.served(self.names[ROOT]))

    def number(self, seal: str) -> str:
        return f"{ROOT}@{self.host.tasks.change(ImageTask(Verb.NUMBER, ROOT, seal))[0]}"

    def stored(self, seal: str, volume: str = ROOT) -> bytes:
        return self.content(sealed(volume, seal))

    def content(self, reference: str) -> bytes:
        version = Catalogue(self.blobs).resolve(reference).version
        return bytes(self.blobs.snapshot(version).read(0, version.size_bytes))

    def listed(self) -> LocalDisk:
        disks = Inventory(self.host.disks_dir, self.host.disks, self.blobs).list()[0]
        return next(disk for disk in disks if disk.disk == self.names[ROOT])


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Vm]:
    with closing(Vm(Random(0), tmp_path, monkeypatch)) as made:
        yield made


@pytest.fixture
def registered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Vm]:
    """As in a cluster, the store's records have transactions."""
    records = RegistryStore("luc", partial(SqliteRecords, tmp_path / "registry.sqlite"))
    monkeypatch.setattr(disk_hosts, "Blobs", partial(Blobs, records=records))
    with closing(Vm(Random(0), tmp_path, monkeypatch)) as made:
        yield made


@pytest.mark.sample(1)
@pytest.mark.parametrize("failover", ["after", "before", "never"])
@pytest.mark.parametrize("stop", ["shut", "end"])
def test_a_stopped_disk_is_reverted_with_its_replica_and_its_tpm(
    vm: Vm, stop: str, failover: str, tmp_path: Path
) -> None:
    def fail_over() -> str:
        lost, vm.host = vm.host, next(host for host in vm.hosts if host.name == vm.listed().replica)
        vm.burn(lost)
        vm.host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="promoted"))
        return "promoted"

    vm.patch.setattr(nvram, "places", lambda disk: {"tpm": tmp_path / "swtpm" / disk / "tpm2/state"})
    vm.detach_or_attach()
    disk, undo = vm.names[ROOT], "3" * 16
    files = {seal: {"tpm": zlib.compress(seal.encode(), 1)} for seal in (FIRST, undo)}
    vm.host.disks.nvram.write(disk, files[FIRST])
    first = vm.take(FIRST)
    vm.host.disks.nvram.write(disk, files[undo])
    last = vm.take(SECOND)
    vm.host.seals.release(disk, SECOND)  # so the disk's base is newer than the seal
    assert 0 < vm.host.seals.revert(disk, FIRST, dry_run=True) < 1
    with pytest.raises(Refused, match="in use"):
        vm.host.seals.revert(disk, FIRST)
    getattr(vm.host.disks, stop)(disk)
    vm.host.tasks.change(ImageTask(Verb.SEAL, seal_image(undo), ROOT))
    vm.host.seals.seal_stopped(disk, undo, temporary=False)
    disk = fail_over() if failover == "before" else disk
    vm.host.seals.revert(disk, FIRST)
    disk = fail_over() if failover == "after" else disk
    vm.host.disks.nvram.restore(disk, "base", "bios", ROOT)
    assert (read(vm.host.disks.opened(disk)), vm.host.disks.nvram.read(disk)) == (first, files[FIRST])
    vm.host.seals.revert(disk, undo)
    vm.attach(ROOT, former=disk)
    assert (read(vm.host.served(vm.names[ROOT])), vm.host.disks.nvram.read(vm.names[ROOT])) == (
        last,
        files[undo],
    )
    assert vm.listed().replicated_seals == (FIRST, undo)


def test_a_replica_that_missed_a_revert_takes_over_only_after_its_resync(vm: Vm) -> None:
    vm.detach_or_attach()
    disk, first = vm.names[ROOT], vm.take(FIRST)
    vm.host.served(disk).write(0, memoryview(b"later"))
    vm.host.served(disk).flush()
    others = [host for host in vm.hosts if host is not vm.host]
    vm.host.disks.shut(disk)
    for host in others:
        host.stop()
    vm.host.tasks.change(ImageTask(Verb.SEAL, seal_image(SECOND), ROOT))
    with pytest.raises(Refused, match="cannot be sealed"):
        vm.host.seals.seal_stopped(disk, SECOND, temporary=False)
    vm.host.seals.seal_stopped(disk, SECOND, temporary=False, degraded=True)
    vm.host.disks.shut(disk)
    vm.host.seals.revert(disk, FIRST)
    vm.host.disks.shut(disk)
    for host in others:
        host.start()
    vm.introduce()
    with pytest.raises(Refused, match="no replica was in sync"):
        others[0].tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="early"))
    vm.models[ROOT].now = [{*range(256)} for _ in vm.models[ROOT].now]
    vm.attach(ROOT, former=disk)
    heir = next(host for host in others if host.name == vm.listed().replica)
    vm.burn(vm.host)
    heir.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="promoted"))
    assert read(heir.disks.opened("promoted")) == first
    assert read_seal(heir.disks.opened("promoted"), SECOND) == b"later" + first[5:]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(20))
def test_seals_are_uploaded_as_they_were_taken(vm: Vm, seed: int) -> None:
    def fail_over() -> None:
        others = {host.name: host for host in vm.hosts}
        lost, vm.host, vm.names = vm.host, others[vm.listed().replica], {}
        vm.burn(lost)
        vm.promote(ROOT)

    def release(seal: str) -> None:
        vm.host.seals.release(vm.names[ROOT], seal)
        assert vm.stored(seal) == vm.content(numbers[seal]) == taken[seal]
        vm.poll(ROOT)

    vm.detach_or_attach()
    vm.chance.seed(seed)
    events = vm.checkpoint, vm.resize, vm.restart_service, vm.stop_and_revive, vm.lose_other_host, vm.crash
    taken, numbers = {}, {}
    for seal in (str(number) * 16 for number in range(5)):
        taken[seal], numbers[seal] = vm.take(seal), vm.number(seal)
        vm.chance.choice((*events, fail_over, fail_over))()
        if vm.chance.random() < 0.4:
            release(vm.chance.choice([*taken]))
    for seal in taken:
        release(seal)
    assert not vm.listed().seals
    vm.poll(ROOT)


def test_a_seal_is_readable_only_after_its_upload_and_under_the_name_of_its_volume(vm: Vm) -> None:
    vm.take(FIRST)
    assert vm.listed().replicated_seals == (FIRST,)
    with pytest.raises(UnknownObject, match="not in the store"):
        vm.stored(FIRST)
    vm.host.seals.release(vm.names[ROOT], FIRST)
    with pytest.raises(UnknownObject, match="has no seal"):
        vm.stored(FIRST, DATA)


def test_the_volumes_latest_version_follows_its_seals_and_never_goes_back(registered: Vm) -> None:
    vm = registered
    disk, taken = vm.names[ROOT], {seal: vm.take(seal) for seal in (digit * 16 for digit in "1234")}
    first, second, third, fourth = taken
    for seal, latest in ((first, first), (third, third), (second, third)):
        vm.host.seals.release(disk, seal)
        assert vm.content(ROOT) == taken[latest]
    vm.take("5" * 16)
    vm.host.disks.mirror(disk).commit()
    vm.host.seals.release(disk, fourth)
    references = {seal: numbered(vm.blobs, sealed(ROOT, seal)) for seal in taken}
    assert {seal: vm.content(reference) for seal, reference in references.items()} == taken
    assert vm.content(ROOT) == read(vm.host.served(disk))
    vm.host.disks.mirror(disk).commit()

    Catalogue(vm.blobs).tag(references[second], "good")
    for seal in taken:
        vm.host.tasks.change(ImageTask(Verb.REMOVE, seal_image(seal)))
    assert vm.content(f"{ROOT}@good") == taken[second]
    with pytest.raises(UnknownObject):
        vm.content(references[first])


@pytest.mark.parametrize("store", ["vm", "registered"])
def test_image_commands_take_the_numbers_of_seals(store: str, request, tmp_path: Path) -> None:
    def agent(asked, **_):
        if isinstance(asked, requests.Store):
            return vm.host.seals.release(vm.names[ROOT], seal_of(asked.image) or seals[-1])
        if isinstance(asked, requests.Disks):
            return [DiskRow(ROOT, 0, state="open")]
        return [CheckpointRow("shop", 1, 0.0, "", {ROOT: first})]

    vm, seals = request.getfixturevalue(store), tuple(digit * 16 for digit in "1234")
    vm.patch.setattr(image_operations, "Client", lambda: SimpleNamespace(call=agent))
    vm.patch.setattr(vm.blobs, "node", "h1")
    ask = image_operations.ImageOperations(library := Library(tmp_path / "state", vm.blobs), "").answer
    data, names = zip(*((vm.take(seal), vm.number(seal)) for seal in seals), strict=True)
    first, second, third, fourth = names
    assert [f"{ROOT}@{row.version}" for row in ask(requests.ImageVersions(ROOT))][3::-1] == [*names]
    with pytest.raises(Refused, match="checkpoint 1 of shop needs"):
        ask(requests.DeleteImage(first))
    assert vm.listed().seals == seals

    assert f"{ROOT}@{ask(requests.CloneImage(third, 'copy')).version}" == third
    assert f"{ROOT}@{ask(requests.TagVersion(first, 'good')).version}" == first
    assert ask(requests.DiffImages(first, second)).ranges
    assert vm.content(second) == data[1]
    for seal in seals:
        vm.host.tasks.change(ImageTask(Verb.REMOVE, seal_image(seal)))
    library.collect()
    assert [*map(vm.content, (first, f"{ROOT}@good", "copy"))] == [data[0], data[0], data[2]]
    for name in (second, third, fourth):
        with pytest.raises(UnknownObject, match="no version"):
            vm.content(name)
    vm.host.disks.mirror(vm.names[ROOT]).commit()
    assert vm.content(ROOT) == data[3]


def test_a_commit_passes_over_a_number_that_is_reserved_meanwhile(vm: Vm) -> None:
    def reserving(*arguments):
        numbers.append(vm.number(FIRST))
        return upload(*arguments)

    first, second, numbers, upload = vm.take(FIRST), vm.take(SECOND), [], Blobs._drafted
    with vm.patch.context() as patch:
        patch.setattr(Blobs, "_drafted", reserving)
        vm.host.disks.mirror(vm.names[ROOT]).commit()
    vm.host.seals.release(vm.names[ROOT], FIRST)
    assert (vm.content(numbers[0]), vm.content(ROOT)) == (first, second)


def test_a_garbage_collection_sees_a_number_that_is_filled_meanwhile(vm: Vm) -> None:
    vm.take(FIRST)
    first = vm.number(FIRST)
    vm.host.served(vm.names[ROOT]).write(0, memoryview(b"x" * len(vm.content(ROOT))))
    vm.host.disks.mirror(vm.names[ROOT]).commit()
    running, later = Reach(vm.blobs), Reach(vm.blobs)
    running.grow()
    vm.host.seals.release(vm.names[ROOT], FIRST)
    Catalogue(vm.blobs).tag(first, "good")
    vm.host.tasks.change(ImageTask(Verb.REMOVE, seal_image(FIRST)))
    running.grow()
    later.grow()
    assert later.chunks <= running.chunks


def test_a_disk_stays_until_its_seals_are_uploaded_or_deleted(vm: Vm) -> None:
    _, data, disk = vm.take(FIRST), vm.take(SECOND), vm.names[ROOT]
    vm.host.disks.shut(disk)
    assert vm.listed().replicated_seals == (FIRST, SECOND)
    vm.host.tasks.change(ImageTask(Verb.REMOVE, seal_image(FIRST)))
    for seal in (FIRST, SECOND):
        with pytest.raises(Refused, match="checkpoint"):
            vm.host.disks.drop(disk)
        vm.host.seals.release(disk, seal)
    vm.host.disks.drop(disk)
    assert vm.stored(SECOND) == data
    assert not Catalogue(vm.blobs).has(seal_image(FIRST))


def test_a_disk_without_a_replica_gets_only_temporary_seals(vm: Vm) -> None:
    vm.change_durability()
    assert not vm.host.seals.seal(vm.names[ROOT], FIRST)
    assert vm.host.seals.seal(vm.names[ROOT], SECOND, temporary=True)
    assert vm.listed().seals == (SECOND,)


def test_a_save_that_a_backup_has_pinned_is_dropped_afterwards(vm: Vm) -> None:
    def save() -> set[int]:
        mirror.write(0, memoryview(vm.chance.randbytes(8)))
        vm.checkpoint()
        return {version.number for version in vm.blobs.log(mirror.base.blob) if version.interim}

    mirror = vm.host.disks.mirror(disk := vm.names[ROOT])
    (pinned,) = save()
    assert vm.host.seals.seal(disk, FIRST, temporary=True)
    assert pinned in save() & save()
    vm.host.seals.release(disk, FIRST)
    mirror.seals.merge()
    assert save() == {mirror.base.number}
    assert not vm.blobs.records.list("forgotten/")


def test_a_probe_notices_that_a_stopped_disk_has_lost_its_replica(vm: Vm) -> None:
    node, probe = vm.listed().replica, ImageTask(Verb.PROBE, ROOT, fence=vm.names[ROOT])
    vm.host.disks.shut(vm.names[ROOT])
    assert vm.host.tasks.change(probe)[1] == (node,)
    vm.burn(next(host for host in vm.hosts if host.name == node))
    assert not vm.host.tasks.change(probe)[1]


@pytest.mark.parametrize("lost", ["disk", "replica"])
def test_a_stopped_disk_gets_a_new_replica_with_its_seals(vm: Vm, lost: str) -> None:
    def replica_host() -> disk_hosts.Host:
        return next(host for host in vm.hosts if host.name == vm.listed().replica)

    def fail_over(heir: str) -> None:
        former, vm.host, vm.names[ROOT] = vm.host, replica_host(), heir
        vm.burn(former)
        vm.host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence=heir))

    vm.detach_or_attach()
    first = vm.take(FIRST)
    vm.write()
    vm.flush()
    last, stored = read(vm.host.served(vm.names[ROOT])), vm.content(ROOT)
    with pytest.raises(Refused, match="in use"):
        vm.host.disks.repair(vm.names[ROOT])
    vm.host.disks.shut(vm.names[ROOT])
    if lost == "disk":
        fail_over("promoted")
    else:
        vm.burn(replica_host())
    assert needs_replica(vm.listed())
    vm.host.disks.repair(vm.names[ROOT])
    vm.host.replica(vm.names[ROOT])
    vm.host.disks.shut(vm.names[ROOT])
    assert vm.listed().replicated_seals == (FIRST,)
    assert vm.content(ROOT) == stored
    fail_over("promoted-again")
    assert read(vm.host.disks.opened("promoted-again")) == last
    vm.host.seals.release("promoted-again", FIRST)
    assert vm.stored(FIRST) == first


def test_seals_of_a_local_disk_are_uploaded_after_the_loss_of_its_base(registered: Vm) -> None:
    vm = registered
    read(vm.host.served(vm.names[ROOT]))
    taken = {seal: vm.take(seal) for seal in (FIRST, SECOND)}
    for provider in vm.blobs.providers.all:
        provider.store.delete(keys_in(provider.store, "chunks/"))
    vm.blobs.versions._node.cache_clear()
    for seal, data in taken.items():
        vm.host.seals.release(vm.names[ROOT], seal)
        assert vm.stored(seal) == vm.content(ROOT) == data


def test_a_seal_that_does_not_fit_is_refused_before_its_upload(vm: Vm) -> None:
    vm.detach_or_attach()
    vm.take(FIRST)
    vm.patch.setattr(Providers, "free_bytes", lambda *_: 0)
    with pytest.raises(StoreFull, match="needs about"):
        vm.host.seals.release(vm.names[ROOT], FIRST)
    assert vm.listed().seals == (FIRST,)


@pytest.mark.parametrize("then", ["store", "fail over"])
@pytest.mark.parametrize("why", ["removed", "superseded", "removed and replaced"])
@pytest.mark.parametrize("moves", [0, 2])
@pytest.mark.sample(4)
def test_a_disk_returns_from_the_trash_with_its_seals(vm: Vm, why: str, then: str, moves: int) -> None:
    vm.detach_or_attach()
    first = vm.take(FIRST)
    vm.write()
    vm.flush()
    host, old, (one, two, disk, heir) = (
        vm.host,
        vm.names[ROOT],
        (Token("0" * 12, n).name(0) for n in (1, 7, 8, 9)),
    )
    data, hosts = read(host.served(old)), {it.name: it for it in vm.hosts}
    host.disks.shut(old)
    if "removed" in why:
        host.tasks.change(ImageTask(Verb.RENAME, "x+aside", ROOT, one, held=True))
    else:
        other = hosts[host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence=one))[1][0]]
        other.disks.opened(one).write(0, memoryview(b"\7" * len(data)))
        assert other.store(one, ROOT)
    for new in (Token("0" * 12, 2 + n).name(0) for n in range(moves)):
        vm.host = next(it for it in vm.hosts if it is not host)
        for _ in range(2):
            host.disks.repair(old, host=vm.host.name, image="x+aside")
        assert host.replica(old) == vm.host.name
        host.tasks.change(ImageTask(Verb.PROMOTE, "x+aside", fence=new))
        vm.host.disks.label(new, Label(ROOT, "x+aside"))
        host.seals.release(old, FIRST, upload=False)
        host.disks.drop(old)
        host, old = vm.host, new
        assert vm.content("x+aside") != data
    if why != "superseded":
        host.tasks.change(ImageTask(Verb.RENAME if why == "removed" else Verb.REVERT, ROOT, "x+aside", two))
    host.tasks.change(ImageTask(Verb.REMOVE, "x+aside"))
    assert not host.disks.generations.journals("x+aside")
    for _ in range(2):
        host.disks.outgoing.reclaim(disk, old)
    vm.names[ROOT] = disk
    assert not vm.listed().replica
    if then == "fail over":
        host.disks.repair(disk)
        host, disk = hosts[host.replica(disk)], heir
        host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence=heir))
    assert read_seal(host.disks.opened(disk), FIRST) == first
    host.seals.release(disk, FIRST, upload="replaced" not in why)
    assert host.store(disk, ROOT)
    assert vm.content(ROOT) == data
    assert "replaced" in why or vm.stored(FIRST) == first


def test_a_recovered_disk_fails_over_with_its_own_tpm(vm: Vm, tmp_path: Path) -> None:
    vm.patch.setattr(nvram, "places", lambda disk: {"tpm": tmp_path / "swtpm" / disk / "tpm2/state"})
    disks, old = vm.host.disks, vm.names[ROOT]
    newer, recovered, heir = (Token("0" * 12, n).name(0) for n in (1, 2, 3))
    disks.nvram.write(old, files := {"tpm": zlib.compress(b"old", 1)})
    disks.shut(old)
    (node,) = vm.host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence=newer))[1]
    other = next(host.disks for host in vm.hosts if host.name == node)
    other.nvram.write(newer, {"tpm": zlib.compress(b"newer", 1)})
    other.nvram.save(newer, ROOT, lambda: None)
    disks.outgoing.reclaim(recovered, old)
    other.nvram.restore(heir, "base", "bios", ROOT)
    assert other.nvram.read(heir) == disks.nvram.read(recovered) == files


def test_a_disk_that_was_renamed_for_a_failed_takeover_is_repaired(vm: Vm) -> None:
    disks, old, new = vm.host.disks, vm.names[ROOT], Token("0" * 12, 1).name(0)
    disks.shut(old)
    disks.outgoing.rename(old, new, disks.folder(old).label)
    disks.repair(new)
    assert vm.host.replica(new)


def test_a_removed_disk_and_its_twin_each_keep_the_seals(vm: Vm) -> None:
    vm.detach_or_attach()
    first = vm.take(FIRST)
    vm.write()
    second = vm.take(SECOND)
    host, disk, (twin, fence) = vm.host, vm.names[ROOT], (Token("0" * 12, n).name(0) for n in (1, 2))
    host.disks.shut(disk)
    (node,) = host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, BEHIND, twin))[1]
    host.tasks.change(ImageTask(Verb.RENAME, "x+aside", ROOT, fence, held=True))
    next(it for it in vm.hosts if it.name == node).seals.release(twin, FIRST)
    host.seals.release(disk, SECOND)
    assert [vm.content(sealed("x+aside", it)) for it in (FIRST, SECOND)] == [first, second]


def test_an_upload_includes_the_chunks_that_the_store_has_lost(vm: Vm) -> None:
    vm.checkpoint()
    read(mirror := vm.host.disks.mirror(vm.names[ROOT]))
    data, blobs = vm.take(FIRST), vm.host.disks.blobs
    keys = [ref.key for ref in blobs.snapshot(mirror.base).refs(0, mirror.base.chunks) if ref]
    for provider in blobs.providers.all:
        provider.store.delete(keys)
    assert not any(blobs.providers.count_copies(keys).values())
    vm.host.seals.release(vm.names[ROOT], FIRST)
    assert all(blobs.providers.count_copies(keys).values())
    assert vm.content(sealed(ROOT, FIRST)) == data
