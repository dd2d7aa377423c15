"""Bad sectors on the host of a replicated disk, among three disk services."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from random import Random
from threading import Event

import pytest

from lucos.cluster.disk_service import disks_dir
from lucos.common.errors import OperationFailed
from lucos.control.config import AgentConfig, Identity
from lucos.disks.mirrors.local import merge
from lucos.disks.pools import read_errors
from lucos.disks.pools.folder_copy import FolderCopy
from lucos.disks.replicas.resync import Resync
from lucos.images.stores import requests
from lucos.images.stores.wire import Op
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.monitoring.doctor.probes import RedundancyProbe
from support.images.disk_hosts import CELL, CHUNK, ROOT
from support.images.mirrors import read, read_seal, run
from support.storage.failing_vm import BAD, BLOCK, FailingVm
from support.storage.sealed_vm import ACTIONS


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with closing(FailingVm(Random(1), tmp_path, monkeypatch)) as vm:
        vm.put(b"a")
        vm.flush()
        yield vm


def test_a_guest_reads_its_newest_write_from_a_bad_sector_and_doctor_hears_of_it(vm) -> None:
    config = AgentConfig(agent=Identity("h1", "127.0.0.1", state_dir=str(vm.host.folder)))
    disks_dir(config).symlink_to(vm.host.disks_dir)
    probe = RedundancyProbe(config)
    assert not probe.measure().degraded
    with vm.primary._polling:
        vm.mirror.write(0, memoryview(b"b" * BLOCK))  # it waits for a full batch
        vm.damage()
        assert read(vm.mirror, 0, 2 * BLOCK) == b"b" * BLOCK + b"a" * BLOCK
    assert not vm.is_damaged()
    assert [it.subject for it in probe.measure().degraded] == ["pool default on h1"]
    vm.patch.setattr(read_errors, "REPORTED_S", 0.0)
    assert not probe.measure().degraded


def test_writes_to_a_part_of_a_bad_block_succeed(vm) -> None:
    for offset in (1, 2):  # in the top layer, then below it
        vm.damage(0)
        vm.mirror.write(offset, memoryview(b"b"))
        vm.primary.seal(f"s{offset}")
    assert read(vm.mirror, 0, 4) == b"abba"


def test_a_write_over_a_bad_block_that_peers_want_does_not_wait_for_itself(vm) -> None:
    vm.damage(offset=CHUNK)
    vm.put(b"b", CHUNK)
    assert read(vm.mirror, CHUNK, CELL) == b"b" * CELL


def test_a_repair_never_undoes_a_concurrent_write(vm) -> None:
    _, link = vm.primary.repair_source()
    read_blocks, fetched, written = link.read_blocks, Event(), Event()

    def slowly(request):
        found = read_blocks(request)
        fetched.set()
        assert vm.mirror._gate.shut or written.wait(PATIENCE_S)
        return found

    def guest() -> None:
        assert fetched.wait(PATIENCE_S)
        vm.put(b"b")
        written.set()

    link.read_blocks = slowly
    vm.damage()
    run(guest, lambda: read(vm.mirror))
    assert read(vm.mirror, 0, CELL) == b"b" * CELL


def test_a_backup_gets_a_bad_block_only_as_it_was_at_its_seal(vm) -> None:
    before = read(vm.mirror)
    vm.mirror.seal("backup", temporary=True)
    vm.damage(0)
    assert read_seal(vm.mirror, "backup") == before
    vm.put(b"b")
    vm.damage(0)
    with pytest.raises(OperationFailed, match="Input/output"):
        read_seal(vm.mirror, "backup")
    vm.mirror.seals.drop("backup")
    vm.merge()
    assert not vm.is_damaged()


def test_a_write_that_the_drive_has_lost_does_not_get_into_an_older_seal(vm) -> None:
    vm.mirror.seal("backup", temporary=True)
    vm.put(b"b")
    vm.medium.lose(vm.mirror.local.folder)
    with pytest.raises(OSError):
        vm.flush()
    vm.damage(0)
    with pytest.raises(OperationFailed, match="Input/output"):
        read_seal(vm.mirror, "backup")


@pytest.mark.parametrize("paused_bytes", [0, CHUNK])
def test_a_merge_repairs_what_it_copies(vm, paused_bytes: int) -> None:
    vm.patch.setattr(merge, "PAUSED_BYTES", paused_bytes)
    vm.mirror.seal("backup", temporary=True)
    vm.put(b"b")
    vm.flush()
    vm.damage()
    vm.mirror.seals.drop("backup")
    vm.merge()
    assert vm.mirror.local.layers.is_flat
    assert read(vm.mirror, 0, CELL) == b"b" * CELL


def test_pool_moves_migrations_and_commits_repair_what_they_copy(vm, tmp_path: Path) -> None:
    before = read(vm.mirror)
    vm.damage()
    with (copy := FolderCopy(vm.mirror.local.folder, tmp_path, lambda _: None)).tracking(vm.mirror):
        copy.converge()
    assert (tmp_path / "disk").read_bytes() == before
    vm.damage()
    wait_until(lambda: vm.primary.precopy(vm.hosts[2].address, 0.0) is None, PATIENCE_S, "the copy")
    assert not vm.is_damaged()
    vm.damage()
    assert vm.mirror.read_surely(0, len(before)) == before
    vm.damage()
    assert vm.blobs.snapshot(vm.mirror.commit()).read(0, len(before)) == before


def test_a_replica_that_is_behind_or_resyncing_repairs_nothing(vm) -> None:
    follower, link = vm.primary.repair_source()
    vm.patch.setattr(Resync, "run", lambda _: None)
    with vm.primary._polling:
        follower.lose(link, None)
        vm.put(b"b")
        vm.flush()
        vm.damage()
        vm.assert_unreadable()
        vm.primary.poll()
        assert follower.link
        vm.assert_unreadable()


def test_a_replica_that_cannot_give_the_block_stays_in_sync(vm) -> None:
    follower, link = vm.primary.repair_source()
    vm.damage()
    with vm.patch.context() as patch:
        patch.delitem(requests._PAYLOAD_BYTES, Op.REPLICA_READ)  # as in release 0.4.0
        vm.assert_unreadable()
    with vm.patch.context() as patch:
        patch.setattr(follower, "diskless", True)
        vm.assert_unreadable()
    os.pwrite(vm.hosts[1].disks.replication.secondaries.open_mirror(follower.remote.id).fd, BAD, 0)
    vm.assert_unreadable()
    vm.flush()
    assert link.in_sync


def test_a_replica_that_has_lost_a_write_repairs_nothing(vm) -> None:
    follower, _ = vm.primary.repair_source()
    with vm.primary._polling:
        vm.put(b"b")
        vm.primary.poll()
        folder = vm.hosts[1].disks.replication.secondaries.file(follower.remote.id).parent
        vm.medium.lose(folder)
        vm.damage()
        for _ in range(2):  # the kernel reports the loss only once
            vm.assert_unreadable()


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.sample(1)
def test_any_block_of_a_disk_or_its_seals_is_repaired(tmp_path: Path, monkeypatch, seed: int) -> None:
    with closing(FailingVm(chance := Random(seed), tmp_path, monkeypatch)) as vm:
        for action in chance.choices([*ACTIONS], [*ACTIONS.values()], k=25):
            getattr(vm, action)()
            before, local = read(vm.mirror), vm.mirror.local
            chain, stack = local.layers.view
            views = [(len(vm.seals[it]), stack[: chain.position(it) + 1]) for it in vm.seals]
            for size_bytes, view in (*views, (len(before), stack)):
                for block in chance.sample(range(size_bytes // BLOCK), 4):
                    for fd, mask in local.layers.locate(block // 64, view):
                        if mask >> block % 64 & 1:
                            os.pwrite(fd, BAD, block * BLOCK)
            assert read(vm.mirror) == before
            vm.check()
            assert not vm.is_damaged()
        vm.poll(ROOT)
