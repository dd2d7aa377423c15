"""Restores to pools among real disk services, which must not fill their boot drives."""

from __future__ import annotations

import mmap
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from lucos.actors.disks import BEHIND, Attachment, CloneDisk, ImageTask, Verb
from lucos.common.errors import Refused
from lucos.disks.mirrors import mirror
from lucos.disks.replicas import primary
from lucos.disks.replicas.recovery import Recovery
from lucos.disks.state import hydration
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.blobs.tree import NOTHING
from lucos.images.stores import StoreAway, StoreFailed
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.volume import Token, seal_image
from lucos.storage import backup_jobs, protocol
from lucos.storage.backups.follower import Follower
from lucos.storage.backups.images import sources
from lucos.storage.backups.restores import restores_in
from lucos.storage.repository import Repository, Target, new_key
from support.images.memory_store import MemoryStore
from support.storage.cluster import POOL, PORT, Cluster, Host
from support.storage.forks import in_process

VM, SEAL, CHUNK, CHUNKS = "shop.db", "1" * 16, 64 << 10, 64
AWAY, DAMAGED = 1, 2


class Restored:
    """A replicated VM on h1. The copy has stalled halfway, and the guest has written on both sides."""

    unattended = moves = False

    def __init__(self, seed: int, folder: Path) -> None:
        self.steps, self.counts, self.random = [], Counter(), Random(seed)
        self.cluster, self.epoch = Cluster(folder), 1
        self.target = Target(str(self.cluster.nas.folder / "backups"), new_key())
        self.data = bytearray(self.random.randbytes(CHUNKS * CHUNK) + bytes(2 * CHUNK))
        self.faults, self.downloads = mmap.mmap(-1, CHUNKS), mmap.mmap(-1, CHUNKS)
        self.faults[CHUNKS // 2 :] = bytes([AWAY]) * (CHUNKS // 2)
        read = hydration.Hydration._read

        def faulty(it, chunk):
            if fault := self.faults[chunk]:
                raise StoreAway("no line") if fault == AWAY else StoreFailed("bit rot")
            data = read(it, chunk)
            self.downloads[chunk] += data is not None
            return data

        hydration.Hydration._read, hydration.POLL_S, hydration.RETRY_S = faulty, 0.05, 0.1
        backup_jobs.RETRY_S = 0.2
        if self.moves:  # or the old disk may not become the replica, and keep its pin until a sweep
            primary.PATIENCE_S = PATIENCE_S
        if not self.unattended:
            backup_jobs.BackupJobs._follow = lambda _: False

    @property
    def disk(self) -> str:
        return Token("0" * 12, self.epoch).name(0)

    def run(self) -> None:
        self.backup = in_process(self._back_up)
        self.host, self.other = map(self.add_host, (1, 2))
        self.cluster.tick(660)
        self.cluster.tick(5)
        self.free_bytes = self.other.drive.free_bytes
        self.host.ask(
            protocol.RestoreDisk("1", self.target, self.backup, "db", "a+aside", "aside", into="pool")
        )
        self.host.ask(protocol.Change(ImageTask(Verb.REVERT, VM, "a+aside@1", self.disk)))
        self.host.ask(protocol.Change(ImageTask(Verb.REMOVE, "a+aside")))
        if self.unattended:
            return self.story()
        self.start(former="")
        self.wait(lambda it: "no line" in it.error)
        self.write(5 * CHUNK + 100, 50 * CHUNK + 100, 51 * CHUNK, CHUNKS * CHUNK)
        return self.story()

    def add_host(self, number: int) -> Host:
        (host := Host(self.cluster.root, number)).start()
        host.add_pool()
        self.cluster.hosts.append(host)
        self.cluster.introduce()
        host.ask(protocol.UseTargets([self.target]))
        return host

    def _back_up(self) -> str:
        blobs = Blobs([MemoryStore()])
        blobs.write(blob := blobs.create(len(self.data), chunk_bytes=CHUNK), 0, self.data)
        Catalogue(blobs).add("db", blob)
        Repository.create(self.target)
        with Repository.open(self.target) as repository:
            return repository.write("shop", sources(blobs, {"db": "db"})).id

    def start(self, former: str, **more) -> None:
        self.epoch += 1
        self.host.ask(
            protocol.Attach(self.disk, VM, VM, again=True, replicated=True, former=former, pool=POOL, **more)
        )
        self.cluster.tick()

    def stop(self) -> None:
        self.host.ask(protocol.Shut(self.disk))

    def write(self, *offsets: int) -> None:
        for offset in offsets:
            self.data[offset : offset + 4096] = data = self.random.randbytes(4096)
            assert not self.host.write(self.disk, offset, data)

    def wait(self, reached) -> None:
        wait_until(lambda: reached(*self.host.ask(protocol.Restores())), PATIENCE_S, "the restore", 0.02)

    def finish(self) -> None:
        self.faults[:] = bytes(CHUNKS)
        self.wait(lambda it: it.done_bytes == it.total_bytes)
        self.cluster.tick()

    def needs_backup(self) -> bool:
        """Runs the follower, and deletes all that nothing protects."""

        def follow(blobs):
            for restore in restores_in(blobs):
                Follower(blobs, restore, self.host.settings.targets).run()
            collect(blobs)
            assert not verify(blobs).damages
            with Repository.open(self.target) as repository:
                repository.remove([it.id for it in repository.backups()])
                repository.prune()
                repository.prune()
            return bool(restores_in(blobs))

        return self.host.with_store(follow)

    def fail_over(self) -> None:
        self.cluster.remove(self.host)
        self.host, self.epoch = self.other, self.epoch + 1
        self.host.ask(protocol.Change(ImageTask(Verb.PROMOTE, VM, "", self.disk)))
        self.start(self.disk)

    def checkpoint(self, seal: str) -> int:
        self.host.ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal), VM)))
        assert self.host.ask(protocol.Seal(self.disk, seal))
        return self.host.ask(protocol.Change(ImageTask(Verb.NUMBER, VM, seal)))[0]

    def revert(self, seal: str, data: bytes) -> None:
        self.stop()
        self.host.ask(protocol.RevertDisk(self.disk, seal))
        self.start(self.disk)
        self.data[:] = data
        assert self.host.read(self.disk) == data

    def migrate(self) -> None:
        precopy = protocol.Precopy(self.disk, f"{self.other.settings.listen}:{PORT}")
        wait_until(lambda: self.host.ask(precopy) is None, PATIENCE_S, "the pre-copy", 0.02)
        self.host.ask(protocol.Send(self.disk, precopy.address))
        self.host, self.other = self.other, self.host
        self.host.ask(protocol.Take(self.disk))
        self.wait_replica()

    def wait_replica(self) -> None:
        wait_until(lambda: self.host.ask(protocol.ListDisks())[0][0].replica, PATIENCE_S, "a replica", 0.05)

    def stored(self, reference: str) -> bytes:
        def read(blobs):
            (version := Catalogue(blobs).resolve(reference).version).check_has_data(VM)
            return blobs.snapshot(version).read(0, len(self.data))

        return self.host.with_store(read)

    def check(self) -> None:
        assert self.host.read(self.disk) == self.data
        assert self.free_bytes - self.other.drive.free_bytes < len(self.data) // 8

    def lose_target(self) -> None:
        Path(self.target.address).rename(self.cluster.nas.folder / "gone")


