"""Watches the asynchronous replica of a running unreplicated disk.

The replica may be lost, or have become this disk, or the VM may have migrated to its host.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf

from lucos.actors import Calls, World, perform
from lucos.actors.disks import BEHIND, ImageTask, LocalDisk, Verb
from lucos.common.errors import LucError
from lucos.registry.releases import count_hosts
from lucos.volumes.lineage import Lineage, Volume
from lucos.volumes.records import change, change_image
from lucos.volumes.repairs import Repairs
from lucos.volumes.settings import QUIET_S, REST_S


class ReplicaWatch:
    """For one disk. `changed` is called with the volume's name when its seals have lost their copy."""

    def __init__(self, world: World, calls: Calls, repairs: Repairs, changed: Callable[[str], None]) -> None:
        self._world, self._calls, self._repairs, self._changed = world, calls, repairs, changed
        self.probe_s = inf  # inf: as soon as it should have a replica
        self.alone = False  # no other host answered for a new one
        self.seals: Sequence[str] = ()  # the lasting ones at the last probe
        self._host = ""  # as on record at that probe
        self._missing = False
        self._committed = False  # the store has newer data than its last stop

    @property
    def risk(self) -> str:
        """A cluster of one host is not degraded."""
        is_degraded = self._missing and (self._host or not self.alone)
        return "its asynchronous replica is missing" if is_degraded else ""

    def probe_soon(self, *, committed: bool = False) -> None:
        self._committed |= committed
        if self.probe_s < inf:
            self.probe_s = 0.0

    def tend(self, volume: Volume | None, disk: LocalDisk, seals: list[str]) -> None:
        is_due = not self._world.now_s() < self.probe_s < inf
        if not (volume and volume.asynchronous and not volume.why and disk.vm and _is_copyable(disk)):
            self.probe_s, self._missing = inf, False
        elif disk.resyncing:
            self.probe_s = inf
        elif is_due or (self._host, self.seals) != (volume.stale_replica, seals):
            self._host, self.seals = volume.stale_replica, seals
            self._committed |= not (volume.has_local_seals or volume.has_unsealed_stop)  # as an uploaded seal
            perform(self._probe(disk, seals))

    async def _probe(self, disk: LocalDisk, seals: list[str]) -> None:
        now_s, record = self._world.now_s(), partial(change, self._calls, disk.volume)
        is_stored = self._committed or not (disk.unsaved_bytes or disk.restored)
        committed = partial(Lineage.committed, disk=disk.disk)
        self.probe_s = now_s + REST_S
        try:
            task = ImageTask(Verb.PROBE, disk.volume, BEHIND, disk.disk, seals[-1] if seals else "")
            found = await change_image(self._calls, task)
            if self._committed and seals:
                await record(committed)
            host = min({*found.images} - {self._world.node}, default="")
            if host or (not seals and (is_stored or found.version)):
                self._host, self._missing, self.alone = host, False, False
                self._repairs.requested.discard(disk.disk)
                step = partial(Lineage.with_stale_replica, disk=disk.disk, host=host, seals=seals)
                await record(step if host else committed)
            elif may_copy(disk):
                if seals and not self._missing:
                    self.alone |= await count_hosts(self._calls, ()) == 1
                    self._changed(disk.volume)
                self._missing, self.probe_s = True, min(self.probe_s, now_s + QUIET_S)
                self._repairs.requested.add(disk.disk)
            else:
                self._missing = False
        except LucError:
            self.probe_s = 0.0


def may_copy(disk: LocalDisk) -> bool:
    """Whether a replica would add a copy to an unreplicated disk."""
    return _is_copyable(disk) and bool(disk.unsaved_bytes or disk.seals)


def _is_copyable(disk: LocalDisk) -> bool:
    return disk.whole and not (disk.replicated or disk.fresh or disk.left or disk.unavailable)
