"""The replica of an unreplicated VM, among real disk services."""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from threading import Event
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from lucos.actors.disks import BEHIND, ImageTask, Verb
from lucos.common.errors import Refused
from lucos.disks.guest import seals as guest_seals
from lucos.disks.guest.inventory import Inventory
from lucos.disks.mirrors.local import activity_log
from lucos.disks.mirrors.seals import Seals
from lucos.disks.replicas import secondaries
from lucos.disks.replicas.primary import Primary
from lucos.disks.replicas.protocol import After
from lucos.disks.replicas.resync import Resync
from lucos.disks.scrub.scrubber import Scrubber, Scrubs
from lucos.disks.scrub.state import scrub_status
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.stores import StoreAway
from lucos.lab.processes import wait_until
from lucos.model.vm.volume import CHECKPOINTS_MAX, seal_image
from support.images.disk_hosts import CHUNK, ROOT, Host, VmHistory
from support.images.mirrors import read, read_seal


class Vm(VmHistory):
    """`copied` is the data that the replica on `second` got last."""

    copied: bytes
    second: Host

    @property
    def name(self) -> str:
        return self.names[ROOT]

    @property
    def replicas(self) -> set[str]:
        return {it.replica for it in self.host.disks.generations.journals(ROOT)}

    def work(self) -> None:
        for _ in range(3):
            self.write()
        for _ in range(3):  # the regions cool
            self.flush()

    def _note_copy(self, how: str = "") -> None:
        self.copied = read(self.host.served(self.name))
        (node,) = self.host.tasks.change(ImageTask(Verb.PROBE, ROOT, how, self.name))[1]
        self.second = next(host for host in self.hosts if host.name == node)
        assert self.second is not self.host

    def stop(self) -> None:
        self.host.disks.shut(self.name)
        self.host.disks.repair(self.name)
        self.host.replica(self.name)
        self._note_copy()
        self.host.disks.shut(self.name)

    def rest(self) -> None:
        self.stop()
        self.attach(ROOT, former=self.name)

    def update(self, host: str = "") -> None:
        self.host.disks.repair(self.name, host=host)
        wait_until(lambda: self.name not in self.host.disks.replication.primaries, 30.0, "the update")
        self._note_copy(BEHIND)

    def begin_update(self) -> None:
        flush, sent = Resync._flush, Event()
        self.patch.setattr(Resync, "_flush", lambda resync, _: flush(resync, After.FLUSH) and sent.set())
        self.host.disks.repair(self.name)
        assert sent.wait(30.0)

    @property
    def seals(self) -> guest_seals.Seals:
        return guest_seals.Seals(self.host.disks, self.host.disks.blobs)

    def seal(self, seal: str) -> bytes:
        self.work()
        self.seals.seal_stopped(self.name, "")
        assert self.host.tasks.change(ImageTask(Verb.SEAL, seal_image(seal), ROOT))[0]
        assert self.seals.seal(self.name, seal, degraded=True)
        data = read(self.host.served(self.name))
        self.work()
        return data

    def holders(self, seal: str) -> tuple[str, ...]:
        return self.host.tasks.change(ImageTask(Verb.PROBE, ROOT, BEHIND, self.name, seal))[1]

    def promoted_seals(self) -> dict[str, bytes]:
        mirror = self.second.disks.opened("heir")
        return {seal: read_seal(mirror, seal) for seal in mirror.seals.lasting}

    def promoted(self, how: str = BEHIND) -> bytes:
        self.second.tasks.change(ImageTask(Verb.PROMOTE, ROOT, how, "heir"))
        return read(self.second.disks.opened("heir"))


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Vm]:
    monkeypatch.setattr(Seals, "_merge_soon", lambda _: None)  # a power cut copies the files one by one
    with closing(Vm(Random(0), tmp_path, monkeypatch)) as made:
        monkeypatch.setattr(activity_log, "REGION_BYTES", CHUNK)
        made.detach_or_attach()
        made.change_durability()
        made.stop_and_start()
        made.work()
        yield made


@pytest.mark.parametrize("event", ["work", "crash", "resize", "checkpoint"])
def test_each_stop_updates_the_same_replica(vm: Vm, event: str) -> None:
    vm.rest()
    replicas = vm.replicas
    assert not vm.host.disks.replication.primaries
    vm.work()
    getattr(vm, event)()
    vm.stop()
    assert vm.replicas == replicas
    vm.burn(vm.host)
    assert vm.promoted("") == vm.copied


