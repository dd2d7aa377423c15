"""The history of a replicated VM whose disks are sealed. Every host that takes a disk over has its seals."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from lucos.disks.mirrors.seals import Seals
from support.images.disk_hosts import CELL, ROOT, Host, VmHistory
from support.images.mirrors import read_seal

ACTIONS = {
    "write": 30,
    "flush": 5,
    "seal": 12,
    "seal_degraded": 4,
    "drop": 6,
    "merge": 6,
    "revert": 6,
    "checkpoint": 4,
    "resize": 2,
    "stop_and_revive": 1,
    "migrate": 4,
    "restart_service": 2,
    "crash": 3,
    "crash_other_host": 3,
    "lose_other_host": 4,
    "fail_over": 4,
    "fail_over_to_third": 4,
    "stop_and_take_over": 4,
}


class SealedVm(VmHistory):
    """`seals` has the data of each seal of its only disk."""

    def __init__(self, chance: Random, folder: Path, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(Seals, "_merge_soon", lambda _: None)  # a power cut copies the files one by one
        super().__init__(chance, folder, patch)
        self.detach_or_attach()
        self.seals: dict[str, bytes] = {}

    @property
    def name(self) -> str:
        return self.names[ROOT]

    @property
    def mirror(self):
        return self.host.disks.mirror(self.name)

    @property
    def primary(self):
        return self.host.disks.replication.primaries[self.name]

    def replicated_seals(self) -> frozenset[str]:
        return self.host.disks.replication.replicated_seals(self.name, self.host.disks.folder(self.name).path)

    def run(self) -> None:
        for action in self.chance.choices([*ACTIONS], [*ACTIONS.values()], k=30):
            getattr(self, action)()
            self.check()
        self.fail_over()

    def check(self) -> None:
        assert self.replicated_seals() == self.seals.keys()
        assert {seal: read_seal(self.mirror, seal) for seal in self.seals} == self.seals

    def seal(self) -> str:
        seal = f"seal{next(self._numbers)}"
        node = self.host.disks.replication.seal(self.name, self.mirror, seal)
        self.seals[seal] = data = read_seal(self.mirror, seal)
        cells = self.models[ROOT].now
        assert all(value in cell for value, cell in zip(data[:: len(data) // len(cells)], cells, strict=True))
        return node

    def seal_degraded(self) -> None:
        others = [host for host in self.hosts if host is not self.host]
        with self.primary._polling:
            for host in others:
                host.stop()
            for _ in range(2):
                self.write()
                assert not self.seal()
            self.write()
            self.flush()
            self.chance.choice((self.write, self.checkpoint))()
            for host in others:
                host.start()
            self.introduce()
        self.protect()

    def drop(self) -> None:
        if self.seals:
            del self.seals[seal := self.chance.choice([*self.seals])]
            self.mirror.seals.drop(seal)
            self.primary.poll()

    def revert(self) -> None:
        if self.seals:
            self.mirror.revert(seal := self.chance.choice([*self.seals]))
            model = self.models[ROOT]
            model.now = [{value} for value in self.seals[seal][::CELL].ljust(len(model.now), b"\0")]
            model.crash, model.loss = model.copy(), model.copy()
            self.poll(ROOT)

    def merge(self) -> None:
        with self.primary._polling:
            for host in self.hosts:
                for mirror in (*host.disks.mirrors(), *host.disks.replication.secondaries._mirrors.values()):
                    mirror.seals.merge()

    def migrate(self, target: Host | None = None) -> None:
        self.precopy(self.name, target := target or self.other())
        super().migrate(target)

    def fail_over_to_third(self) -> None:
        self.fail_over(next(it for it in self.hosts if it.name not in (self.host.name, self.primary.replica)))

    def fail_over(self, target: Host | None = None) -> None:
        lost, node = self.host, self.host.replica(self.name)
        self.host = target or next(host for host in self.hosts if host.name == node)
        self.burn(lost)
        self.models[ROOT].now = self.models[ROOT].loss
        self.promote(ROOT)
        self.check()
