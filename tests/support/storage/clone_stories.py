"""Clones among real disk services. Each story begins while the clone still shares its original's files."""

from __future__ import annotations

import errno
import mmap
from collections import Counter
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random

import pytest

from lucos.actors.disks import CloneDisk, ImageTask, LocalDisk, Verb
from lucos.common.errors import Refused
from lucos.disks.guest import nvram
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.mirrors import mirror
from lucos.disks.mirrors.local.chain import DISK, Chain, layer_file, read_chain
from lucos.disks.mirrors.local.merge import Merge
from lucos.disks.replicas import primary
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.volume import Token, seal_image
from lucos.storage import protocol
from support.storage.cluster import BAD_SECTOR, POOL, PORT, Cluster, Host, Tick, damage

CHUNK, CHUNKS = 64 << 10, 32
SIZE_BYTES = CHUNK * CHUNKS


@dataclass
class Vm:
    volume: str
    host: Host
    disk: str
    data: bytearray

    @property
    def chain(self) -> Chain:
        return read_chain(DiskFolder(self.host.settings.folder, self.disk).path)

    @property
    def listed(self) -> LocalDisk:
        return next(it for it in self.host.ask(protocol.ListDisks())[0] if it.disk == self.disk)

    def check(self) -> None:
        assert self.host.read(self.disk) == self.data, f"{self.volume} has wrong data"


class Cloned:
    def __init__(self, seed: int, folder: Path) -> None:
        self.steps, self.counts, self.random, self.numbers = [], Counter(), Random(seed), count(1)
        self.cluster, self.may_copy, copy = Cluster(folder), mmap.mmap(-1, 1), Merge._copy

        def stalled(merge, lower, upper, masks):
            if merge._layers.is_shared(upper) and not self.may_copy[0]:
                raise OSError(errno.EIO, "the copy has stalled")
            copy(merge, lower, upper, masks)

        Merge._copy = stalled
        primary.PATIENCE_S = PATIENCE_S  # or a migrated disk may not become the replica

    def run(self) -> None:
        self.cluster.hosts += (Host(self.cluster.root, number) for number in (1, 2))
        self.host, self.other = self.cluster.hosts
        for host in self.cluster.hosts:
            nvram.LIBVIRT = host.state / "libvirt"
            host.start()
            host.add_pool()
        self.cluster.introduce()
        self.cluster.tick(660)
        self.cluster.tick(5)
        self.image = self.random.randbytes(SIZE_BYTES)
        self.host.with_store(self._import)
        self.original = vm = Vm("shop.db", self.host, self.token(), bytearray(self.image))
        self.host.ask(protocol.Attach(vm.disk, "base", vm.volume, pool=POOL))
        self.write(vm, CHUNK // 2, 20 * CHUNK)
        self.free_bytes = self.other.drive.free_bytes
        self.copy = self.clone(vm)
        self.story()

    def _import(self, blobs) -> None:
        with blobs.protecting():
            blobs.write(blob := blobs.create(SIZE_BYTES, chunk_bytes=CHUNK), 0, self.image)
            Catalogue(blobs).add("base", blob, about={"firmware": "uefi"})

    def token(self) -> str:
        return Token("0" * 12, next(self.numbers)).name(0)

    def write(self, vm: Vm, offset: int, size_bytes: int) -> None:
        vm.data[offset : offset + size_bytes] = data = self.random.randbytes(size_bytes)
        assert not vm.host.write(vm.disk, offset, data)

    def clone(self, vm: Vm) -> Vm:
        seal, ask = f"{next(self.numbers):016x}", vm.host.ask
        new = Vm(f"copy.vm{next(self.numbers)}", vm.host, self.token(), vm.data[:])
        ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal))))
        assert ask(protocol.Seal(vm.disk, seal, temporary=True))
        self.write(vm, CHUNK, 100)
        ask(protocol.Clone(CloneDisk(0, new.volume, vm.volume, seal, vm.disk, new.disk)))
        ask(protocol.Change(ImageTask(Verb.REMOVE, seal_image(seal))))
        ask(protocol.ReleaseSeal(vm.disk, seal))
        self.cluster.tick()
        return new

    def start(self, vm: Vm, **more) -> dict[str, str]:
        former, vm.disk = vm.disk, self.token()
        return vm.host.ask(
            protocol.Attach(vm.disk, "gone", vm.volume, again=True, former=former, pool=POOL, **more)
        )

    def finish(self) -> None:
        self.may_copy[0] = 1
        for _ in range(3):
            self.cluster.tick()

    def delete_original(self) -> None:
        self.host.ask(protocol.Shut(self.original.disk))
        self.host.ask(protocol.Drop(self.original.disk))
        self.host.with_store(lambda blobs: (Catalogue(blobs).remove("base"), collect(blobs)))