@pytest.mark.parametrize("event", ["work", "resize", "stop_and_revive", "migrate"])
def test_the_replica_of_a_running_vm_has_its_last_stop(vm: Vm, event: str) -> None:
    vm.rest()
    vm.work()
    getattr(vm, event)()
    with pytest.raises(Refused, match="no replica was in sync"):
        vm.promoted("")
    assert vm.promoted() == vm.copied.ljust(vm.host.served(vm.name).size_bytes, b"\0")


def test_the_replica_of_a_running_vm_moves_to_a_named_host(vm: Vm) -> None:
    data = vm.seal("a" * 16)
    vm.update()
    first, third = vm.second, next(it for it in vm.hosts if it not in (vm.host, vm.second))
    vm.update("missing")
    assert vm.holders("a" * 16) == (first.name,)
    vm.update(third.name)
    assert vm.second is third
    replicas = vm.replicas
    vm.work()
    vm.stop()
    assert vm.replicas == replicas
    assert vm.promoted("") == vm.copied
    assert vm.promoted_seals() == {"a" * 16: data}


@pytest.mark.slow
def test_a_new_replica_gets_the_most_checkpoints_that_a_disk_keeps(vm: Vm) -> None:
    seals = {seal: vm.seal(seal) for seal in map("{:016x}".format, range(CHECKPOINTS_MAX))}
    vm.stop()
    vm.seals.revert(vm.name, min(seals), dry_run=True)
    vm.seals.revert(vm.name, min(seals))
    vm.burn(vm.host)
    assert vm.promoted("") == seals[min(seals)]
    assert vm.promoted_seals() == seals


def test_an_update_shows_its_progress_until_it_ends(vm: Vm) -> None:
    inventory = Inventory(vm.host.disks_dir, vm.host.disks, vm.host.blobs)
    vm.seal("one")
    vm.update()
    (disk,) = inventory.list()[0]
    assert not disk.progress
    vm.work()
    vm.begin_update()
    (disk,) = inventory.list()[0]
    assert re.fullmatch(rf"copying it to {vm.second.name}: .* left", disk.progress)
    assert (disk.resyncing, disk.at_risk) == (True, "")


def test_a_newer_version_in_the_store_wins(vm: Vm) -> None:
    vm.rest()
    vm.work()
    vm.checkpoint()
    vm.resize()
    with pytest.raises(Refused, match="the store has newer data"):
        vm.promoted()


def test_a_start_without_the_registry_keeps_the_replica(vm: Vm) -> None:
    vm.stop()
    with patch.object(vm.host.disks, "check_latest", side_effect=StoreAway("it is away")):
        vm.attach(ROOT, former=vm.name)
    vm.work()
    vm.host.disks.prepare(vm.name, ROOT, "base")
    assert not vm.host.disks.generations.replica(ROOT)
    assert vm.promoted() == vm.copied


@pytest.mark.parametrize("running", [False, True])
def test_a_failover_undoes_an_interrupted_update(vm: Vm, running: bool) -> None:
    vm.rest()
    vm.work()
    assert read(vm.host.served(vm.name)) != vm.copied
    if not running:
        vm.host.disks.shut(vm.name)
    vm.begin_update()
    vm.burn(vm.host)
    vm.cut_power(vm.second)
    vm.second.start()
    vm.introduce()
    assert vm.promoted() == vm.copied
    assert not vm.second.disks.folder("heir").seals


@pytest.mark.parametrize("seed", range(4))
def test_an_update_after_any_history_gives_the_replica_the_whole_disk(vm: Vm, seed: int) -> None:
    vm.chance.seed(seed)
    steps = ["rest", "update", "migrate", "stop_and_take_over", "crash", "checkpoint", "resize"]
    for step in vm.chance.choices([*steps, "rest", "restart_service", "lose_other_host"], k=12):
        getattr(vm, step)()
        vm.work()
    vm.update()
    vm.work()
    vm.burn(vm.host)
    assert vm.promoted() == vm.copied


@pytest.mark.parametrize("verb", [Verb.RENAME, Verb.COPY])
@pytest.mark.parametrize("event", ["work", "begin_update", "checkpoint"])
def test_the_trash_of_a_lost_disk_has_the_newer_of_replica_and_store(vm: Vm, verb: Verb, event: str) -> None:
    vm.rest()
    vm.work()
    getattr(vm, event)()
    blobs = vm.second.disks.blobs

    def stored(image: str) -> bytes:
        version = Catalogue(blobs).resolve(image).version
        return bytes(blobs.snapshot(version).read(0, version.size_bytes))

    expected = stored(ROOT) if event == "checkpoint" else vm.copied
    vm.burn(vm.host)
    vm.second.tasks.change(ImageTask(verb, "0123456789ab+aside", ROOT, "fence"))
    assert stored("0123456789ab+aside") == expected


