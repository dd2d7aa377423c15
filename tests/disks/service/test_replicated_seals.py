"""Seals on replicas and in migrations, among three disk services."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from threading import Event

import pytest

from lucos.actors.disks import BEHIND, ImageTask, TakeDisk, Verb
from lucos.common.errors import OperationFailed
from lucos.disks.migration.source import MigrationSource
from lucos.disks.mirrors import seal_transfer
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.replicas.resync import Resync
from lucos.disks.replicas.seal_copy import SealCopy
from lucos.disks.service.control import operation
from lucos.hypervisors.disk_client import Disks
from lucos.lab.processes import wait_until
from lucos.storage.protocol import Attach, End, Replicate
from support.images.disk_hosts import CELL, CELLS, ROOT
from support.images.mirrors import read_seal, run
from support.storage.sealed_vm import SealedVm


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SealedVm]:
    """On h1, with two seals, which its replica on h2 has too."""
    with closing(SealedVm(Random(1), tmp_path, monkeypatch)) as vm:
        for _ in range(2):
            vm.write()
            assert vm.seal() == "h2"
        vm.write()
        vm.flush()
        yield vm


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.sample(1)
def test_seals_follow_their_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    with closing(SealedVm(Random(seed), tmp_path, monkeypatch)) as vm:
        vm.run()


@pytest.mark.slow
def test_both_hosts_seal_between_the_same_writes(vm: SealedVm) -> None:
    done, mirror = Event(), vm.mirror

    def guest() -> None:
        for number in count():
            mirror.write(number % CELLS * CELL, memoryview(bytes([number % 251]) * CELL))
            vm.models[ROOT].now[number % CELLS] = {number % 251}
            if done.is_set():
                return

    def checkpoints() -> None:
        try:
            for seal in "abc":
                assert vm.primary.seal(seal) == "h2"
                vm.seals[seal] = read_seal(mirror, seal)
        finally:
            done.set()

    run(guest, checkpoints)
    vm.flush()
    vm.fail_over()


def test_a_replica_drops_what_its_disk_drops_and_gets_no_temporary_seal(vm: SealedVm) -> None:
    assert not vm.host.disks.replication.seal(vm.name, vm.mirror, "backup", temporary=True)
    vm.drop()
    (chain,) = vm.hosts[1].folder.glob("replicas/*/layers.json")
    assert [seal.id for seal in read_chain(chain.parent).seals] == [*vm.seals]
    vm.host.disks.shut(vm.name)
    assert vm.replicated_seals() == vm.seals.keys()


@pytest.mark.parametrize("broken", range(2))
def test_the_copy_of_seals_goes_on_after_a_broken_session(vm: SealedVm, broken: int) -> None:
    copy, calls = SealCopy._copy, count()

    def interrupted(self: SealCopy, chunks) -> None:
        copy(self, chunks)
        vm.write()
        if next(calls) == broken:
            raise ConnectionError

    with vm.patch.context() as patch:
        patch.setattr(SealCopy, "_copy", interrupted)
        vm.burn(vm.hosts[1])
        vm.protect()
    assert next(calls) == 3
    vm.flush()
    vm.fail_over()


def test_a_replica_that_stands_at_a_seal_catches_up_after_a_power_cut(vm: SealedVm) -> None:
    """Neither the chunk states nor the activity log list the writes since that seal."""
    vm.checkpoint()
    for _ in range(3):
        vm.flush()
    replayed = Event()

    def stalled(self: Resync, _) -> None:
        replayed.set()
        wait_until(lambda: self._link.broken, 30.0, "the power cut")

    with vm.patch.context() as patch:
        patch.setattr(Resync, "_copy", stalled)
        vm.burn(vm.hosts[1])
        wait_until(lambda: vm.primary.poll() or replayed.is_set(), 30.0, "the seals")
        assert vm.host.disks.replication.seals_under_way(vm.name)
        vm.cut_power(vm.host)
    vm.host.start()
    vm.introduce()
    vm.fail_over()


@pytest.mark.sample(1)
@pytest.mark.parametrize("event", ["power cut", "drop", "source restarts"])
def test_seals_follow_a_guest_that_already_runs(
    vm: SealedVm, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    source, former, vm.host = vm.host, vm.name, vm.hosts[2]
    read_layers, asked, go = MigrationSource.read_layers, [], Event()

    def first_only(self: MigrationSource, disk: str, chunk: int) -> object:
        if asked and not go.is_set():
            raise OperationFailed("not yet")
        asked.append(chunk)
        return read_layers(self, disk, chunk)

    monkeypatch.setattr(seal_transfer, "BATCH_BYTES", 1)
    monkeypatch.setattr("lucos.disks.mirrors.mirror.RETRY_S", 0.05)
    monkeypatch.setattr(MigrationSource, "read_layers", first_only)
    source.disks.end(former, ROOT, "base")
    vm.names[ROOT] = "next"
    vm.host.disks.attach(
        Attach("next", "base", ROOT, again=True, replicated=True, former=former, source="h1")
    )
    wait_until(lambda: vm.mirror.pull_error, 30.0, "the interruption")
    vm.protect()
    vm.write()
    vm.flush()
    assert not vm.mirror.seals.lasting
    assert vm.primary.replicated_seals == vm.seals.keys()
    if event == "drop":
        del vm.seals[seal := [*vm.seals][-1]]
        source.disks.mirror("next").seals.drop(seal)
        source.disks.mirror("next").seals.merge()
    else:
        vm.cut_power(host := vm.host if event == "power cut" else source)
        host.start()
        vm.introduce()
    go.set()
    vm.wait_whole("next")
    assert len(asked) == len({*asked})
    vm.protect()
    vm.merge()
    vm.poll(ROOT)
    vm.check()


@pytest.mark.sample(1)
@pytest.mark.parametrize("grows", [False, True])
def test_seals_follow_an_unreplicated_vm_from_its_promoted_replica(vm: SealedVm, grows: bool) -> None:
    size_bytes, vm.host = vm.mirror.size_bytes + grows * CELL, vm.hosts[2]
    vm.host.tasks.change(ImageTask(Verb.PROMOTE, ROOT, "", "heir"))
    vm.names[ROOT] = "next"
    vm.host.disks.attach(
        Attach("next", "base", ROOT, again=True, former="heir", source="h2", size_bytes=size_bytes)
    )
    vm.wait_whole("next")
    assert {seal: read_seal(vm.mirror, seal) for seal in vm.seals} == vm.seals
    probe = ImageTask(Verb.PROBE, ROOT, BEHIND, "next", [*vm.seals][-1])
    wait_until(
        lambda: vm.host.tasks.change(probe)[1] or vm.host.disks.repair("next"), 30.0, "the second copy"
    )


@pytest.mark.parametrize("power_cut", [False, True])
def test_a_disk_needs_nothing_of_its_source_after_the_last_block(vm: SealedVm, power_cut: bool) -> None:
    source, former, vm.host = vm.host, vm.name, vm.hosts[2]
    copy, copied, go = seal_transfer.SealTransfer.run, Event(), Event()

    def stalled(self: seal_transfer.SealTransfer, flags: bytes) -> None:
        copy(self, flags)
        copied.set()
        if not go.is_set():
            raise OperationFailed("not yet")

    vm.patch.setattr(seal_transfer.SealTransfer, "run", stalled)
    source.disks.end(former, ROOT, "base")
    vm.names[ROOT] = "next"
    vm.host.disks.attach(
        Attach("next", "base", ROOT, again=True, replicated=True, former=former, source="h1")
    )
    assert copied.wait(30.0)
    vm.burn(source)
    if power_cut:
        vm.cut_power(vm.host)
        vm.host.start()
        vm.introduce()
    go.set()
    vm.mirror.seal("later")
    assert vm.mirror.whole
    assert {seal: read_seal(vm.mirror, seal) for seal in vm.seals} == vm.seals


def test_a_source_keeps_the_seals_that_it_cannot_send(vm: SealedVm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MigrationSource, "read_layers", lambda *_: None)
    h1, _, h3 = vm.hosts
    h1.disks.outgoing.send(vm.name, h3.address)
    h3.disks.incoming.take(vm.name)
    h3.disks.mirror(vm.name)._puller.join()
    assert {seal: read_seal(vm.mirror, seal) for seal in vm.seals} == vm.seals


@pytest.mark.parametrize("later", range(2))
def test_a_replica_in_sync_gets_the_seal_that_it_has_missed(vm: SealedVm, later: int) -> None:
    with vm.primary._polling:
        vm.mirror.seal("missed")
        vm.seals["missed"] = read_seal(vm.mirror, "missed")
        for step in (vm.write, *[vm.seal] * later, vm.write, vm.flush):
            step()
    wait_until(lambda: vm.primary.poll() or vm.replicated_seals() == vm.seals.keys(), 30.0, "the seal")
    vm.fail_over()


@pytest.mark.parametrize(
    ("to", "state"), [(1, "shut"), (2, "shut"), (2, "end"), (2, ""), (2, "unreplicated")]
)
def test_a_stopped_disk_swaps_with_its_replica_on_a_named_host(vm: SealedVm, to: int, state: str) -> None:
    source, target = vm.host, vm.hosts[to]
    if state == "unreplicated":
        source.durability.replicate(vm.name, ROOT, "base", False)
        source.disks.shut(vm.name)
    elif state:
        getattr(source.disks, state)(vm.name)
    source.disks.repair(vm.name, host=target.name)
    wait_until(lambda: vm.primary.poll() or vm.primary.replica == target.name, 30.0, "the copy")
    source.disks.end(vm.name)
    operations = {Attach: target.disks.attach}
    for kind, run_it in ((Replicate, target.durability.replicate), (End, target.disks.end)):
        operations[kind] = operation(kind)(run_it).perform
    client = Disks(target.folder, 0)
    vm.patch.setattr(client, "ask", lambda request: operations[type(request)](request))
    client.take_stopped(TakeDisk(0, ROOT, vm.name, "moved", source.name))
    vm.host, vm.names[ROOT] = target, "moved"
    target.disks.repair(vm.name)
    assert target.replica(vm.name) == source.name
    assert not source.disks.all()
    vm.check()
    vm.fail_over()