class BothCopiesOutliveTheBackup(Restored):
    def story(self) -> None:
        assert "only in its backup" in self.host.ask(protocol.ListDisks())[0][0].at_risk
        assert self.needs_backup()
        self.faults[:] = bytes(CHUNKS)
        self.wait(
            lambda it: self.write(self.random.randrange(CHUNKS * CHUNK)) or it.done_bytes == it.total_bytes
        )
        assert not self.needs_backup()
        self.lose_target()
        self.check()
        assert not self.host.ask(protocol.ListDisks())[0][0].at_risk
        self.fail_over()
        self.check()
        assert self.host.ask(protocol.LookUp([VM]))[0][VM].empty
        with pytest.raises(Refused, match="store has none of its data"):
            self.start(former="", force=True)


class CloneFinishesTheRestoreInItsPool(Restored):
    def story(self) -> None:
        ask, (stopped, disk) = self.host.ask, (Token("1" * 12, epoch).name(0) for epoch in (1, 2))
        ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(SEAL))))
        assert ask(protocol.Seal(self.disk, SEAL, temporary=True))
        ask(protocol.Clone(CloneDisk(0, "b.b", VM, SEAL, self.disk, stopped)))
        ask(protocol.Change(ImageTask(Verb.REMOVE, seal_image(SEAL))))
        ask(protocol.ReleaseSeal(self.disk, SEAL))
        ask(protocol.Attach(disk, "b.b", "b.b", again=True, former=stopped, pool=POOL))
        assert self.needs_backup()
        self.finish()
        wait_until(lambda: not (self.cluster.tick() or self.needs_backup()), PATIENCE_S, "the clone", 0.05)
        self.lose_target()
        self.check()
        assert self.host.read(disk) == self.data
        assert ask(protocol.LookUp(["b.b"]))[0]["b.b"].empty


