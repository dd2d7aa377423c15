"""Tracks the drive space that VM disks use on this host, and the locations of their replicas."""

from __future__ import annotations

from collections import Counter

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from lucos.model import VmSpec
from lucos.model.caveats import Caveat
from lucos.model.migration_cost import LARGE_MIB
from lucos.model.vm.pools import DEFAULT_POOL, PoolRow
from lucos.model.vm.redundancy import Redundancy
from lucos.resources.messages import DriveMeasured


class Drive:
    """This host's drive as last measured, and the disks that have come since."""

    def __init__(self) -> None:
        self._measured = DriveMeasured({})
        self.redundancy: Redundancy | UnsetType = UNSET
        self._arrived_mib: dict[str, int] = {}
        self._arrived_pool_mib: dict[str, dict[str, int]] = {}
        self._before: tuple[dict[str, int], int | None] = {}, None  # incoming disks, earlier free space
        self.pools: tuple[PoolRow, ...] = ()
        self._pools_before: dict[str, tuple[int, int]] = {}  # by pool: incoming MiB, earlier free space

    def pools_measured(self, pools: tuple[PoolRow, ...], coming_mib: Counter[str]) -> bool:
        """Returns whether a pool has failed or returned."""
        for pool in self.pools:
            if coming_mib[pool.name] != self._pools_before.get(pool.name, (0, 0))[0]:
                self._pools_before[pool.name] = coming_mib[pool.name], pool.room_mib
        before, self.pools = self.pools, pools
        return [it.name for it in before if it.problem] != [it.name for it in pools if it.problem]

    def pool_free_mib(self, coming_mib: Counter[str]) -> dict[str, int]:
        """Like `free_besides_mib`, for `Node.pools`."""
        found, unfetched_mib = {}, Counter(self._measured.unfetched_mib)
        for arrived in self._arrived_pool_mib.values():
            unfetched_mib.update(arrived)
        for pool in (it for it in self.pools if it.name != DEFAULT_POOL and not it.problem):
            coming, before_mib = self._pools_before.get(pool.name, (0, 0))
            start_mib = before_mib if coming and coming == coming_mib[pool.name] else pool.room_mib
            available_mib = min(pool.room_mib, start_mib - coming_mib[pool.name])
            found[pool.name] = max(available_mib - unfetched_mib[pool.name], 0)
        return found

    def awaited_pool(self, spec: VmSpec) -> str:
        """Why a suspended VM has to wait, as a drive may be mounted after the agent starts; "" if not."""
        if spec.pools and not self.pools:
            return "its pools are not checked yet"
        absent = (it for it in self.pools if it.problem and it.disks and it.name in spec.pools)
        return next((f"the pool {it.name} {it.problem}" for it in absent), "")

    def pool_mib(self, vm: str) -> dict[str, int] | None:
        return self._measured.pool_mib.get(vm)

    def measured(self, reading: DriveMeasured, coming_mib: dict[str, int]) -> None:
        if coming_mib != self._before[0]:
            self._before = coming_mib, self.room_mib
        self._measured = reading
        self._arrived_mib = {vm: mib for vm, mib in self._arrived_mib.items() if vm not in reading.disk_mib}
        for vm in self._arrived_pool_mib.keys() & reading.disk_mib.keys():
            del self._arrived_pool_mib[vm]
        self.probed(self.redundancy or Redundancy())

    def probed(self, report: Redundancy) -> None:
        damaged = {name: it.damage for name, it in self._measured.scrubs.items() if it.damage}
        report = replace(report, stopped=self._measured.stopped_at_risk, damaged=damaged)
        self.redundancy = UNSET if report == Redundancy() else report

    def arrived(self, vm: str, disk_mib: int, pool_mib: dict[str, int] | None = None) -> None:
        if pool_mib and vm not in self._measured.disk_mib:
            self._arrived_pool_mib[vm] = pool_mib
        if disk_mib and vm not in self._measured.disk_mib:
            self._arrived_mib[vm] = disk_mib

    def gone(self, vm: str) -> None:
        self._arrived_mib.pop(vm, None)
        self._arrived_pool_mib.pop(vm, None)

    @property
    def room_mib(self) -> int | None:
        available_mib = self._measured.room_mib
        return None if available_mib is None else available_mib - sum(self._arrived_mib.values())

    def free_besides_mib(self, coming_mib: dict[str, int]) -> int | None:
        """Free space once these disks have arrived. Space used since their copy began counts as copied."""
        if (available_mib := self.room_mib) is None:
            return None
        coming, before_mib = self._before
        there_mib = (
            max(before_mib - available_mib, 0) if coming == coming_mib and before_mib is not None else 0
        )
        return max(available_mib - max(sum(coming_mib.values()) - there_mib, 0), 0)

    @property
    def has_large(self) -> bool:
        return max((0, *self._measured.disk_mib.values(), *self._arrived_mib.values())) >= LARGE_MIB

    def replicas_mib(self, vm: str) -> dict[str, int]:
        """By replica host, the MiB of the VM's disks that are in sync there."""
        return self._measured.replica_mib.get(vm, {})

    def at_risk(self, vm: str) -> str:
        return self._measured.at_risk.get(vm, "")

    def caveat(self, vm: str) -> Caveat | UnsetType:
        return self._measured.caveats.get(vm, UNSET)

    def disk_mib(self, vm: str) -> int:
        return self._measured.disk_mib.get(vm) or self._arrived_mib.get(vm, 0)
