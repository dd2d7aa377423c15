"""A year of nightly backups, weekly checkpoints and monthly stops on two real disk services."""

from __future__ import annotations

from collections import Counter, deque
from itertools import count
from pathlib import Path
from random import Random

from lucos.actors.disks import BEHIND, ImageTask, Verb
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.peer import Peer
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.volume import Token, seal_image, seal_of, sealed
from lucos.storage import protocol
from lucos.storage.programs import backup  # noqa: F401 - loaded once, before the forks
from lucos.storage.repository import Repository, Target, new_key
from support.storage.cluster import KIB, POOL, PORT, Cluster, Host
from support.storage.forks import in_process

VM, CHUNK, CHUNKS = "shop.db", 64 * KIB, 96
DAYS, DAY_S, CHECKPOINTS_KEPT, BACKUPS_KEPT = 365, 86_400.0, 4, 7


def distinct_bytes(states) -> int:
    return CHUNK * len({chunk for state in states for chunk in state})


class ReplicatedYear:
    """Sends what agents would send. `counts` gets the bytes that are used and needed at the end."""

    replicated = True

    def __init__(self, seed: int, folder: Path) -> None:
        self.steps, self.counts, self.random = [], Counter(), Random(seed)
        self.cluster, self.numbers, self.disk = Cluster(folder), count(1), ""
        self.target = Target(str(self.cluster.nas.folder / "backups"), new_key())
        self.chunks, self.checkpoints, self.backups = [b""] * CHUNKS, deque(), deque()

    def run(self) -> None:
        self._set_up()
        before = self._free_bytes()
        self._start()
        self._write(range(CHUNKS))
        for day in range(1, DAYS + 1):
            self._write([self.random.randrange(CHUNKS) if day % 3 else 0])
            self._back_up()
            if day % 7 == 0:
                self._checkpoint()
            if day % 30 == 0:
                self._free()
                self._stop()
                self._start()
        self._free()
        assert self.host.read(self.disk) == b"".join(self.chunks)
        self.counts.update(before - self._free_bytes())
        self.counts["needed on hosts"] = self._needed_bytes()
        self.counts["needed on the target"] = distinct_bytes(state for _, state in self.backups)
        self.counts["records"] = self.host.with_store(lambda blobs: len(blobs.records.keys("")))

    def _needed_bytes(self) -> int:
        return 2 * distinct_bytes([self.chunks, *(state for _, state in self.checkpoints)])

    def _free_bytes(self) -> Counter[str]:
        boot, pools = (sum(host.drives[at].free_bytes for host in self.cluster.hosts) for at in (0, 1))
        # SQLite reuses its log from 4 MiB on, whatever the size of the store.
        logs = self.cluster.root.glob("*/state/store/packs/index.db-wal")
        boot += sum(min(log.stat().st_blocks * 512, 4 << 20) for log in logs)
        return Counter({"boot drives": boot, "pools": pools, "target": self.cluster.nas.free_bytes})

    def _set_up(self) -> None:
        in_process(lambda: Repository.create(self.target))
        for number in (1, 2):
            (host := Host(self.cluster.root, number)).start()
            host.add_pool()
            self.cluster.hosts.append(host)
            self.cluster.introduce()
            host.ask(protocol.UseTargets([self.target]))
        self.cluster.tick(660)
        self.cluster.tick(5)
        self.host = self.cluster.hosts[0]
        self.host.with_store(
            lambda it: Catalogue(it).add("empty", it.create(CHUNKS * CHUNK, chunk_bytes=CHUNK))
        )

    def _start(self) -> None:
        former, self.disk = self.disk, Token("0" * 12, next(self.numbers)).name(0)
        how = {"again": bool(former), "former": former, "replicated": self.replicated, "pool": POOL}
        self.host.ask(protocol.Attach(self.disk, "empty", VM, **how))
        self.cluster.tick()

    def _stop(self) -> None:
        self.host.ask(protocol.Shut(self.disk))
        self.cluster.tick(660)

    def _write(self, indexes) -> None:
        for index in indexes:
            self.chunks[index] = data = self.random.randbytes(CHUNK)
            assert not self.host.write(self.disk, index * CHUNK, data)

    def _change(self, *task) -> int:
        return self.host.ask(protocol.Change(ImageTask(*task)))[0]

    def _seal(self, *, temporary: bool) -> str:
        seal = f"{next(self.numbers):016x}"
        self._change(Verb.SEAL, seal_image(seal), "" if temporary else VM)
        self.host.ask(protocol.Prepare(self.disk, VM, "empty"))
        assert self.host.ask(
            protocol.Seal(self.disk, seal, temporary, degraded=not (temporary or self.replicated))
        )
        assert temporary or self._change(Verb.NUMBER, VM, seal)
        return sealed(VM, seal)

    def _delete(self, version: str) -> None:
        if seal := seal_of(version):
            self._change(Verb.REMOVE, seal_image(seal))
            self.host.ask(protocol.ReleaseSeal(self.disk, seal))
        else:
            self.host.ask(protocol.Forget([version]))

    def _keep(self) -> str:
        return self._seal(temporary=False)

    def _checkpoint(self) -> None:
        self.checkpoints.append((self._keep(), [*self.chunks]))
        if len(self.checkpoints) > CHECKPOINTS_KEPT:
            self._delete(self.checkpoints.popleft()[0])

    def _back_up(self) -> None:
        version, parent = self._seal(temporary=True), self.backups[-1][0] if self.backups else ""
        hosts = {VM: Peer(self.host.name, self.host.settings.listen, PORT)}
        request = protocol.BackUp(
            seal_of(version), self.target, "shop", {VM: version}, parent=parent, hosts=hosts
        )
        self.backups.append((self.host.ask(request).id, [*self.chunks]))
        self._delete(version)

    def _free(self) -> None:
        def free(blobs) -> None:
            collect(blobs)
            with Repository.open(self.target) as repository:
                repository.remove(expired)
                repository.prune()

        expired = [self.backups.popleft()[0] for _ in range(len(self.backups) - BACKUPS_KEPT)]
        self.cluster.tick()
        self.host.with_store(free)
        self.cluster.tick(30 * DAY_S)


class UnreplicatedYear(ReplicatedYear):
    """Its host needs the disk and the checkpoints, and a second host needs the checkpoints."""

    replicated = False

    def _needed_bytes(self) -> int:
        kept = [state for _, state in self.checkpoints]
        return distinct_bytes([self.chunks, *kept]) + distinct_bytes(kept)

    def _keep(self) -> str:
        version = super()._keep()
        probe = protocol.Change(ImageTask(Verb.PROBE, VM, BEHIND, self.disk, seal_of(version)))

        def is_copied() -> bool:
            if not (holders := self.host.ask(probe)[1]):
                self.host.ask(protocol.RepairDisk(self.disk))
                self.cluster.tick()
            return bool(holders)

        wait_until(is_copied, PATIENCE_S, "the seal's copy", 0.02)
        return version

    def _stop(self) -> None:
        super()._stop()
        self.host.ask(protocol.RepairDisk(self.disk))
        self.cluster.tick()
        wait_until(lambda: self.host.ask(protocol.ListDisks())[0][0].replica, PATIENCE_S, "the replica", 0.02)
        super()._stop()