def test_a_replicated_start_withdraws_the_replica_of_a_start_without_the_registry(vm: Vm) -> None:
    vm.stop()
    with patch.object(vm.host.disks, "check_latest", side_effect=StoreAway("it is away")):
        vm.attach(ROOT, former=vm.name)
    vm.work()
    vm.host.disks.shut(vm.name)
    vm.patch.setattr(Primary, "poll", lambda _: None)  # the host fails before the resync
    vm.patch.setattr(vm, "protect", lambda: None)
    vm.replicated = True
    vm.attach(ROOT, former=vm.name)
    with pytest.raises(Refused, match="no replica was in sync"):
        vm.promoted("")


def test_a_probe_frees_the_replica_once_the_store_has_overtaken_it(vm: Vm) -> None:
    vm.rest()
    vm.work()
    probe = partial(vm.host.tasks.change, ImageTask(Verb.PROBE, ROOT, BEHIND, vm.name))
    assert probe() == (0, (vm.second.name,))
    vm.checkpoint()
    assert probe()[0]
    assert not vm.replicas
    vm.second.sweep()
    assert not vm.second.disks.replication.secondaries.ids()
    (scrubs := Scrubs(vm.host.disks)).request(vm.name)
    assert scrubs.step(vm.name, 0.0)
    vm.work()
    vm.stop()
    assert vm.promoted("") == vm.copied


def test_an_update_takes_the_replica_off_a_leaving_host(vm: Vm) -> None:
    vm.rest()
    vm.work()
    leaver, run = vm.second, Resync.run
    peers = [replace(it.peer, leaves=it is leaver) for it in vm.hosts if it is not vm.host]
    vm.host.peers.know(peers)

    def after_the_leaver(resync: Resync) -> None:
        if resync._follower.node != leaver.name:
            primaries = vm.host.disks.replication.primaries
            wait_until(lambda: vm.name in primaries, 10.0, "the update")
            primary = primaries[vm.name]
            wait_until(lambda: any(it.in_sync for it in primary._replicas), 10.0, "the old replica")
            primary.poll()
        run(resync)

    vm.patch.setattr(Resync, "run", after_the_leaver)
    vm.update()
    assert vm.second is not leaver
    assert vm.promoted() == vm.copied


@pytest.mark.parametrize("event", ["work", "crash", "resize", "checkpoint", "rest"])
def test_each_seal_reaches_the_same_replica(vm: Vm, event: str) -> None:
    seals = {"one": vm.seal("one")}
    vm.update()
    replicas = vm.replicas
    vm.work()
    getattr(vm, event)()
    seals["two"] = vm.seal("two")
    assert not vm.holders("two")
    vm.update()
    assert (vm.holders("two"), vm.replicas) == ((vm.second.name,), replicas)
    vm.burn(vm.host)
    assert (vm.promoted(), vm.promoted_seals()) == (vm.copied, seals)


def test_a_seal_at_the_end_of_an_update_has_the_writes_that_were_not_sent(vm: Vm) -> None:
    with patch.object(vm.host.disks, "_end_update_soon"):
        vm.host.disks.repair(vm.name)
    wait_until(lambda: vm.replicas, 30.0, "the update")
    data = vm.seal("one")
    wait_until(lambda: vm.holders("one"), 30.0, "the seal")
    vm._note_copy(BEHIND)
    vm.promoted()
    assert vm.promoted_seals() == {"one": data}


def test_a_replica_that_a_commit_has_overtaken_keeps_its_seals(vm: Vm) -> None:
    data = vm.seal("one")
    vm.update()
    for _ in range(5):
        vm.work()
    vm.checkpoint()
    stored = read(vm.host.served(vm.name))
    assert vm.holders("one")
    vm.burn(vm.host)
    assert (vm.promoted(), vm.promoted_seals()) == (stored, {"one": data})


def test_an_update_after_a_revert_has_the_reverted_data(vm: Vm) -> None:
    data = vm.seal("one")
    vm.work()
    vm.update()
    vm.host.disks.shut(vm.name)
    vm.seals.revert(vm.name, "one")
    vm.stop()
    assert vm.promoted("") == data


