"""Three disk services with a shared pool on a real NFS or Ceph server. Run by `make test-nfs`."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from lucos.actors.disks import ImageTask, Verb
from lucos.common.atomic_files import sync_folder, write_durably
from lucos.common.errors import OperationFailed, Refused
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.folders import Label
from lucos.disks.guest.inventory import Inventory
from lucos.disks.migration.disk_transfer import RemoteDisk
from lucos.disks.mirrors.local.chain import allocated_bytes
from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.mirrors.transfer import Transfer
from lucos.disks.nbd import protocol as wire
from lucos.disks.pools import loan, outages, snapshot
from lucos.disks.pools.mover import PoolMover
from lucos.disks.pools.shared import check_share
from lucos.disks.pools.table import PoolChange
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.resync import Resync
from lucos.disks.replicas.secondaries import Secondaries
from lucos.images.drive import Drive
from lucos.images.plain_file import drop_cached, reserved
from lucos.lab.processes import PATIENCE_S, wait_until
from support.images import disk_hosts
from support.images.disk_hosts import CELL, ROOT, Host, VmHistory
from support.images.nbd_client import Client
from support.storage.nfs import SHARES, Share, set_eviction_timeout

SEAL = "1" * 16
STEPS = {"write": 12, "flush": 6, "migrate": 3, "lose_host": 3} | dict.fromkeys(
    (
        "checkpoint",
        "resize",
        "stop_and_start",
        "stop_and_revive",
        "stop_and_take_over",
        "change_durability",
        "restart_service",
        "lose_other_host",
    ),
    1,
)


class SharedHistory(VmHistory):
    """The VM has one disk, in the pool `nas`. `paths` has each host's mount."""

    def __init__(self, seed: int, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.share = Share()
        self.paths = {name: self.share.path(name) for name in ("h1", "h2", "h3")}
        patch.setattr(disk_hosts, "Medium", Mock())  # real flushes
        patch.setattr(disk_hosts, "Attach", lambda *args, **more: replace(Attach(*args, **more), pool="nas"))
        super().__init__(Random(seed), folder, patch)
        self.detach_or_attach()

    def introduce(self) -> None:
        for host in self.hosts:
            PoolMover(host.disks).pools(PoolChange("add", "nas", str(self.paths[host.name])))
        super().introduce()

    def wait_whole(self, name: str) -> None:
        records = [host.disks.folder(name).record_path for host in self.hosts if host is not self.host]
        wait_until(lambda: not any(it.exists() for it in records), PATIENCE_S, "the release")

    def on_server(self, host: Host, disk: str) -> Path:
        return self.share.on_server / host.disks.folder(disk).path.resolve().relative_to(
            self.paths[host.name]
        )

    def promote(self, vm: str, how: str = "") -> None:
        self.wait_readable(self.host, vm)
        super().promote(vm, how)

    def wait_readable(self, host: Host, vm: str) -> None:
        """Ceph blocks readers until it has evicted the writer. A cluster repeats the failover meanwhile."""
        if SHARES == ["cephfs"]:
            recovery = host.disks.replication.recovery
            wait_until(lambda: bool(recovery.sealed(vm)), PATIENCE_S, "the eviction", poll_s=1.0)

    def put(self, cell: int, value: int) -> None:
        self.host.served(self.names[ROOT]).write(cell * CELL, memoryview(bytes([value]) * CELL))
        self.models[ROOT].now[cell] = {value}

    def replica_bytes(self) -> int:
        folders = (it for host in self.hosts for it in host.disks.replication.secondaries.folders())
        recorded = {it.replica for it in self.host.disks.generations.journals()}
        return sum(snapshot.data_bytes(it.path) for it in folders if it.name in recorded)

    def sealed_byte(self) -> int:
        data = bytearray(disk_hosts.CHUNK)
        self.host.disks.mirror(self.names[ROOT]).seals.open(SEAL).read_chunk(0, memoryview(data))
        return data[0]

    def fail_over_beside_writer(self) -> None:
        """The VM keeps its last flush, and its former host completes no other."""
        node, former = self.host.replica(name := self.names[ROOT]), self.host.served(name)
        self.put(0, 8)
        self.flush()
        assert not self.replica_bytes()
        self.host = next(host for host in self.hosts if host.name == node)
        self.promote(ROOT)
        former.write(0, memoryview(b"late"))
        with pytest.raises(OSError, match="began again"):
            former.flush()
        self.poll(ROOT)

    def move(self, pool: str) -> None:
        mover = PoolMover(self.host.disks)
        mover.place({self.names[ROOT]: pool})
        mover.move_all()
        assert [row.name for row in mover.pools() if any(not it.replica for it in row.disks)] == [pool]


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SharedHistory]:
    """On h1, with its diskless replica on h2."""
    with closing(SharedHistory(1, tmp_path, monkeypatch)) as vm:
        vm.put(0, 1)
        vm.flush()
        yield vm


