"""Real disk services with pools on real file systems."""

import errno
import os
import shutil
import subprocess
from contextlib import ExitStack, closing, suppress
from itertools import count
from random import Random
from threading import Event, Thread

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.common.atomic_files import rename_durably
from lucos.common.errors import LucError, Refused
from lucos.disks.guest import folders
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.inventory import Inventory
from lucos.disks.mirrors.local import chain
from lucos.disks.pools import folder_copy, table, watchdog
from lucos.disks.pools.folder_copy import FolderCopy
from lucos.disks.pools.table import PoolChange
from lucos.disks.replicas import primary
from lucos.hypervisors.common.memory_files import MemoryFiles, PooledMemory, memory_folder
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.lab.processes import wait_until
from lucos.model import VmSpec
from lucos.resources.host.symptoms import judge_pools
from support.images.disk_hosts import Host, hurry
from support.images.memory_store import MemoryStore
from support.images.mirrors import read
from support.storage.pool_drives import Drive, PoolHistory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts file systems")
CHUNK, SIZE = 1 << 18, 4 << 20
BASE = Random(0).randbytes(SIZE)


class Cluster:
    """The disk `d` of `shop.db` starts on the first host, and must hold `content`."""

    def __init__(self, folder, stack):
        self._folder, self._stack = folder, stack
        self.blobs = stack.enter_context(closing(Blobs([MemoryStore()])))
        self.blobs.write(blob := self.blobs.create(chunk_bytes=CHUNK), 0, BASE)
        Catalogue(self.blobs).add("base", blob)
        self.hosts, self.content, self.chance = [], bytearray(BASE), Random(1)

    def add(self, *, pool=True):
        self.hosts.append(host := Host(self._folder / f"h{len(self.hosts) + 1}", self.blobs))
        if pool:
            self.plug(host)
        self._stack.callback(host.stop)
        for each in self.hosts:
            each.peers.know(other.peer for other in self.hosts if other is not each)
        return host

    def plug(self, host):
        host.drive = self._stack.enter_context(closing(Drive(self._folder / f"mnt-{host.name}")))
        host.mover.pools(PoolChange("add", "fast", str(host.drive.path)))

    def start(self, pool="fast", **more):
        self.hosts[0].disks.attach(Attach("d", "base", "shop.db", pool=pool, **more))
        self.write()
        self.disk.flush()

    @property
    def disk(self):
        return self.hosts[0].disks.mirror("d")

    def write(self):
        at, data = (
            self.chance.randrange(SIZE - 20_000),
            self.chance.randbytes(self.chance.randrange(1, 20_000)),
        )
        self.disk.write(at, memoryview(data))
        self.content[at : at + len(data)] = data

    def promoted(self, host):
        assert host.tasks.change(ImageTask(Verb.PROMOTE, "shop.db", fence="heir"))[1] == (host.name,)
        host.disks.attach(Attach("next", "base", "shop.db", again=True, former="heir", pool="fast"))
        return read(host.disks.mirror("next"))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    hurry(monkeypatch)
    with ExitStack() as stack:
        yield Cluster(tmp_path, stack)


def listed(host):
    return {disk.disk: disk for disk in Inventory(host.disks_dir, host.disks, host.blobs).list()[0]}


def fill_up(drive):
    with (drive.path / "filler").open("ab", buffering=0) as file:
        for size_bytes in (1 << 20, 4096, 4096, 1024):
            with suppress(OSError):
                while file.write(bytes(size_bytes)):
                    pass
            os.fsync(file.fileno())


def copies(host):
    """The number of mirrors on the drive of the default pool, and on that of `fast`."""
    return tuple(len([*root.rglob("state.json")]) for root in (host.folder, host.drive.path))


