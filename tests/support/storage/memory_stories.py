"""Saved memory among real disk services, whose boot drives have less space than it takes."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from random import Random

from lucos.actors.disks import Attachment, ImageTask, Verb
from lucos.hypervisors.common.memory_files import memory_folder
from lucos.hypervisors.disk_client import Disks
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model import VmSpec
from lucos.model.vm.volume import Token, memory_volume, sealed
from lucos.storage import protocol
from support.storage.cluster import POOL, PORT, Cluster, Host

SPEC, IMAGE = VmSpec("shop.db", "shop", "", pool=POOL), sealed("shop.db", "1" * 16)
VOLUME, DISKS = memory_volume(IMAGE), [Token("0" * 12, epoch).name(0) for epoch in range(1, 6)]


class MemoryOutlivesItsHost:
    """With an odd seed, the VM is replicated."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.steps, self.counts, self.replicated = [], Counter(), bool(seed % 2)
        self.cluster, self.data = Cluster(folder), Random(seed).randbytes((3 << 20) + 17)

    def run(self) -> None:
        first, second = map(self.add_host, (1, 2))
        self.cluster.tick(660)
        self.cluster.tick(5)
        for host in (first, second):
            host.drive.fill(len(self.data) // 2)
        self.copy(first, Attachment(DISKS[0], replicated=self.replicated), save=True)
        first.ask(protocol.RepairDisk(DISKS[0]))
        self.wait_replica(first)
        self.copy(second, Attachment(DISKS[1], DISKS[0], source=first.name, replicated=True))
        self.wait_replica(second)
        self.cluster.remove(second)
        first.ask(protocol.Change(ImageTask(Verb.PROMOTE, VOLUME, "", DISKS[2])))
        self.copy(first, Attachment(DISKS[3], DISKS[2], replicated=True))

    def add_host(self, number: int) -> Host:
        (host := Host(self.cluster.root, number)).start()
        host.add_pool()
        self.cluster.hosts.append(host)
        self.cluster.introduce()
        return host

    def copy(self, host: Host, how: Attachment, *, save: bool = False) -> None:
        client = Disks(host.settings.folder, PORT)
        path = memory_folder(host.state / "saved", client.pool_key(SPEC)) / "file"
        if save:
            path.write_bytes(self.data)
        client.copy_memory(SPEC, IMAGE, {VOLUME: how}, path, save=save)
        assert path.read_bytes() == self.data
        path.unlink()
        host.ask(protocol.AbortTransfer(SPEC.id))

    def wait_replica(self, host: Host) -> None:
        wait_until(lambda: host.ask(protocol.ListDisks())[0][0].replica, PATIENCE_S, "a replica", 0.05)