class ThreeGenerationsGoTheirOwnWays(Cloned):
    def story(self) -> None:
        assert self.start(self.copy)["firmware"] == "uefi"
        self.copy.check()
        self.write(self.copy, 100, 3 * CHUNK)
        vms = self.original, self.copy, self.clone(self.copy)
        self.start(vms[2], size_bytes=2 * SIZE_BYTES)
        vms[2].data += bytes(SIZE_BYTES)
        for step in (self.cluster.tick, self.finish):
            assert all(vm.chain.linked for vm in vms)
            for vm in vms:
                self.write(vm, self.random.randrange(16 * CHUNK), 4 * CHUNK)
            step()
            for vm in vms:
                vm.check()
        assert {(len(vm.chain.entries), vm.chain.linked) for vm in vms} == {(1, False)}
        assert self.free_bytes - self.other.drive.free_bytes < CHUNK


class CloneOutlivesItsOriginalAndItsHost(Cloned):
    def story(self) -> None:
        self.start(vm := self.copy, replicated=True)
        wait_until(lambda: vm.listed.replica, PATIENCE_S, "a replica", 0.02)
        self.delete_original()
        self.cluster.remove(self.host)
        vm.host, vm.disk = self.other, self.token()
        vm.host.ask(protocol.Change(ImageTask(Verb.PROMOTE, vm.volume, "", vm.disk)))
        self.start(vm, replicated=True)
        vm.check()


class CloneStartsElsewhereWithItsTpm(Cloned):
    def story(self) -> None:
        nvram.LIBVIRT = self.host.state / "libvirt"
        (state := nvram.places(self.original.disk)["tpm"]).parent.mkdir(parents=True)
        state.write_bytes(b"keys")
        vm = self.clone(self.original)
        vm.host = self.other
        self.start(vm, source=self.host.name)
        vm.check()
        nvram.LIBVIRT = self.other.state / "libvirt"
        assert nvram.places(vm.disk)["tpm"].read_bytes() == b"keys"


class StoppedCloneFinishesAfterReboot(Cloned):
    def story(self) -> None:
        self.host.kill()
        mirror.boot_id = lambda: "later"
        self.host.start()
        self.cluster.introduce()
        assert self.copy.listed.served
        self.host.ask(protocol.Shut(self.copy.disk))
        self.finish()
        assert len(self.original.chain.entries) == 1
        self.original.check()
        self.host.ask(protocol.Store(self.copy.disk, self.copy.volume))
        self.copy.host, self.copy.disk = self.other, ""
        self.start(self.copy)
        self.copy.check()


class LostCloneDoesNotBootFromItsImage(Cloned):
    def story(self) -> None:
        assert self.copy.listed.unsaved_bytes == 21 * CHUNK
        self.cluster.remove(self.host)
        self.copy.host, self.copy.disk = self.other, ""
        with pytest.raises(Refused, match="none of its data"):
            self.start(self.copy, force=True)


class UploadWithoutChangesCompletesTheImage(Cloned):
    def story(self) -> None:
        self.start(vm := self.copy)
        assert not self.host.write(vm.disk, 0, self.image)
        self.host.ask(protocol.Shut(vm.disk))
        self.host.ask(protocol.Store(vm.disk, vm.volume))
        assert not self.host.ask(protocol.LookUp([vm.volume]))[0][vm.volume].empty