def test_a_pool_needs_a_mounted_file_system_of_its_own(cluster, tmp_path):
    host = cluster.add()
    for name, path, why in (
        ("bulk", tmp_path, "same file system as the pool default"),
        ("bulk", host.drive.path, "already the pool fast"),
        ("bulk", host.drive.path / "lost+found", "same file system as the pool fast"),
        ("bulk", tmp_path / "typo", "no folder"),
        ("bulk", host.disks_dir, "state folder"),
        ("bulk", "nvme", "absolute"),
        ("fast", tmp_path, "exists, at"),
        ("default", tmp_path, "built in"),
    ):
        with pytest.raises(LucError, match=why):
            host.mover.pools(PoolChange("add", name, str(path)))
    files = MemoryFiles(memory_folder(host.disks.root.with_name("saved"), ""))
    files.place(PooledMemory(host.disks.pools.choose("fast"), "d", VmSpec("shop.db", "shop", ""))).touch()
    with pytest.raises(Refused, match="holds the memory of shop"):
        host.mover.pools(PoolChange("remove", "fast"))
    files.delete("shop.db")
    host.mover.pools(PoolChange("remove", "fast"))
    assert os.listdir(host.drive.path) == ["lost+found"]


def test_an_unmounted_pool_is_not_written_and_its_disks_return_with_it(cluster):
    host = cluster.add()
    cluster.start()
    host.stop()
    host.drive.unmount()
    host.start()
    assert listed(host)["d"].unavailable == "the pool fast is not mounted"
    with pytest.raises(LucError, match="not mounted"):
        host.disks.attach(Attach("new", "base", "shop.web", pool="fast"))
    assert judge_pools("h1", host.mover.pools()).text == "the pool fast is not mounted"
    with pytest.raises(OSError):
        host.disks.folder("d").path.mkdir(parents=True, exist_ok=True)
    with pytest.raises(Refused, match="holds 1 disk"):
        host.mover.pools(PoolChange("remove", "fast"))
    host.disks.catch_up()
    host.mover.move_all()
    assert not os.listdir(host.drive.path)
    host.drive.mount()
    host.mover.watch()
    assert read(cluster.disk) == cluster.content


@pytest.mark.slow
def test_a_replaced_drive_does_not_pass_for_the_old_one(cluster):
    host = cluster.add()
    cluster.start()
    host.disks.shut("d")
    host.drive.close()
    with pytest.raises(LucError, match="not mounted"):
        cluster.plug(host)
    for act in (
        lambda: host.disks.drop("d"),
        lambda: host.store("d", "shop.db"),
        lambda: host.disks.attach(Attach("e", "base", "shop.db", again=True, former="d")),
    ):
        with pytest.raises(LucError, match="not mounted"):
            act()
    host.mover.pools(PoolChange("remove", "fast", force=True))
    host.mover.pools(PoolChange("add", "fast", str(host.drive.path)))
    assert listed(host)["d"].unavailable == "the pool fast was removed"
    host.disks.drop("d")
    assert not listed(host)


def test_a_failed_drive_costs_only_its_own_copies(cluster):
    host, other = cluster.add(), cluster.add()
    cluster.start(replicated=True)
    host.disks.attach(Attach("web", "base", "shop.web"))
    host.replica("d")
    host.drive.fail()
    with pytest.raises(OSError):
        cluster.write()
    host.mover.watch()
    disks = listed(host)
    assert "has failed" in disks["d"].unavailable
    assert disks["d"].replica == "h2"
    assert not disks["web"].unavailable
    assert read(host.served("web")) == BASE
    host.disks.end("d")
    host.mover.watch()
    host.drive.unmount()  # no file is open
    assert cluster.promoted(other) == cluster.content
    assert copies(other) == (0, 1)


