"""Replicated disks among three disk services; `tests/fuzz/test_disk_histories.py` mixes these faults."""

from __future__ import annotations

import errno
import sqlite3
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Event, Thread, current_thread

import pytest
from msgspec.structs import replace

from lucos.actors.disks import BEHIND, ImageTask, Verb
from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.compat.disk_journals import CHANGE
from lucos.disks.guest import memory_disks
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.generations import Journal
from lucos.disks.guest.inventory import Inventory
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd import server
from lucos.disks.nbd.server import NbdServer
from lucos.disks.replicas import primary
from lucos.disks.replicas.choice import Policy, Rank, candidates
from lucos.disks.replicas.resync import Resync
from lucos.disks.service import control
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.peers import Peer
from lucos.images.stores import outages
from lucos.images.stores.wire import Connection, Dialler, Op
from lucos.lab.processes import wait_until
from lucos.model import VmSpec
from lucos.model.vm.volume import NAMELESS
from lucos.storage import protocol
from support.images.disk_hosts import CELL, CHUNK, ROOT, VmHistory
from support.images.mirrors import read
from support.images.nbd_client import Client

PAID = b"p" * CELL


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VmHistory]:
    """On h1, with its replica on h2. Its disk begins with `PAID`, written with FUA."""
    with closing(VmHistory(Random(1), tmp_path, monkeypatch)) as vm:
        vm.detach_or_attach()
        sweep(vm, 1)
        with Client(f"{vm.host.folder}/nbd") as guest:
            guest.choose(vm.names[ROOT])
            assert guest.ask(wire.WRITE | wire.FUA, 0, CELL, PAID).error == 0
        vm.models[ROOT].now[0] = {*PAID}
        vm.flush()
        yield vm