@pytest.fixture
def no_copy(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fails the test if a host sends disk data to another."""
    sent = Mock(side_effect=OSError("disk data was sent"))
    for kind, method in ((Link, "add"), (Resync, "_send"), (Transfer, "run")):
        monkeypatch.setattr(kind, method, sent)
    yield
    sent.assert_not_called()


@pytest.mark.usefixtures("no_copy")
@pytest.mark.parametrize("replicated", [True, False])
def test_a_disk_changes_hosts_without_a_copy(vm: SharedHistory, replicated: bool) -> None:
    if not replicated:
        vm.change_durability()
    h1, h2, h3 = vm.hosts
    name = vm.names[ROOT]
    inode = (vm.on_server(h1, name) / "disk").stat().st_ino
    vm.patch.setattr(snapshot, "_Copy", None)
    for cell, target in enumerate((h2, h3)):
        vm.precopy(name, target)
        vm.host.disks.outgoing.send(name, target.address)
        vm.put(cell, 7)  # not flushed
        target.disks.incoming.take(name)
        vm.host = target
        vm.wait_whole(name)
        vm.poll(ROOT)
        vm.protect()
    for target in (h2, h1):
        vm.write()
        vm._stop_and_go_on(target)
    assert not vm.replica_bytes()
    assert (vm.on_server(h1, vm.names[ROOT]) / "disk").stat().st_ino == inode
    vm.end(h1, ROOT, vm.names[ROOT])
    for host in vm.hosts:
        host.sweep()
    assert not [*vm.share.on_server.glob("*/*/*")]


def test_a_guest_keeps_its_nbd_connection_when_the_files_change_hosts(vm: SharedHistory) -> None:
    name, target, size_bytes = vm.names[ROOT], vm.hosts[2], disk_hosts.CHUNK
    vm.patch.setattr("lucos.disks.migration.source.LEAVING_S", PATIENCE_S)
    vm.precopy(name, target)
    vm.host.disks.outgoing.send(name, target.address)
    with Client(f"{vm.host.folder}/nbd") as before, Client(f"{target.folder}/nbd") as after:
        before.choose(name)
        after.choose(name)
        assert not before.ask(wire.WRITE, 0, size_bytes, b"a" * size_bytes).error
        assert not after.ask(wire.WRITE | wire.FUA, size_bytes, size_bytes, b"b" * size_bytes).error
        with Client(f"{vm.host.folder}/nbd") as again:  # as the source's QEMU does
            again.choose(name)
            assert again.ask(wire.WRITE, 0, size_bytes, b"c" * size_bytes).error
            assert not again.ask(wire.FLUSH, 0, 0).error
        for _ in range(3):
            drop_cached(target.disks.mirror(name).fd)
            assert after.ask(wire.READ, 0, 2 * size_bytes).data == b"a" * size_bytes + b"b" * size_bytes
    vm.host = target
    vm.wait_whole(name)


def test_the_delayed_write_of_a_former_host_misses_the_restarted_vm(vm: SharedHistory) -> None:
    h1, h2, _ = vm.hosts
    former, old = h1.served(vm.names[ROOT]), vm.on_server(h1, vm.names[ROOT])

    def write_late() -> None:
        former.write(0, memoryview(b"late" * (CELL // 2)))
        former.flush()

    with ThreadPoolExecutor() as threads, vm.share.cut_off("h1"):
        late = threads.submit(write_late)
        vm.host = h2
        vm.promote(ROOT)
        vm.put(1, 2)
        vm.flush()
        assert b"late" not in (old / "disk").read_bytes()
    evicted = SHARES == ["cephfs"]
    with pytest.raises(OSError, match=None if evicted else "began again"):
        late.result()
    assert evicted or b"late" in (old / "disk").read_bytes()
    assert (vm.on_server(h2, vm.names[ROOT]) / "disk").read_bytes()[: 2 * CELL] == b"\1" * CELL + b"\2" * CELL
    vm.lose_host(cut_off=False)


def test_a_flush_fails_if_the_disk_is_cloned_before_the_server_has_the_data(vm: SharedHistory) -> None:
    primary = vm.host.disks.replication.primaries[vm.names[ROOT]]
    vm.host = vm.hosts[1]
    with pytest.raises(OSError, match="began again"):
        primary.flush(lambda: vm.promote(ROOT))


@pytest.fixture
def no_eviction() -> Iterator[None]:
    set_eviction_timeout(600)
    yield
    set_eviction_timeout()


@pytest.mark.usefixtures("no_eviction")
def test_an_outage_of_the_server_spares_other_disks_and_loses_nothing(vm: SharedHistory) -> None:
    h1, name = vm.host, vm.names[ROOT]
    inventory = Inventory(h1.disks_dir, h1.disks, vm.blobs)
    vm.put(0, 3)
    with ThreadPoolExecutor() as threads, vm.share.cut_off("h1"):
        child = threads.submit(subprocess.run, ["true"], check=True)
        flush = threads.submit(vm.flush)
        h1.disks.attach(Attach("local", "base", "shop.web"))
        listed = {it.disk: it.unavailable for it in inventory.list()[0]}
        assert listed == {name: "the pool nas does not answer", "local": ""}
        PoolMover(h1.disks).watch()
        h1.served("local").flush()
        assert not flush.done()
    child.result()
    flush.result()
    wait_until(lambda: not any(it.unavailable for it in inventory.list()[0]), PATIENCE_S, "the pool")
    vm.put(1, 4)
    vm.flush()
    vm.lose_host(cut_off=False)


def test_a_vm_fails_over_only_if_the_other_host_has_the_server(vm: SharedHistory) -> None:
    h1, name = vm.host, vm.names[ROOT]
    inventory = Inventory(h1.disks_dir, h1.disks, vm.blobs)
    vm.patch.setattr(outages, "ALONE_S", 0.0)
    vm.patch.setattr(outages, "ASK_S", 0.0)

    def fails_over() -> bool:
        h1.mover.watch()
        (disk,) = inventory.list()[0]
        assert (disk.unavailable, disk.replica) == ("the pool nas does not answer", "h2")
        return not disk.awaited

    with vm.share.cut_off("h1"):
        with vm.share.cut_off("h2"):
            assert not fails_over()
        wait_until(fails_over, PATIENCE_S, "h2 to reach the server", poll_s=1.0)
        with pytest.raises(OperationFailed, match="does not answer"):
            h1.disks.shut(name)
        assert inventory.list()[0][0].ended
        vm.host = vm.hosts[1]
        vm.promote(ROOT)
    wait_until(lambda: not h1.disks.pools.hangs(h1.disks.pools.keys[1]), PATIENCE_S, "the server", poll_s=1.0)


@pytest.mark.parametrize("merges", [True, False])
def test_a_clone_starts_again_if_the_former_host_changes_the_disk(vm: SharedHistory, merges: bool) -> None:
    mirror, clone = vm.host.disks.mirror(vm.names[ROOT]), snapshot._Copy.file
    mirror.seal("0" * 16, temporary=True)
    vm.put(0, 5)
    vm.flush()

    def change_after(copy: snapshot._Copy, name: str) -> None:
        clone(copy, name)
        if name == "disk.1" and not merges:
            vm.models[ROOT].now[9].add(6)
            mirror.write(9 * CELL, memoryview(b"\6" * CELL))
            mirror.flush_at_rest()
        elif name == "disk" and merges:
            mirror.seals.drop("0" * 16)
            mirror.seals.merge()

    vm.patch.setattr(snapshot, "COPYING", "ignored")  # as by a host of 0.4.0
    vm.patch.setattr(snapshot._Copy, "file", change_after)
    vm.host = vm.hosts[1]
    vm.promote(ROOT)


@pytest.mark.usefixtures("no_copy")
def test_a_checkpoint_survives_a_migration_and_failovers(vm: SharedHistory) -> None:
    name, seal = vm.names[ROOT], "1" * 16
    assert vm.host.disks.replication.seal(name, vm.host.disks.mirror(name), seal) == "h2"
    vm.put(0, 2)
    vm.flush()
    vm.precopy(name, target := vm.hosts[2])
    vm.host.disks.outgoing.send(name, target.address)
    target.disks.incoming.take(name)
    vm.host = target
    vm.wait_whole(name)
    for _ in range(2):
        lost, node = vm.host, vm.host.replica(vm.names[ROOT])
        vm.host = next(host for host in vm.hosts if host.name == node)
        vm.burn(lost)
        vm.promote(ROOT)
        disks, name, data = vm.host.disks, vm.names[ROOT], bytearray(disk_hosts.CHUNK)
        disks.mirror(name).seals.open(seal).read_chunk(0, memoryview(data))
        assert (data[0], disks.replication.replicated_seals(name, disks.folder(name).path)) == (1, {seal})


@pytest.mark.usefixtures("no_copy")
@pytest.mark.parametrize("number", range(3))
def test_an_unreplicated_disk_keeps_the_replica_of_its_stop(vm: SharedHistory, number: int) -> None:
    vm.change_durability()
    h1, name, host = vm.host, vm.names[ROOT], vm.hosts[number]
    vm.put(1, 2)
    h1.disks.shut(name)
    h1.disks.repair(name)
    h1.replica(name)
    h1.disks.shut(name)
    source = "" if host is h1 else h1.name
    host.disks.attach(Attach("next", "base", ROOT, again=True, former=name, source=source, pool="nas"))
    vm.host, vm.names[ROOT] = host, "next"
    vm.wait_whole("next")
    vm.fail_over_beside_writer()


@pytest.mark.usefixtures("no_copy")
@pytest.mark.parametrize("was_replicated", [False, True])
def test_the_checkpoint_of_an_unreplicated_disk_outlasts_its_host(
    vm: SharedHistory, was_replicated: bool
) -> None:
    disks, name = vm.host.disks, vm.names[ROOT]
    vm.host.durability.replicate(name, ROOT, "base", was_replicated)
    disks.replication.seal(name, disks.mirror(name), SEAL)
    if was_replicated:
        vm.host.durability.replicate(name, ROOT, "base", False)
    else:
        disks.repair(name)
    vm.host.replica(name)
    assert disks.replication.replicated_seals(name, disks.folder(name).path) == {SEAL}
    vm.migrate(vm.hosts[2])
    vm.fail_over_beside_writer()
    assert vm.sealed_byte() == 1


@pytest.mark.usefixtures("no_copy")
def test_a_trashed_disk_is_drained_and_replaces_its_successor(vm: SharedHistory) -> None:
    (h1, h2, h3), name, image = vm.hosts, vm.names[ROOT], "0123456789ab+aside"
    h1.disks.replication.seal(name, h1.disks.mirror(name), SEAL)
    vm.host = h2
    vm.promote(ROOT)
    h2.served(vm.names[ROOT]).write(0, memoryview(b"\7" * CELL))
    h2.disks.shut(vm.names[ROOT])
    h1.disks.shut(name)
    h1.disks.repair(name, host="h3", image=image)
    assert h1.replica(name) == "h3"
    h1.tasks.change(ImageTask(Verb.PROMOTE, image, fence="moved"))
    old = h1.disks.folder(name).path.resolve()
    vm.burn(h1)
    shutil.rmtree(old)
    h3.disks.label("moved", Label(ROOT, "base"))
    h3.disks.generations.forget(ROOT)  # these names have no fencing tokens
    h3.disks.outgoing.reclaim("back", "moved")
    vm.host = h3
    vm.attach(ROOT, former="back")
    assert vm.sealed_byte() == 1
    assert h2.disks.opened(h2.disks.all()[0].name).read_surely(0, 1) == b"\7"


def test_a_copy_of_the_export_gets_a_whole_replica(vm: SharedHistory) -> None:
    copy = Share()
    shutil.copytree(vm.share.on_server, copy.on_server, dirs_exist_ok=True)
    for host in reversed(vm.hosts[1:]):
        vm.paths[host.name] = copy.path(host.name)
        vm.burn(host)
    vm.protect()
    vm.put(0, 6)
    vm.flush()
    assert vm.replica_bytes()
    vm.lose_host(cut_off=False)


def test_a_disk_has_a_whole_replica_only_outside_the_shared_pool(vm: SharedHistory) -> None:
    for pool in ("default", "nas"):
        vm.move(pool)
        vm.protect()
        vm.write()
        vm.flush()
        assert bool(vm.replica_bytes()) == (pool == "default")
    vm.lose_host(cut_off=False)


def test_a_replica_does_not_vouch_for_a_stopped_disk_that_left_the_pool(vm: SharedHistory) -> None:
    h1 = vm.host
    h1.disks.shut(vm.names[ROOT])
    vm.move("default")
    assert [it.replica for it in Inventory(h1.disks_dir, h1.disks, vm.blobs).list()[0]] == [""]
    with pytest.raises(Refused, match="no longer in the shared pool"):
        h1.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="heir"))


def test_a_restart_trusts_only_flushed_blocks_after_a_failed_close(vm: SharedHistory) -> None:
    mirror = vm.host.disks.mirror(name := vm.names[ROOT])
    mirror.seal("1" * 16)
    mirror.write(0, memoryview(b"\7" * CELL))
    os.pwrite(mirror.fd, bytes(CELL), 0)  # the server got the mask, but not the data
    vm.patch.setattr(mirror._unflushed, "flush", Mock(side_effect=OSError(errno.EBADF, "evicted")))
    vm.host.disks.stop(name)
    with pytest.raises(Refused, match="lost its unflushed writes"):
        vm.host.disks.opened(name)
    vm.stop_and_revive()


@pytest.mark.parametrize("file", ["disk", "flushed"])
def test_a_failover_refuses_a_short_file(vm: SharedHistory, file: str) -> None:
    path = vm.host.disks.folder(vm.names[ROOT]).path / file
    content, vm.host = path.read_bytes(), vm.hosts[1]
    os.truncate(path, 0)
    with pytest.raises(Refused, match=f"has 0 of the {len(content)} bytes of the file {file}"):
        vm.host.tasks.change(task := ImageTask(Verb.PROMOTE, ROOT, fence="heir"))
    path.write_bytes(content)
    vm.host.tasks.change(task)
    assert vm.host.disks.opened("heir").read_surely(0, CELL) == b"\1" * CELL


def test_durable_files_are_whole_as_soon_as_their_writer_is_lost() -> None:
    """The readers wait for Ceph's eviction, so they open the files while it recovers their sizes."""
    share, numbers, content = Share(), range(8), bytes(range(256))
    for number in numbers:
        (folder := share.path("h1") / str(number)).mkdir()
        write_durably(folder / "written", content)
        os.close(reserved(folder / "reserved", len(content)))
        sync_folder(folder)
    paths = [share.path("h2") / str(it) / name for it in numbers for name in ("written", "reserved")]
    with ThreadPoolExecutor(len(paths)) as threads, share.cut_off("h1"):
        assert [*threads.map(Path.read_bytes, paths)] == [content, bytes(len(content))] * len(numbers)


def test_a_pool_knows_what_its_server_can_do(vm: SharedHistory) -> None:
    _, row = vm.host.mover.pools()
    assert (row.shared, row.clones) == (True, SHARES == ["xfs-4.2"])
    with pytest.raises(Refused, match="with soft"):
        check_share(vm.paths["h1"], ["rw", "soft"])


def test_a_source_cannot_open_files_that_it_has_passed_on(vm: SharedHistory) -> None:
    (h1, _, h3), name = vm.hosts, vm.names[ROOT]
    h1.disks.replication.seal(name, h1.disks.mirror(name), "1" * 16)
    vm.precopy(name, h3)
    h1.disks.outgoing.send(name, h3.address)
    vm.patch.setattr(RemoteDisk, "release", Mock())
    h3.disks.incoming.take(name)
    vm.host = h3
    vm.resize()
    h1.stop()
    h1.start()
    with pytest.raises(Refused, match="taken over the files"):
        h1.disks.opened(name)
    assert [(it.left, it.seals) for it in Inventory(h1.disks_dir, h1.disks, vm.blobs).list()[0]] == [
        (True, ())
    ]
    h1.disks.drop(name, left=True)
    vm.introduce()
    vm.lose_host(cut_off=False)


@pytest.mark.parametrize("killed", [False, True])
def test_a_failed_takeover_gives_the_files_back(vm: SharedHistory, killed: bool) -> None:
    (h1, _, h3), name = vm.hosts, vm.names[ROOT]
    h1.disks.shut(name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Secondary, "promote", Mock(side_effect=Refused("no store")))
        if killed:
            patch.setattr(Secondaries, "_empty_if_diskless", Mock())
        with pytest.raises(Refused, match="no store"):
            h3.disks.attach(Attach("disk99", "base", ROOT, again=True, former=name, source="h1", pool="nas"))
    if killed:
        with pytest.raises(Refused, match="taken over the files"):
            h1.disks.opened("disk99")
        h3.sweep()
        h1.disks.outgoing.thaw("disk99")
    vm.attach(ROOT, former="disk99")


def test_a_destination_copies_files_that_the_source_has_opened_again(vm: SharedHistory) -> None:
    h1, name, lend = vm.host, vm.names[ROOT], vm.host.disks.outgoing.lend
    inode = (vm.on_server(h1, name) / "disk").stat().st_ino
    vm.patch.setattr(loan, "RESERVED_S", 0.0)
    vm.patch.setattr(h1.disks.outgoing, "lend", lambda *args: (lend(*args), h1.disks.opened(name))[0])
    vm.precopy(name, target := vm.hosts[2])
    vm.migrate(target)
    assert (vm.on_server(target, name) / "disk").stat().st_ino != inode


def test_a_failover_copies_only_data_and_needs_space_for_it(vm: SharedHistory) -> None:
    (h1, h2, _), name, data = vm.hosts, vm.names[ROOT], Random(0).randbytes(5 << 20)
    h1.disks.resize(name, 1 << 30)
    vm.protect()
    h1.served(name).write(1 << 29, memoryview(data))
    vm.flush()
    task, shown, copy = ImageTask(Verb.PROMOTE, ROOT, fence="heir"), [], snapshot._Copy.file
    vm.patch.setattr(snapshot, "clone_file", lambda *_: False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot, "measure_drive", lambda _: Drive(1 << 20, nearly_full=True))
        with pytest.raises(Refused, match=r"space for 1\S* MiB, not for a copy of 5"):
            h2.tasks.change(task)
    vm.patch.setattr(
        snapshot._Copy, "file", lambda *args: (copy(*args), shown.extend(h2.mover.pools()[1].disks))
    )
    h2.tasks.change(task)
    assert any("failover: 99 % of 5" in it.progress for it in shown)
    assert h2.disks.opened("heir").read_surely(1 << 29, len(data)) == data
    assert SHARES == ["cephfs"] or allocated_bytes(vm.on_server(h2, "heir")) < 2 * len(data)


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "4"))))
def test_random_histories_in_a_shared_pool(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(SharedHistory(seed, tmp_path, monkeypatch)) as vm:
        for step in vm.chance.choices([*STEPS], [*STEPS.values()], k=25):
            getattr(vm, step)()
        vm.lose_host()