class ManyClonesDoNotDeepenTheOriginal(Cloned):
    def story(self) -> None:
        for _ in range(4):
            self.clone(self.original)
        assert len(self.original.chain.entries) == 2


class FullPoolKeepsItsSpaceForGuests(Cloned):
    def story(self) -> None:
        self.host.drives[1].fill(16 * CHUNK)
        with pytest.raises(Refused, match="a copy needs"):
            self.clone(self.original)
        assert len(self.host.ask(protocol.ListDisks())[0]) == 2
        self.finish()
        self.write(self.original, 0, 4 * CHUNK)
        self.start(self.copy)


class CloneOnAPoolOfItsOwnFreesTheOriginal(Cloned):
    def story(self) -> None:
        self.start(self.copy)
        self.host.ask(protocol.Place({self.copy.disk: DEFAULT_POOL}))
        self.host.ask(Tick(upkeep=False, move=True))
        self.write(self.original, 0, SIZE_BYTES // 2)
        self.cluster.tick()
        assert len(self.original.chain.entries) == 1
        self.copy.check()


class OriginalMigratesAndLeavesItsFilesAsAReplica(Cloned):
    def story(self) -> None:
        self.host.ask(protocol.Shut((vm := self.original).disk))
        self.start(vm, replicated=True)
        for host in (self.other, self.host):
            wait_until(lambda: vm.listed.replica, PATIENCE_S, "a replica", 0.02)
            self.write(vm, 0, SIZE_BYTES // 2)
            self.cluster.tick()
            self.migrate(vm, host)
        self.start(self.copy)
        self.copy.check()
        vm.check()

    def migrate(self, vm: Vm, host: Host) -> None:
        precopy = protocol.Precopy(vm.disk, f"{host.settings.listen}:{PORT}")
        wait_until(lambda: vm.host.ask(precopy) is None, PATIENCE_S, "the pre-copy", 0.02)
        vm.host.ask(protocol.Send(vm.disk, precopy.address))
        vm.host = host
        host.ask(protocol.Take(vm.disk))


class TrashedDiskBecomesADataDisk(Cloned):
    def story(self) -> None:
        old, new = self.original, Vm("old+disk", self.host, self.token(), self.original.data)
        self.host.ask(protocol.Shut(old.disk))
        self.host.ask(protocol.Change(ImageTask(Verb.RENAME, "a+aside", old.volume, self.token(), held=True)))
        self.host.ask(protocol.Clone(CloneDisk(0, new.volume, old.volume, former=old.disk, disk=new.disk)))
        assert not old.chain.seals
        self.delete_original()
        self.start(new)
        new.check()


class OriginalRepairsASharedBadSector(Cloned):
    def story(self) -> None:
        self.host.ask(protocol.Shut((vm := self.original).disk))
        self.start(vm, replicated=True)
        wait_until(lambda: vm.listed.replica, PATIENCE_S, "a replica", 0.02)
        shared = layer_file(DiskFolder(self.host.settings.folder, vm.disk).path, DISK, 0)
        assert shared.stat().st_nlink == 2
        damage(shared, 5 * CHUNK, "EIO")
        self.start(self.copy)
        self.finish()
        assert self.copy.chain.linked
        self.host.ask(protocol.StartScrub(vm.disk))
        wait_until(lambda: BAD_SECTOR not in shared.read_bytes(), PATIENCE_S, "the repair", 0.02)
        vm.check()
        self.finish()
        assert not self.copy.chain.linked
        self.copy.check()


class CloneStartsAndFlushesBeforeItHasAReplica(Cloned):
    def story(self) -> None:
        self.host.kill()
        primary.PATIENCE_S, primary.Resync.run = 1e6, lambda _: None
        self.host.start()
        self.cluster.introduce()
        self.start(vm := self.copy, replicated=True)
        self.host.ask(protocol.Replicate(vm.disk, vm.volume, vm.volume, True))
        self.write(vm, 0, CHUNK)
        assert vm.listed.at_risk