@pytest.fixture
def sent(vm: VmHistory, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The chunks that hosts copy from now on, in a resync or after a take-over."""
    chunks: list[int] = []
    send = Resync._send

    def noting(self, connection, some, buffer):
        chunks.extend(some)
        return send(self, connection, some, buffer)

    monkeypatch.setattr(Resync, "_send", noting)
    monkeypatch.setattr("lucos.disks.mirrors.transfer.Transfer.run", lambda *_: pytest.fail("it fetches"))
    return chunks


def sweep(vm: VmHistory, number: int) -> None:
    """Have a host delete the replicas that have no record, whose sessions it takes for ended."""
    replication = vm.hosts[number].disks.replication
    with vm.patch.context() as patch:
        wanted = {record.replica for record in replication.lives.journals()}
        live = any(vm.host.disks.replication.primaries)
        patch.setattr(
            replication.secondaries, "_is_silent", lambda replica: not live or replica not in wanted
        )
        for _ in range(2):
            replication.sweep()


def pay(vm: VmHistory, cell: int, value: bytes = b"q") -> None:
    vm.host.served(vm.names[ROOT]).write(cell * CELL, memoryview(value * CELL))
    vm.models[ROOT].now[cell] = {*value}
    vm.flush()


def start_on_h3(vm: VmHistory, *, force: bool = False) -> None:
    """Which compares the disk with the model."""
    vm.host = vm.hosts[2]
    vm.attach(ROOT, force=force)


def primary_of(vm: VmHistory):
    return vm.host.disks.replication.primaries[vm.names[ROOT]]


@contextmanager
def away(vm: VmHistory, *numbers: int) -> Iterator[None]:
    """These hosts are off, and the disk's host looks for no other meanwhile."""
    with primary_of(vm)._polling:
        for number in numbers:
            vm.hosts[number].stop()
        yield
        for number in numbers:
            vm.hosts[number].start()
        vm.introduce()


def chunks_stored(vm: VmHistory) -> int:
    return len(vm.blobs.records.list("chunks/"))


def test_a_restart_on_the_replicas_host_copies_nothing(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    assert h1.durability.unsaved([*vm.names.values()]) == (0, 0.0)
    assert h1.durability.replicas([*vm.names.values()]).startswith("h2; ")
    assert h2.tasks.look_up([ROOT])[0][ROOT].replica == "h2"
    (file,), before = h2.folder.glob("replicas/*/disk"), chunks_stored(vm)
    inode = file.stat().st_ino
    vm.burn(h1)
    vm.host = h2
    vm.promote(ROOT)
    assert (h2.disks_dir / vm.names[ROOT] / "disk").stat().st_ino == inode
    assert chunks_stored(vm) == before


def test_a_disk_that_closes_during_a_look_starts_no_resync(vm: VmHistory) -> None:
    disk = primary_of(vm)
    vm.patch.setattr(disk, "_tend", lambda *_: disk._end())
    vm.patch.setattr(disk, "_resync", lambda *_: None)  # close() would interrupt it
    disk.poll()
    assert not [mark for host in vm.hosts for mark in host.folder.glob("replicas/*/partial")]


def test_a_restart_on_a_third_host_leaves_the_replica_where_it_was(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    (file,), before = h2.folder.glob("replicas/*/disk"), chunks_stored(vm)
    inode = file.stat().st_ino
    vm.burn(h1)
    vm.host = h3
    vm.patch.setattr(primary, "PATIENCE_S", 30.0)
    vm.promote(ROOT)
    assert [file.stat().st_ino for file in h2.folder.glob("replicas/*/disk")] == [inode]
    assert (h3.replica(vm.names[ROOT]), chunks_stored(vm)) == ("h2", before)


@pytest.mark.parametrize("ordered", [False, True])
def test_a_replica_is_committed_for_who_has_no_record_of_the_volume(vm: VmHistory, ordered: bool) -> None:
    vm.burn(vm.host)
    for _ in range(2 * ordered):
        vm.hosts[2].tasks.change(ImageTask(Verb.RECOVER, ROOT, fence="fence"))
    start_on_h3(vm, force=ordered)


@pytest.mark.slow
def test_fifty_lost_hosts_cost_no_flushed_write(vm: VmHistory) -> None:
    for _ in range(50):
        vm.write()
        vm.flush()
        vm.write()
        vm.chance.choice((vm.crash, vm.crash_other_host, vm.write))()
        vm.lose_host(cut_off=False)


def test_a_host_takes_no_replica_that_could_not_become_a_disk_there(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    with TemporaryDirectory(dir="/dev/shm") as other_drive:
        (h3.folder / "replicas").rmdir()
        (h3.folder / "replicas").symlink_to(other_drive)
        h2.stop()
        pay(vm, 9)
        primary_of(vm).poll()
        assert h1.durability.replicas([vm.names[ROOT]]).startswith("no host, so it is at risk")
        assert not list(Path(other_drive).iterdir())


def test_a_vm_runs_on_at_risk_and_gets_another_replica(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    name = vm.names[ROOT]
    h3.stop()
    h2.stop()
    pay(vm, 9)
    primary_of(vm).poll()
    assert h1.durability.unsaved([name])[0] == 2 * CHUNK
    assert h1.durability.replicas([name]).startswith("no host, so it is at risk: h2 does not answer")
    assert h1.tasks.look_up([ROOT])[0][ROOT].replica == ""
    h3.start()
    vm.introduce()
    assert h1.replica(name) == "h3"
    h2.start()
    vm.lose_host(cut_off=False)


def test_no_flush_goes_without_its_replica_unless_that_is_on_record(vm: VmHistory) -> None:
    def fail(*_: object) -> None:
        raise OperationFailed("the registry does not answer")

    with away(vm, 1), vm.patch.context() as patch:
        patch.setattr(vm.blobs.records, "create", fail)
        with pytest.raises(OSError, match="the registry does not answer"):
            pay(vm, 9)
    vm.flush()


def test_a_flush_waits_for_a_disk_service_that_restarts(vm: VmHistory) -> None:
    vm.patch.setattr(primary, "PATIENCE_S", 30.0)
    vm.patch.setattr("lucos.model.vm.durability.COPY_BYTES_S", 1)
    before = vm.host.disks.replication.lives.journals()
    with away(vm, 1):
        pass
    pay(vm, 9)
    assert vm.host.disks.replication.lives.journals() == before
    vm.lose_host(cut_off=False)


@pytest.mark.parametrize("restart", [False, True])
def test_after_a_cut_only_what_differs_is_sent(vm: VmHistory, sent: list[int], restart: bool) -> None:
    vm.patch.setattr("lucos.model.vm.durability.COPY_BYTES_S", 1)  # so that h2 is worth waiting for
    pay(vm, 17)
    vm.hosts[1].stop()
    pay(vm, 9)
    if restart:
        vm.host.stop()
        vm.host.start()
    vm.hosts[1].start()
    vm.introduce()
    assert (vm.host.replica(vm.names[ROOT]), sent) == ("h2", [1])


def test_after_a_power_cut_the_hosts_compare_what_was_written_last(vm: VmHistory, sent: list[int]) -> None:
    vm.patch.setattr("lucos.model.vm.durability.COPY_BYTES_S", 1)
    for cell in range(16, 24):
        pay(vm, cell)
    for _ in range(3):  # all cools
        vm.flush()
    disk = vm.host.served(vm.names[ROOT])
    disk.write(17 * CELL, memoryview(b"q" * CELL))  # the same again
    vm.patch.setattr(primary_of(vm), "write", lambda *_: None)  # the next one does not leave its host
    disk.write(9 * CELL, memoryview(b"r" * CELL))
    disk._unflushed.flush()
    vm.models[ROOT].crash[9] = {*b"r"}
    vm.crash()
    assert sent == [1]
    assert vm.host.served(vm.names[ROOT]).modified_bytes == 3 * CHUNK


def test_a_replica_that_is_behind_is_used_only_when_asked_for(vm: VmHistory) -> None:
    with primary_of(vm)._polling:
        vm.hosts[1].stop()
        pay(vm, 9)
    vm.hosts[2].stop()
    vm.host.stop()
    for host in vm.hosts[1:]:
        host.start()
    vm.introduce()
    vm.host = vm.hosts[1]
    with pytest.raises(Refused, match="no replica was in sync"):
        vm.promote(ROOT)
    vm.models[ROOT].now[9] = {255}
    vm.promote(ROOT, BEHIND)


def test_a_replica_that_is_behind_is_not_mixed_with_a_later_checkpoint(vm: VmHistory) -> None:
    with away(vm, 1):
        pay(vm, 0)
        vm.checkpoint()
        vm.hosts[1].start()
        vm.introduce()
        with pytest.raises(Refused, match="the store has newer data"):
            vm.promote(ROOT, BEHIND)
        vm.hosts[1].stop()


@pytest.mark.parametrize("told", [False, True])
def test_a_replica_learns_what_a_checkpoint_has_stored(vm: VmHistory, told: bool) -> None:
    h2 = vm.hosts[1]
    with primary_of(vm)._polling:
        vm.checkpoint()
        pay(vm, 9)
        if told:
            primary_of(vm).poll()
        vm.host = h2
        vm.promote(ROOT)
    assert h2.served(vm.names[ROOT]).modified_bytes == (1 if told else 2) * CHUNK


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


def move(vm: VmHistory, number: int) -> None:
    source, target, name = vm.host, vm.hosts[number], vm.names[ROOT]
    wait_until(lambda: source.disks.outgoing.precopy(name, target.address) is None, 30.0, "the copy")
    source.disks.outgoing.send(name, target.address)
    pay(vm, 1)
    source.disks.outgoing.gone(name)
    target.disks.incoming.take(name)
    assert target.disks.mirror(name).whole
    vm.host = target
    vm.wait_whole(name)
    vm.poll(ROOT)


def test_a_move_to_the_replicas_host_copies_nothing_and_turns_the_two_round(
    vm: VmHistory, sent: list[int]
) -> None:
    vm.patch.setattr(primary, "PATIENCE_S", 30.0)
    move(vm, 1)
    assert (vm.host.replica(vm.names[ROOT]), sent) == ("h1", [])
    assert len(vm.blobs.records.list("pins/")) == 1
    pay(vm, 9)
    vm.burn(vm.host)
    start_on_h3(vm)


def test_a_disk_that_moves_to_a_third_host_keeps_its_replica(vm: VmHistory, sent: list[int]) -> None:
    before = vm.host.disks.replication.lives.journals()
    move(vm, 2)
    assert (vm.host.replica(vm.names[ROOT]), sent) == ("h2", [0])
    assert vm.host.disks.replication.lives.journals() == before
    assert not [*vm.hosts[0].folder.glob("replicas/*")]


def test_the_last_flush_of_a_guests_former_qemu_leaves_the_replica_on_record(vm: VmHistory) -> None:
    h1, _, h3 = vm.hosts
    name = vm.names[ROOT]
    vm.precopy(name, h3)
    h1.disks.outgoing.send(name, h3.address)
    former = h1.served(name)
    vm.patch.setattr(h1.disks.outgoing, "release", lambda *_: None)
    h3.disks.incoming.take(name)
    former.flush()
    assert h3.disks.replication.lives.replica(ROOT) == "h2"


def test_a_link_that_breaks_before_the_switch_costs_only_what_it_missed(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    name = vm.names[ROOT]
    assert h1.disks.outgoing.precopy(name, h2.address) is None
    h1.disks.outgoing.send(name, h2.address)
    asked, read_there = [], h1.disks.outgoing.read
    vm.patch.setattr(h1.disks.outgoing, "read", lambda *what: asked.append(what[1]) or read_there(*what))
    vm.patch.setattr(primary_of(vm), "poll", lambda: None)
    h2.disks.replication.secondaries.hang_up()
    pay(vm, 9)
    h2.disks.incoming.take(name)
    vm.host = h2
    vm.wait_whole(name)
    vm.poll(ROOT)
    assert {*asked} == {CHUNK}


def test_a_promotion_that_broke_off_does_not_vouch_for_the_replica_later(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    former = vm.names[ROOT]
    h1.stop()
    vm.patch.setattr(h2.disks.incoming, "promote", lambda *_: h2.disks.replication.secondaries.file("0" * 16))
    with pytest.raises(Refused, match="cannot be read from h2"):
        h3.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="fence"))
    h2.stop()
    h1.start()
    h1.disks.end(former, ROOT, "base")
    vm.patch.setattr(
        "lucos.disks.state.served_disks.may_commit", lambda *_, **__: True
    )  # as its name would say
    h1.disks.attach(Attach("again", "base", ROOT, again=True, former=former, replicated=True))
    h1.served("again").flush()
    h1.stop()
    h2.start()
    h3.peers.know([h2.peer])
    with pytest.raises(Refused, match="no replica was in sync"):
        h3.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="later"))


def test_a_start_that_fails_to_take_a_disk_over_leaves_it_where_it_was(vm: VmHistory) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OperationFailed("the drive is full")

    h1, _, h3 = vm.hosts
    h1.disks.end(vm.names[ROOT], ROOT, "base")
    with vm.patch.context() as patch:
        patch.setattr("lucos.disks.mirrors.Mirror.create", fail)
        with pytest.raises(OperationFailed, match="full"):
            h3.disks.attach(Attach("failed", "base", ROOT, again=True, former=vm.names[ROOT], source="h1"))
    vm.attach(ROOT, former="failed")
    pay(vm, 9)
    vm.checkpoint()


def lose_answers(vm: VmHistory, op: Op, is_lost: Callable[[], bool]) -> None:
    """The other host carries these requests out, and the link breaks before their answers arrive."""
    send = Connection.send

    def breaking(connection, sent, *args, **options):
        send(connection, sent, *args, **options)
        if sent == op and is_lost():
            connection.answer()
            raise TimeoutError("timed out")

    vm.patch.setattr(outages, "OUTAGE_S", 60.0)
    vm.patch.setattr(Connection, "send", breaking)


def take_over_on_h3(vm: VmHistory) -> Mirror:
    h1, _, h3 = vm.hosts
    h1.disks.end(vm.names[ROOT], ROOT, "base")
    h3.disks.attach(Attach("next", "base", ROOT, again=True, former=vm.names[ROOT], source="h1"))
    return h3.served("next")


def test_a_start_takes_a_disk_over_although_its_connections_time_out_at_first(vm: VmHistory) -> None:
    connect, lost, starter = Dialler.connect, cycle([True, False]), current_thread()
    port = int(vm.hosts[0].address.rpartition(":")[2])

    def congested(dialler, *route):
        if current_thread() is starter and dialler._address[1] == port and next(lost):
            raise TimeoutError("timed out")
        return connect(dialler, *route)

    with vm.patch.context() as patch:
        patch.setattr(outages, "OUTAGE_S", 60.0)
        patch.setattr(Dialler, "connect", congested)
        disk = take_over_on_h3(vm)
    assert read(disk)[:CELL] == PAID


@pytest.mark.parametrize("op", [Op.DISK_RENAME, Op.DISK_FREEZE])
def test_a_start_takes_a_disk_over_although_an_answer_is_lost(vm: VmHistory, op: Op) -> None:
    lose_answers(vm, op, (losses := [False, True]).pop)
    assert read(take_over_on_h3(vm))[:CELL] == PAID
    assert not losses


def test_the_fetch_of_saved_memory_waits_for_its_former_host(vm: VmHistory, tmp_path: Path) -> None:
    h1, _, h3 = vm.hosts
    saved, fetched, healed = tmp_path / "saved", tmp_path / "fetched", Event()
    saved.write_bytes(PAID)
    vm.patch.setattr(memory_disks, "HEAD_BYTES", CELL)
    memory_disks.copy_memory(h1.disks, vm.names[ROOT], ROOT, str(saved), to_disk=True)
    lose_answers(vm, Op.DISK_READ, lambda: not healed.is_set())
    take_over_on_h3(vm)
    fetch = partial(memory_disks.copy_memory, h3.disks, "next", ROOT, str(fetched), to_disk=False)
    with ThreadPoolExecutor() as threads:
        fetching = threads.submit(fetch)
        wait_until(lambda: fetching.done() or "retrying" in str(h3.disks.transfers()), 60.0, "a retry")
        h3.disks.images.abort_transfer(ROOT)
        assert "was killed" in str(fetching.exception())
        fetching = threads.submit(fetch)
        wait_until(lambda: fetching.done() or "retrying" in str(h3.disks.transfers()), 60.0, "a retry")
        healed.set()
        fetching.result()
    assert fetched.read_bytes() == PAID


def test_a_save_does_not_hold_up_a_move(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    name, commit = vm.names[ROOT], vm.blobs.commit
    h1.disks.outgoing.send(name, h2.address)

    def slow(*args, **options):
        taking.start()
        assert h1.disks.folder(name).departure.freezing.wait(30.0)
        return commit(*args, **options)

    taking = Thread(target=h2.disks.incoming.take, args=(name,))
    vm.patch.setattr(vm.blobs, "commit", slow)
    with pytest.raises(OperationFailed, match="aborted"):
        vm.checkpoint()
    taking.join()
    vm.host = h2
    vm.poll(ROOT)


def test_a_local_disk_is_copied_before_the_switch(vm: VmHistory, sent: list[int]) -> None:
    vm.replicated = False
    vm.host.durability.replicate(vm.names[ROOT], ROOT, "base", False)
    assert not vm.host.disks.replication.lives.journals()
    move(vm, 2)
    assert sent == [0]
    assert not [path for host in vm.hosts for path in host.folder.glob("replicas/*")]


def test_a_replica_gets_what_is_left_of_a_write_that_failed(vm: VmHistory) -> None:
    disk = vm.host.served(vm.names[ROOT])
    disk.write(0, memoryview(b"a" * 3 * CHUNK))
    write = vm.medium._pwrite

    def fill_up(fd, data, offset):
        if fd != disk.fd:
            return write(fd, data, offset)
        if not offset and len(data) == 3 * CHUNK:
            return write(fd, data[: 2 * CHUNK], offset)
        raise OSError(errno.ENOSPC, "full")

    vm.medium._pwrite = fill_up
    with pytest.raises(OSError, match="full"):
        disk.write(0, memoryview(b"b" * 3 * CHUNK))
    vm.medium._pwrite = write
    vm.models[ROOT].now = [{byte} for byte in read(disk)[::CELL]]
    assert vm.models[ROOT].now[CHUNK // CELL] == {*b"b"}
    vm.flush()
    vm.lose_host(cut_off=False)


def test_the_agent_copies_a_disk_ahead_and_calls_that_off(vm: VmHistory) -> None:
    h1, _, h3 = vm.hosts
    agent, name = Disks(h1.folder, h3.peer.port), vm.names[ROOT]
    table = (
        control.operation(protocol.Precopy)(h1.disks.outgoing.precopy),
        control.operation(protocol.Keep)(h1.disks.outgoing.keep),
    )
    with control.answering(h1.folder, table):
        wait_until(lambda: agent.precopy(name, h3.peer.host, 2.0**20) is None, 30.0, "the copy")
        assert [*h3.folder.glob("replicas/*")]
        agent.keep(name, h3.peer.host, VmSpec(ROOT, "shop", "base"))
    assert not primary_of(vm).is_migrating


def test_a_host_is_lost_before_it_hands_a_disk_over(vm: VmHistory) -> None:
    h1, h2, _ = vm.hosts
    name = vm.names[ROOT]
    vm.precopy(name, h2)
    h1.disks.outgoing.send(name, h2.address)
    h1.served(name).zero(0, CELL)
    vm.models[ROOT].now[0] = {0}
    vm.flush()
    vm.burn(h1)
    vm.end(h2, ROOT, name)
    start_on_h3(vm)


def test_writes_of_any_size_and_place_reach_the_replica(vm: VmHistory) -> None:
    disk, chance = vm.host.served(vm.names[ROOT]), Random(2)
    for _ in range(200):
        offset = chance.randrange(disk.size_bytes)
        size_bytes = chance.randint(1, min(disk.size_bytes - offset, chance.choice((70, 5000))))
        if chance.random() < 0.3:
            disk.zero(offset, size_bytes, punch=chance.random() < 0.5)
        else:
            disk.write(offset, memoryview(chance.randbytes(size_bytes)))
    disk.flush()
    vm.hosts[2].tasks.change(ImageTask(Verb.RECOVER, ROOT, fence="fence"))
    stored = vm.blobs.open(Catalogue(vm.blobs).get(ROOT).blob)
    assert stored.read(0, disk.size_bytes) == read(disk)


def test_a_restore_leaves_the_replica_out(vm: VmHistory) -> None:
    vm.hosts[1].disks.attach(Attach("restored", "base", ROOT))
    vm.models[ROOT].now[0] = {255}
    assert not vm.host.disks.replication.lives.journals(ROOT)
    start_on_h3(vm, force=True)


@pytest.mark.parametrize("verb", [Verb.COPY, Verb.RENAME])
def test_a_disk_that_is_trashed_has_what_its_replica_had(vm: VmHistory, verb: Verb) -> None:
    vm.burn(vm.host)
    vm.hosts[2].tasks.change(ImageTask(verb, "1+aside", ROOT, "fence"))
    assert vm.blobs.open(Catalogue(vm.blobs).get("1+aside").blob).read(0, CELL) == PAID


@pytest.mark.parametrize("verb", [Verb.COPY, Verb.RENAME])
def test_a_disk_that_its_host_holds_is_trashed_without_a_copy(vm: VmHistory, verb: Verb) -> None:
    vm.hosts[2].tasks.change(ImageTask(verb, "1+aside", ROOT, "fence", held=True))
    assert vm.blobs.open(Catalogue(vm.blobs).get("1+aside").blob).read(0, CELL) != PAID


def test_a_late_copy_leaves_a_running_vm_its_disk(vm: VmHistory) -> None:
    vm.hosts[2].tasks.change(ImageTask(Verb.COPY, "1+aside", ROOT))
    pay(vm, 9)
    vm.protect()
    vm.lose_host(cut_off=False)


@pytest.mark.parametrize("how", ["stored", "not replicated"])
def test_a_replica_goes_when_its_disk_no_longer_needs_it(vm: VmHistory, how: str) -> None:
    h1, h2, _ = vm.hosts
    h1.disks.shut(vm.names[ROOT])
    sweep(vm, 1)
    assert [*h2.folder.glob("replicas/*")]
    if how == "stored":
        vm.end(h1, ROOT, vm.names[ROOT])
    else:
        vm.stop_and_revive()
        vm.change_durability()
    sweep(vm, 1)
    assert not [*h2.folder.glob("replicas/*"), *vm.blobs.records.list("journals/")]
    assert not [*vm.blobs.records.list("verdicts/"), *vm.blobs.records.list("witnesses/")]
    assert not [*h2.disks_dir.iterdir()]


def back_to_a_backup(vm: VmHistory) -> str:
    """The disk's host is lost, and the records of its replica. Returns the disk that h2 makes of that."""
    vm.burn(vm.host)
    records = vm.blobs.records
    h2 = vm.hosts[1]
    h2.disks.replication.check_recorded()
    records.delete([*records.keys("journals/"), *records.keys("witnesses/")])
    with pytest.raises(Refused, match="only copy"):
        h2.disks.replication.check_recorded()
    sweep(vm, 1)
    h2.disks.replication.check_recorded()
    (found,), *_ = Inventory(h2.disks_dir, h2.disks, vm.blobs).list()
    assert (found.volume, found.ended) == (NAMELESS, True)
    return found.disk


def test_a_replica_whose_record_the_registry_lost_is_trashed(vm: VmHistory) -> None:
    disk = back_to_a_backup(vm)
    for image in ("base", ROOT):
        Catalogue(vm.blobs).remove(image)
    collect(vm.blobs)
    vm.hosts[1].store(disk, "1+aside")
    assert vm.blobs.open(Catalogue(vm.blobs).get("1+aside").blob).read(0, 2 * CELL) == PAID + b"\xff" * CELL


def test_a_replica_that_is_trashed_keeps_what_its_disk_has_grown_by(vm: VmHistory) -> None:
    name = vm.names[ROOT]
    end = vm.host.served(name).size_bytes
    vm.host.disks.resize(name, end + CELL)
    vm.protect()
    vm.host.served(name).write(end, memoryview(PAID))
    vm.host.served(name).flush()
    vm.hosts[1].store(back_to_a_backup(vm), "1+aside")
    stored = vm.blobs.open(Catalogue(vm.blobs).get("1+aside").blob)
    assert stored.size_bytes == end + CELL
    assert stored.read(0, CELL) == stored.read(end, CELL) == PAID


def test_a_replica_is_never_laid_over_another_version_with_the_number_of_its_base(vm: VmHistory) -> None:
    (state,) = vm.hosts[1].folder.glob("replicas/*/state.json")
    vm.hosts[1].stop()
    base = Base(state.parent, vm.blobs)
    base.follow(replace(base.state.version, number=vm.blobs.write(base.state.blob, CELL, b"x" * CELL)))
    vm.hosts[1].start()
    disk = back_to_a_backup(vm)
    with pytest.raises(UnknownObject, match="has lost the version"):
        vm.hosts[1].store(disk, "1+aside")
    assert vm.hosts[1].disks.folder(disk).exists


def test_a_disk_does_not_begin_again_while_a_write_of_its_last_guest_hangs(
    vm: VmHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, inside, go, write = vm.names[ROOT], Event(), Event(), Mirror.write

    def hanging(self, offset, data):
        if self is mirror:
            inside.set()
            assert go.wait(60.0)
        write(self, offset, data)

    mirror = vm.host.served(name)
    with monkeypatch.context() as patch, Client(f"{vm.host.folder}/nbd") as guest:
        patch.setattr(Mirror, "write", hanging)
        patch.setattr(server, "CUT_S", 0.0)
        patch.setattr(NbdServer.remove, "__defaults__", (0.0,))
        guest.choose(name)
        guest.send(wire.WRITE, 9 * CELL, CELL, b"q" * CELL)
        assert inside.wait(60.0)
        try:
            with pytest.raises(OperationFailed, match="still busy"):
                vm.host.disks.shut(name)
            with pytest.raises(OperationFailed, match="still busy"):
                vm.host.disks.attach(Attach("next", "base", ROOT, again=True, replicated=True, former=name))
        finally:
            go.set()
    vm.models[ROOT].now[9] = {*b"q"}
    vm.stop_and_revive()
    assert [*vm.host.disks.replication.primaries] == [vm.names[ROOT]]
    vm.protect()
    vm.lose_host(cut_off=False)


def test_a_stopped_vm_starts_on_a_host_that_does_not_have_its_own_among_the_nearest(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    h3.peers.know([h2.peer])
    h1.disks.end(vm.names[ROOT], ROOT, "base")
    how = {"again": True, "former": vm.names[ROOT], "source": "h1", "source_address": h1.address}
    h3.disks.attach(Attach("next", "base", ROOT, **how))
    assert read(h3.served("next"))[:CELL] == PAID


def test_a_replica_moves_to_another_site_without_a_gap(vm: VmHistory) -> None:
    h1, h2, h3 = vm.hosts
    name = vm.names[ROOT]
    h1.peers.know([replace(h2.peer, site="lyon"), replace(h3.peer, site="lyon")], "lyon")
    h1.durability.replicate(name, ROOT, "base", True, other_site=True)
    primary_of(vm).poll()
    assert h1.durability.replicas([name]).startswith("h2; at risk: no host of another site")
    h1.peers.know([replace(h2.peer, site="lyon"), replace(h3.peer, site="nancy")], "lyon")

    def has_moved() -> bool:
        primary_of(vm).poll()
        assert h1.disks.replication.lives.replica(ROOT)
        return not [*h2.folder.glob("replicas/*")]

    wait_until(has_moved, 30.0, "the new replica")
    assert h1.replica(name) == "h3"
    h2.stop()
    vm.burn(h1)
    vm.host = h3
    vm.promote(ROOT)


def test_the_disks_of_a_vm_choose_one_near_host_and_vms_spread() -> None:
    near = [Peer(f"h{number}", "", 0, 0.0002 * number, "lyon") for number in (2, 3, 4)]
    others = [Peer("leaving", "", 0, 0.0, "lyon", leaves=True), Peer("far", "", 0, 0.03, "lyon")]
    peers = [*near, *others, Peer("abroad", "", 0, 0.001, "nancy")]

    def first(policy: Policy, failed: tuple[str, ...] = ()) -> str:
        return candidates(peers, "lyon", policy, Rank.NONE, failed)[0].name

    assert {first(Policy(group=f"shop.web{number}")) for number in range(30)} == {"h2", "h3", "h4"}
    assert first(Policy(other_site=True)) == "abroad"
    assert first(Policy(), ("h2", "h3", "h4")) == "far"


# --- Hosts of 0.2.0 kept journals ---------------------------------------------------------------------


@pytest.fixture
def journalled(vm: VmHistory) -> VmHistory:
    """As such a host leaves a disk: the store lacks its second cell, and a journal on h2 has that."""
    h1, h2, _ = vm.hosts
    name = vm.names[ROOT]
    h1.durability.replicate(name, ROOT, "base", False)
    vm.checkpoint()
    pay(vm, 1)
    h2.stop()
    (h2.folder / "journals").mkdir()
    changes = CHANGE.pack(CELL, CELL, True) + b"q" * CELL
    with closing(sqlite3.connect(h2.folder / "journals/0f.db", isolation_level=None)) as journal:
        journal.execute("PRAGMA journal_mode = WAL")
        journal.execute("CREATE TABLE batches (number INTEGER PRIMARY KEY, crc INTEGER, changes BLOB)")
        journal.execute("INSERT INTO batches VALUES (1, ?, ?)", (zlib.crc32(changes), changes))
    h2.start()
    vm.introduce()
    h1.disks.replication.lives.note(Journal(ROOT, "0f", "h2", h2.address))
    h1.stop()
    h1.disks.folder(name).record_path.unlink()
    (h1.disks_dir / f"{name}.replicated").write_text(f"{ROOT}\nbase")
    return vm


def test_a_journal_is_replayed(journalled: VmHistory) -> None:
    assert journalled.hosts[2].tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="fence"))[1] == ()
    start_on_h3(journalled)


def test_a_disk_with_a_journal_gets_a_replica_when_its_host_is_upgraded(journalled: VmHistory) -> None:
    vm = journalled
    vm.host.start()
    vm.introduce()
    pay(vm, 2)
    vm.protect()
    assert [bool(record.replica) for record in vm.host.disks.replication.lives.journals()] == [True]
    vm.lose_host(cut_off=False)


def test_a_damaged_journal_is_refused_until_it_is_given_up(journalled: VmHistory) -> None:
    vm, h2 = journalled, journalled.hosts[1]
    h2.stop()
    for path in h2.folder.glob("journals/*.db"):
        path.write_bytes(path.read_bytes().replace(b"q" * CELL, b"Q" * CELL))
    h2.start()
    vm.introduce()
    with pytest.raises(Refused, match="damaged"):
        start_on_h3(vm)
    vm.models[ROOT].now[1] = {255}
    start_on_h3(vm, force=True)