class StoppedDiskResumesAfterCrash(Restored):
    def story(self) -> None:
        self.stop()
        self.host.kill()
        self.host.start()
        self.cluster.introduce()
        self.finish()
        assert max(self.downloads[: CHUNKS // 2]) == 1
        assert not self.needs_backup()
        self.lose_target()
        self.fail_over()
        self.check()


class FailoverKeepsWritesAndProgress(Restored):
    def story(self) -> None:
        self.fail_over()
        self.finish()
        assert max(self.downloads[: CHUNKS // 2]) == 1
        self.lose_target()
        self.check()


class CopyFollowsTheDisk(Restored):
    moves = True

    def story(self) -> None:
        self.stop()
        self.host, self.other = self.other, self.host
        self.start(self.disk, source=self.other.name)
        self.finish()
        self.wait_replica()
        assert not self.needs_backup()
        self.lose_target()
        self.fail_over()
        self.check()


class DamagedChunkComesLast(Restored):
    def story(self) -> None:
        self.faults[:] = bytes(DAMAGED * (chunk == 50) for chunk in range(CHUNKS))
        self.wait(lambda it: "bit rot" in it.error and it.total_bytes - it.done_bytes == CHUNK)
        assert self.needs_backup()
        self.finish()
        self.lose_target()
        self.fail_over()
        self.check()


class CheckpointKeepsTheBackup(Restored):
    def story(self) -> None:
        number = self.checkpoint(SEAL)
        self.finish()
        assert not self.host.write(self.disk, 60 * CHUNK, b"later")
        assert not self.host.ask(protocol.StoreHealth(fresh=True)).problem
        assert self.needs_backup()
        assert self.host.with_store(lambda it: Catalogue(it).listed(f"{VM}@{number}").version.awaited_seal)
        self.stop()
        self.host.ask(protocol.RevertDisk(self.disk, SEAL))
        self.start(self.disk)
        self.host.ask(protocol.Change(ImageTask(Verb.REMOVE, seal_image(SEAL))))
        self.host.ask(protocol.ReleaseSeal(self.disk, SEAL))
        self.cluster.tick()
        assert not self.needs_backup()
        self.lose_target()
        self.check()
        self.fail_over()
        self.check()


class VmThatStaysOffIsRestored(Restored):
    unattended = True

    def story(self) -> None:
        (vm,) = parse_ve('[ve]\nname = "shop"\nimage = "gone"\n[[vm]]\nname = "db"').vms
        self.epoch, self.faults[:] = 2, bytes(CHUNKS)
        client = Disks(self.host.settings.folder, PORT)
        client.create_stopped(replace(vm, pool=POOL), {VM: Attachment(self.disk)})
        wait_until(lambda: not self.host.ask(protocol.Restores()), PATIENCE_S, "the restore's end")
        self.lose_target()
        self.start(self.disk)
        self.check()


class EarlyCommitGetsAllData(Restored):
    def story(self) -> None:
        self.stop()
        self.host.ask(protocol.Store(self.disk, VM))
        assert not self.needs_backup()
        self.lose_target()
        assert self.stored(VM) == self.data


class LateCommitGetsAllData(EarlyCommitGetsAllData):
    def story(self) -> None:
        self.finish()
        super().story()


class CheckpointsSurviveMigrationsAndReboots(Restored):
    moves = True

    def story(self) -> None:
        later = "2" * 16
        kept = {SEAL: (self.checkpoint(SEAL), bytes(self.data))}
        self.write(7 * CHUNK, 55 * CHUNK)
        self.migrate()
        self.revert(SEAL, kept[SEAL][1])
        self.write(8 * CHUNK, 56 * CHUNK)
        self.reboot("during")
        self.finish()
        kept[later] = self.checkpoint(later), bytes(self.data)
        self.write(9 * CHUNK, 57 * CHUNK)
        self.reboot("after")
        self.migrate()
        assert self.needs_backup()
        self.revert(SEAL, kept[SEAL][1])
        for seal in kept:
            self.host.ask(protocol.ReleaseSeal(self.disk, seal))
        assert not self.needs_backup()
        self.lose_target()
        for number, data in kept.values():
            assert self.stored(f"{VM}@{number}") == data
        self.fail_over()
        assert self.host.read(self.disk) == self.data

    def reboot(self, boot_id: str) -> None:
        self.host.kill()
        mirror.boot_id = lambda: boot_id
        self.host.start()
        self.cluster.introduce()
        self.stop()
        self.start(self.disk)
        self.wait_replica()


class NewReplicaGetsAnEarlyCheckpoint(Restored):
    def story(self) -> None:
        self.checkpoint(SEAL)
        sealed = bytes(self.data)
        self.other.kill()
        self.write(7 * CHUNK, 55 * CHUNK)
        self.cluster.remove(self.other)
        self.finish()
        self.other = self.add_host(3)
        self.cluster.tick(660)
        self.cluster.tick(5)
        self.wait_replica()
        assert self.needs_backup()
        self.fail_over()
        assert self.host.read(self.disk) == self.data
        self.revert(SEAL, sealed)


class StaleReplicaGetsNoEmptyBase(Restored):
    def story(self) -> None:
        fence_image = Recovery._fence_image

        def end_restore_first(recovery, vm, fence):
            blobs = recovery._blobs
            latest = Catalogue(blobs).resolve(vm).version
            blobs.succeed(latest.blob, replace(latest, root=NOTHING, data_in="pool"))
            return fence_image(recovery, vm, fence)

        self.other.kill()
        self.write(0)
        self.host.kill()
        Recovery._fence_image = end_restore_first
        self.other.start()
        self.epoch += 1
        with pytest.raises(Refused, match="cannot be read from h2"):
            self.other.ask(protocol.Change(ImageTask(Verb.PROMOTE, VM, BEHIND, self.disk)))


class DiskOutlivesItsRecords(Restored):
    """As after `luc cluster recover` from a time before the restore."""

    def story(self) -> None:
        self.finish()
        self.stop()
        lost = ("names/", "blobs/", "pins/", "restores/")
        self.host.with_store(lambda it: [it.records.delete(it.records.keys(each)) for each in lost])
        self.lose_target()
        self.host.ask(protocol.Store(self.disk, "b+aside"))
        assert self.stored("b+aside") == self.data


STORIES = [*Restored.__subclasses__(), LateCommitGetsAllData]