@pytest.mark.slow
def test_a_repaired_drive_has_all_flushed_writes_and_no_holes_for_the_others(cluster):
    host = cluster.add()
    cluster.start()
    read(cluster.disk)
    with (host.disks.folder("d").path / "masks").open("rb") as masks:
        os.fsync(masks)  # the kernel may write them before the data
    host.drive.fail()
    host.stop()
    host.start()
    host.drive.unmount()
    host.drive.mount()
    host.mover.watch()
    assert not host.disks.served("d")  # its guest must not continue without its unflushed writes
    host.disks.end("d")
    host.disks.attach(Attach("e", "base", "shop.db", again=True, former="d", pool="fast"))
    assert read(host.served("e")) == cluster.content


@pytest.mark.slow
def test_a_replica_on_a_failed_drive_is_rebuilt_on_a_host_with_the_pool(cluster, monkeypatch):
    monkeypatch.setattr(primary, "HOSTS_TRIED", 1)
    host, _, first, second = cluster.add(), cluster.add(pool=False), cluster.add(), cluster.add()
    cluster.start(replicated=True)
    assert host.replica("d") == first.name
    first.drive.fail()
    first.mover.watch()
    cluster.write()
    cluster.disk.flush()
    assert host.replica("d") == second.name
    first.sweep()
    assert cluster.promoted(second) == cluster.content


@pytest.mark.slow
def test_a_replica_follows_its_disk_into_a_pool_and_leaves_a_drained_one(cluster):
    host, _, other = cluster.add(), cluster.add(pool=False), cluster.add()
    cluster.start("default", replicated=True)
    assert host.replica("d") == "h2"
    host.mover.place({"d": "fast"})
    assert host.replica("d") == "h3"
    for change, expected in (
        (PoolChange("drain", "fast", to="default"), (1, 0)),
        (PoolChange("undrain", "fast"), (0, 1)),
    ):
        other.mover.pools(change)
        other.mover.move_all()
        cluster.write()
        assert (host.replica("d"), copies(other)) == ("h3", expected)
    cluster.disk.flush()
    assert cluster.promoted(other) == cluster.content


@pytest.mark.slow
def test_a_drive_that_fails_between_two_sessions_leaves_a_replica_to_fail_over_to(cluster):
    host, other = cluster.add(), cluster.add()
    cluster.start(replicated=True)
    host.replica("d")
    cluster.write()
    found = host.disks.replication.primaries["d"]
    with found._polling:
        cluster.disk.flush()
        cluster.disk.write(0, memoryview(cluster.content[:CHUNK]))
        other.disks.replication.secondaries.hang_up()
        host.drive.fail()
    host.mover.watch()
    wait_until(lambda: found.poll() or not found.replica, 60.0, "the end of the session")
    assert listed(host)["d"].replica == "h2"
    host.disks.end("d")
    host.mover.watch()
    assert cluster.promoted(other) == cluster.content


def during_passes(monkeypatch, *acts):
    """Run one of `acts` after each pre-copy pass."""
    left, real = [*acts], FolderCopy.converge

    def converge(copy):
        while left:
            real(copy)
            left.pop(0)()

    monkeypatch.setattr(FolderCopy, "converge", converge)


def test_a_move_keeps_what_is_written_discarded_and_fetched_meanwhile(cluster, monkeypatch):
    host = cluster.add()
    cluster.start("default")

    def discard():
        cluster.disk.zero(CHUNK, 2 * CHUNK)
        cluster.content[CHUNK : 3 * CHUNK] = bytes(2 * CHUNK)

    during_passes(monkeypatch, cluster.write, lambda: read(cluster.disk), discard, cluster.write)
    host.mover.place({"d": "fast"})
    host.mover.move_all()
    assert copies(host) == (0, 1)
    assert read(cluster.disk) == cluster.content


