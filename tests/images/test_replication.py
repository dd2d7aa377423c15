"""Replicated disks among three disk services; `tests/fuzz/test_disk_histories.py` mixes these faults."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from lucos.actors.keeping import ImageTask, Verb
from lucos.errors import Refused, Unreachable
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.collect import collect
from lucos.images.serving import nbdwire as wire
from lucos.images.serving import replicated
from support.disk_hosts import CELL, CHUNK, DATA, ROOT, VmHistory
from support.mirrors import read
from support.nbd_client import Client

PAID = b"p" * CELL


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VmHistory]:
    """On h1, with its journals on h2. The root disk begins with `PAID`, written with FUA."""
    with closing(VmHistory(Random(1), tmp_path, monkeypatch)) as vm:
        with Client(f"{vm.host.folder}/nbd") as guest:
            guest.choose(vm.names[ROOT])
            assert guest.ask(wire.WRITE | wire.FUA, 0, CELL, PAID).error == 0
        vm.models[ROOT].now[0] = {*PAID}
        yield vm


def start_on_h3(vm: VmHistory, *, force: bool = False) -> None:
    """Which compares the root disk with the model."""
    vm.host = vm.hosts[2]
    vm.attach(ROOT, force=force)


@pytest.mark.parametrize("ordered", [False, True])
def test_a_write_with_fua_outlives_its_host(vm: VmHistory, ordered: bool) -> None:
    assert vm.host.durability.unsaved([*vm.names.values()]) == (0, 0.0)
    assert vm.host.durability.replicas([*vm.names.values()]).startswith("h2; ")
    vm.burn(vm.host)
    for _ in range(2 * ordered):
        vm.hosts[2].tasks.change(ImageTask(Verb.RECOVER, ROOT, fence="fence"))
    start_on_h3(vm, force=ordered)


def test_fifty_lost_hosts_cost_no_flushed_write(vm: VmHistory) -> None:
    vm.detach_or_attach()
    for _ in range(50):
        vm.write()
        vm.flush()
        vm.write()
        vm.lose_host(cut_off=False)


def test_no_flush_returns_without_another_host(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    name = vm.names[ROOT]
    h2.stop()
    h3.stop()
    h1.served(name).write(0, memoryview(PAID))
    with pytest.raises(OSError, match="no other host keeps a copy"):
        vm.flush()
    assert h1.durability.unsaved([name])[0] == CHUNK
    assert h1.durability.replicas([name]).startswith("no host, so flushes wait: ")
    h1.durability.replicate(name, ROOT, "base", False)
    with pytest.raises(Unreachable):
        h1.durability.replicate(name, ROOT, "base", True)
    h1.served(name).flush()
    h3.start()
    vm.introduce()
    h1.disks.exports.replicated[vm.names[DATA]].look()
    assert h1.durability.replicas([vm.names[DATA]]).startswith("h3")


@pytest.mark.parametrize("back", [0, 1])
def test_with_both_hosts_away_the_vm_waits_for_either(vm: VmHistory, back: int) -> None:
    for host in vm.hosts[:2]:
        host.stop()
    with pytest.raises(Refused, match="cannot be read from h2"):
        start_on_h3(vm)
    vm.hosts[back].start()
    vm.introduce()
    vm.end(vm.hosts[back], ROOT, vm.names[ROOT])
    start_on_h3(vm)


def test_a_damaged_journal_is_refused_until_it_is_given_up(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    h1.stop()
    h2.stop()
    for path in h2.folder.glob("journals/*.db"):
        path.write_bytes(path.read_bytes().replace(PAID, PAID.upper()))
    h2.start()
    vm.introduce()
    with pytest.raises(Refused, match="damaged"):
        start_on_h3(vm)
    vm.models[ROOT].now[0] = {255}
    start_on_h3(vm, force=True)


def test_a_disk_that_has_moved_needs_nothing_of_its_former_host(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    name = vm.names[ROOT]
    h1.disks.send(name, h2.address)
    h1.served(name).write(0, memoryview(b"q" * CELL))
    h1.disks.gone(name)
    vm.patch.setattr(h1.disks, "read", None)
    vm.patch.setattr(h1.disks, "release", lambda _: None)
    h2.disks.take(name)
    h1.stop()
    assert read(h2.disks.mirror(name), 0, CELL) == b"q" * CELL
    h2.served(name).write(0, memoryview(PAID))
    h2.served(name).flush()
    # Nor does that host put back what it has when it returns.
    h1.start()
    assert not vm.end(h1, ROOT, name)
    vm.burn(h2)
    start_on_h3(vm)


def test_a_host_is_lost_before_it_hands_a_disk_over(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    name = vm.names[ROOT]
    h1.disks.send(name, h2.address)
    h1.served(name).zero(0, CELL)
    h1.served(name).flush()
    vm.models[ROOT].now[0] = {0}
    vm.burn(h1)
    vm.end(h2, ROOT, name)
    start_on_h3(vm)


def test_a_restore_leaves_the_journal_out(vm: VmHistory) -> None:
    vm.hosts[1].disks.attach("restored", "base", ROOT)
    vm.models[ROOT].now[0] = {255}
    assert not vm.host.disks.replication.lives.journals(ROOT)
    start_on_h3(vm, force=True)


@pytest.mark.parametrize("verb", [Verb.COPY, Verb.RENAME])
def test_a_disk_that_is_set_aside_has_its_journal(vm: VmHistory, verb: Verb) -> None:
    vm.burn(vm.host)
    vm.hosts[2].tasks.change(ImageTask(verb, "1+aside", ROOT, "fence"))
    assert vm.blobs.open(Catalogue(vm.blobs).get("1+aside").blob).read(0, CELL) == PAID


def test_a_late_copy_leaves_a_running_vm_its_disk(vm: VmHistory) -> None:
    vm.hosts[2].tasks.change(ImageTask(Verb.COPY, "1+aside", ROOT))
    vm.write()
    vm.flush()
    vm.lose_host(cut_off=False)


def test_a_disk_that_goes_on_without_a_replica_leaves_no_journal_behind(vm: VmHistory) -> None:
    vm.replicated = False
    vm.stop_and_revive()
    assert not vm.host.disks.replication.lives.journals()


def test_journals_and_replaced_versions_do_not_pile_up(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    vm.detach_or_attach()
    vm.patch.setattr(replicated, "JOURNAL_BYTES", CELL)
    disk = h1.disks.exports.replicated[vm.names[ROOT]]
    for value in range(1, 21):
        disk.write(0, memoryview(bytes([value]) * CELL))
        disk.look()
    collect(vm.blobs)
    assert len(vm.blobs.records.list("chunks/")) < 5
    for _ in range(2):
        h2.disks.replication.sweep()
    h2.stop()
    (path,) = h2.folder.glob("journals/*")
    with closing(sqlite3.connect(path)) as journal:
        assert journal.execute("SELECT count(*) FROM batches").fetchone() == (1,)