@pytest.mark.parametrize("live", [True, False])
def test_a_sealed_disk_that_moves_to_its_replica_leaves_one_behind(vm: Vm, live: bool) -> None:
    data, first = vm.seal("one"), vm.host
    if live:
        vm.update()
        vm.precopy(vm.name, vm.second)
        vm.migrate(vm.second)
    else:
        vm.stop()
        vm._stop_and_go_on(vm.second)
    wait_until(lambda: vm.holders("one") == (first.name,), 30.0, "the replica")
    vm.work()
    wait_until(lambda: not vm.host.disks.replication.primaries, 30.0, "the update")
    vm.update()
    assert (vm.promoted(), vm.promoted_seals()) == (vm.copied, {"one": data})


def test_the_end_of_replication_keeps_a_replica_with_seals(vm: Vm) -> None:
    vm.change_durability()
    data, replicas = vm.seal("one"), vm.replicas
    vm.replicated = False
    vm.host.durability.replicate(vm.name, ROOT, "base", False)
    assert vm.holders("one")
    vm.work()
    vm.update()
    assert (vm.replicas, vm.promoted(), vm.promoted_seals()) == (replicas, vm.copied, {"one": data})


def test_an_idle_replica_drops_the_seals_of_deleted_checkpoints(vm: Vm) -> None:
    vm.seal("one")
    data = vm.seal("two")
    vm.update()
    vm.host.tasks.change(ImageTask(Verb.REMOVE, seal_image("one")))
    vm.patch.setattr(secondaries, "SILENT_S", 0.0)
    vm.second.disks.replication.sweep()
    (replica,) = vm.second.disks.replication.secondaries._mirrors.values()
    replica.seals.merge()
    vm.second.disks.replication.sweep()
    assert not vm.second.disks.replication.secondaries._mirrors
    assert (vm.promoted(), vm.promoted_seals()) == (vm.copied, {"two": data})


def test_a_seal_goes_to_a_third_host_if_the_drive_of_the_replica_is_full(vm: Vm) -> None:
    vm.rest()
    full, replicas, apply = vm.second, vm.replicas, secondaries.Session._apply

    def refuse(session, changes) -> None:
        if changes and session.mirror.local.folder.name in replicas:
            raise OSError(errno.ENOSPC, "No space left on device")
        apply(session, changes)

    vm.patch.setattr(secondaries.Session, "_apply", refuse)
    vm.patch.setattr("lucos.disks.replicas.primary.replica_wait_s", lambda _: 600.0)  # a large disk
    sealed = vm.seal("one")
    vm.update()
    assert vm.second is not full
    vm.burn(vm.host)
    vm.promoted()
    assert vm.promoted_seals() == {"one": sealed}


def test_both_disks_keep_the_seals_after_a_copy_in_the_trash(vm: Vm) -> None:
    sealed, host = vm.seal("one"), vm.host
    host.disks.shut(vm.name)
    for number, other in enumerate(it for it in vm.hosts if it is not host):
        host.disks.repair(vm.name, host=other.name, image=(image := f"id{number}+aside"))
        host.replica(vm.name)
        other.tasks.change(ImageTask(Verb.PROMOTE, image, fence="twin"))
        host.disks.shut(vm.name)
        assert read_seal(other.disks.opened("twin"), "one") == sealed
    vm.seals.release(vm.name, "one")
    blobs = host.disks.blobs
    assert Catalogue(blobs).resolve(seal_image("one")).version.size_bytes == len(sealed)


def test_a_scrub_repairs_a_checkpoint_that_has_rotted_on_the_replica(vm: Vm) -> None:
    def scrub() -> None:
        Scrubs(vm.host.disks).request(vm.name)
        for host in (vm.second, vm.host):
            Scrubber(host.disks, Scrubs(host.disks).step, host.mover.progress, 86400.0).round()

    vm.rest()
    vm.host.served(vm.name).write(0, memoryview(b"a" * CHUNK))
    data = vm.seal("monday")
    vm.update()
    vm.work()
    scrub()
    (replica,) = vm.second.disks.replication.secondaries.folders()
    for layer in replica.path.glob("disk*"):
        with layer.open("r+b") as file:
            file.write(b"<flipped bits>")
    scrub()
    folder = vm.host.disks.folder(vm.name)
    assert scrub_status(folder.path, folder.chain).repaired_chunks == 1
    vm.promoted()
    assert vm.promoted_seals() == {"monday": data}