def test_a_move_keeps_what_is_sealed_and_merged_meanwhile(cluster, monkeypatch):
    host, sealed = cluster.add(), {}
    cluster.start("default")

    def seal():
        cluster.disk.seal(name := f"s{len(sealed)}")
        sealed[name] = bytes(cluster.content)
        cluster.write()

    def merge():
        cluster.disk.seals.drop("s0")
        cluster.disk.seals.merge()

    during_passes(monkeypatch, seal, seal, merge, seal)
    host.mover.place({"d": "fast"})
    cluster.disk.seal("backup", temporary=True)
    host.mover.move_all()
    assert host.mover.pools()[0].disks[0].progress == "waits for a backup"
    cluster.disk.seals.drop("backup")
    host.mover.move_all()
    assert copies(host) == (0, 1)
    assert read(cluster.disk) == cluster.content
    for name in ("s1", "s2"):
        disk, data = cluster.disk.seals.open(name), memoryview(bytearray(SIZE))
        for at in range(0, SIZE, CHUNK):
            disk.read_chunk(at // CHUNK, data[at : at + CHUNK])
        assert data == sealed[name]


@pytest.mark.sample(1)
@pytest.mark.parametrize("stopped", [False, True])
def test_deleted_checkpoints_free_a_full_drive(cluster, stopped):
    host, seals = cluster.add(), ("1" * 16, "2" * 16)
    cluster.start()
    for seal in seals:
        cluster.disk.seal(seal)
        cluster.disk.write(0, memoryview(cluster.content))
    cluster.disk.flush()
    if stopped:
        host.disks.shut("d")
    fill_up(host.drive)
    for seal in seals:
        host.seals.release("d", seal)
    if stopped:
        host.disks.drop("d")
    wait_until(lambda: os.statvfs(host.drive.path).f_bfree * 4096 >= SIZE, 30.0, "free space")
    assert stopped or read(cluster.disk) == cluster.content


def test_the_layer_record_changes_while_another_writer_takes_every_free_block(tmp_path, monkeypatch):
    def rename(path, to):
        rename_durably(path, to)
        fill_up(drive)

    monkeypatch.setattr(chain, "rename_durably", rename)
    with closing(Drive(tmp_path / "mnt")) as drive:
        for number in (1, 1000, 2, 3):
            chain.write_chain(drive.path, record := chain.Chain(last_number=number))
            assert chain.read_chain(drive.path) == record
            fill_up(drive)


@pytest.mark.slow
def test_qemu_overwrites_its_disk_through_moves(cluster):
    host = cluster.add()
    cluster.start("default")
    cluster.disk.write(0, memoryview(cluster.content))  # so that the compiled core takes the writes
    commands = []
    for at in cluster.chance.sample(range(0, SIZE, 4096), SIZE // 4096):
        cluster.content[at : at + 4096] = bytes([at % 251]) * 4096
        commands += ["-c", f"write -q -P {at % 251} {at} 4k", "-c", "sleep 1"]
    options = f"driver=nbd,server.type=unix,server.path={host.folder}/nbd,export=d,reconnect-delay=60"
    with subprocess.Popen(["qemu-io", "-t", "writeback", "--image-opts", options, *commands]) as qemu:
        for pool in ("fast", "default", "fast"):
            before = read(cluster.disk)
            wait_until(lambda it=before: qemu.poll() is not None or read(cluster.disk) != it, 60.0, "a write")
            host.mover.place({"d": pool})
            host.mover.move_all()
    assert (qemu.returncode, copies(host)) == (0, (0, 1))
    assert read(cluster.disk) == cluster.content


@pytest.mark.slow
def test_a_move_ends_although_the_guest_never_stops_writing(cluster, monkeypatch):
    host, done, real_stop = cluster.add(), Event(), cluster.hosts[0].disks.stop
    cluster.start("default")
    monkeypatch.setattr(folder_copy, "LAST_BYTES", 2 * CHUNK)

    def guest():
        while not done.is_set():
            cluster.write()

    def stop(name):  # as the NBD server ends the guest's requests
        done.set()
        writer.join()
        real_stop(name)

    monkeypatch.setattr(host.disks, "stop", stop)
    (writer := Thread(target=guest)).start()
    host.mover.place({"d": "fast"})
    host.mover.move_all()
    assert copies(host) == (0, 1)
    assert read(cluster.disk) == cluster.content


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["full", "fails"])
def test_a_disk_stays_if_the_other_pool_cannot_take_it(cluster, monkeypatch, fault):
    host = cluster.add()
    cluster.start("default")
    if fault == "full":
        (host.drive.path / "ballast").write_bytes(bytes(shutil.disk_usage(host.drive.path).free - SIZE))
    else:
        during_passes(monkeypatch, host.drive.fail)
    host.mover.place({"d": "fast"})
    host.mover.move_all()
    (disk,) = host.mover.pools()[0].disks
    assert disk.moving_to == "fast"
    assert ("has space for" if fault == "full" else "error") in disk.error
    cluster.write()
    assert read(cluster.disk) == cluster.content


@pytest.mark.sample(2)
@pytest.mark.parametrize("step", range(8))
@pytest.mark.parametrize("power_cut", [False, True])
@pytest.mark.parametrize("pools", [("default", "fast"), ("fast", "default")])
def test_a_fault_at_any_step_of_the_switch_loses_nothing(cluster, pools, power_cut, step):
    """Each write of the record fails, before or after it takes effect."""
    host, steps, real = cluster.add(), count(), folders.write_record
    cluster.start(pools[0])
    host.mover.place({"d": pools[1]})

    def maybe_fail():
        if (now := next(steps)) == step and power_cut:
            host.drive.fail()
        if now == step or (now > step and power_cut):
            raise OSError(errno.EIO, "injected")

    def write_record(*arguments):
        maybe_fail()
        real(*arguments)
        maybe_fail()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(folders, "write_record", write_record)
        host.mover.move_all()
    assert next(steps) > step
    if not power_cut:
        cluster.write()
    host.stop()
    host.drive.unmount()
    host.drive.mount()
    host.start()
    assert read(cluster.disk) == cluster.content
    host.mover.move_all()
    assert copies(host) == ((0, 1) if pools[1] == "fast" else (1, 0))
    assert read(cluster.disk) == cluster.content


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(20))
def test_random_histories(tmp_path, monkeypatch, seed):
    with closing(Drive(tmp_path / "mnt")) as drive:
        monkeypatch.setattr(PoolHistory, "drives", drive.path, raising=False)
        with closing(PoolHistory(Random(seed), tmp_path, monkeypatch)) as history:
            history.run()


@pytest.mark.slow
def test_a_hung_drive_costs_only_its_own_copies(cluster, monkeypatch):
    host, other = cluster.add(), cluster.add()
    cluster.start(replicated=True)
    host.replica("d")
    host.disks.attach(Attach("moving", "base", "shop.cache"))
    host.mover.place({"moving": "fast"})
    monkeypatch.setattr(table, "SLOW_S", 1.0)
    monkeypatch.setattr(watchdog, "ANSWER_S", 3.0)
    key = host.disks.pools.keys[1]
    with host.drive.hanging(), host.disks.renaming[key]:  # as by a rename that hangs
        moves = watchdog.in_background(host.mover.move_all)
        wait_until(lambda: host.mover.watch() or host.disks.pools.hangs(key), 60.0, "the probe")
        moves.result(60.0)
        host.disks.attach(Attach("local", "base", "shop.web"))
        host.disks.shut("local")
        host.disks.attach(Attach("again", "base", "shop.web", again=True, former="local"))
        found = {name: (bool(it.unavailable), it.awaited) for name, it in listed(host).items()}
        assert found == {"d": (True, True), "again": (False, False), "moving": (False, False)}
        monkeypatch.setattr(table, "HUNG_S", 0.0)
        assert not listed(host)["d"].awaited
        with pytest.raises(LucError, match="does not answer"):
            host.disks.shut("d")
        assert cluster.promoted(other) == cluster.content
        monkeypatch.setattr(table, "SLOW_S", 600.0)
    wait_until(lambda: host.mover.move_all() or host.disks.folder("moving").record.pool, 60.0, "the move")
