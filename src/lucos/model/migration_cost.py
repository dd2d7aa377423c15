"""What a live migration costs, and how long it may take."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from lucos.model.entities import Instance, Node, VmSpec

SETUP_S, MOVE_MIBPS = 2.0, 100.0
"""The setup time and bandwidth that plans assume for a migration. Memory and disks share a 1 Gbit/s link."""
COMPRESSION_RATIO = 2.0
"""By how much plans assume that zstd shrinks a guest's memory."""
DOWNTIME_MS, DOWNTIME_MAX_MS = 300, 1000
"""The pause that a migration aims at first, and the default of the limit to which that rises."""
LARGE_MIB = 1024
"""The threshold for large disks. Less data is copied in about the time that resolving an overload takes."""

COPIES_MAX = 30.0
"""How many times a VM's memory may be sent.

QEMU throttles a write-heavy guest to 1 % of its speed in about 20 passes.
"""
SLOWEST_MIBPS = 10.0
"""The bandwidth to assume if none is configured."""


class MoveCost(NamedTuple):
    """The data that a live migration copies. Of `disk_mib`, `pooled_mib` is not for the default pool."""

    memory_mib: float
    disk_mib: int
    pooled_mib: int = 0

    @property
    def copied_mib(self) -> float:
        return self.memory_mib + self.disk_mib

    @property
    def sent_mib(self) -> float:
        """The estimated traffic on a link that is the limit."""
        return self.memory_mib / COMPRESSION_RATIO + self.disk_mib

    @property
    def duration_s(self) -> float:
        """The estimated time until the VM no longer depends on the source host."""
        return SETUP_S + self.sent_mib / MOVE_MIBPS

    @property
    def drive_mib(self) -> int:
        """The free space needed in the default pool, with 10 % extra because the guest keeps writing."""
        return max(self.disk_mib - self.pooled_mib, 0) * 11 // 10

    @property
    def large(self) -> bool:
        return self.disk_mib >= LARGE_MIB

    @property
    def worth_after_s(self) -> float:
        """How long a load must have lasted to justify the migration.

        Such a load will probably outlast the migration.
        """
        return self.duration_s if self.large else 0.0


def move_cost(vm: Instance, destination: str = "") -> MoveCost:
    """The cost of migrating a VM to `destination`; by default, to a host without any of its data."""
    if destination == vm.node:
        return MoveCost(0.0, 0)
    there_mib = vm.replica_mib if destination == vm.replica else 0
    pooled_mib = sum(copied_by_pool(vm, destination).values()) if vm.pool_mib else 0
    return MoveCost(vm.demand.memory_mib or vm.spec.memory_mib, vm.disk_mib - there_mib, pooled_mib)


def copied_by_pool(vm: Instance, destination: str) -> dict[str, int]:
    """The most MiB that a migration copies to each pool besides the default pool."""
    most_mib = vm.disk_mib - (vm.replica_mib if destination == vm.replica else 0)
    return {pool: min(mib, most_mib) for pool, mib in (vm.pool_mib or {}).items()}


def pool_shortage(node: Node, spec: VmSpec, copied_mib: Mapping[str, int]) -> str:
    """The pool, or the space in one, that `node` lacks for an incoming VM, as a phrase; "" if none."""
    for pool in spec.pools:
        if (node.pools or {}).get(pool, 0) <= MoveCost(0.0, copied_mib.get(pool, 0)).drive_mib:
            return node.lacked_pool(spec) or f"space in the pool {pool}"
    return ""


def pool_obstacle(vm: Instance, node: Node) -> str:
    """The `pool_shortage` of a migration to `node`."""
    return pool_shortage(node, vm.spec, copied_by_pool(vm, node.name)) if vm.spec.pools else ""


def pool_needs_mib(vm: Instance, destination: str = "") -> dict[str, int]:
    """The least of `Node.pools` that a migration needs. A full or drained pool takes no VM at all."""
    copied = copied_by_pool(vm, destination)
    return {pool: MoveCost(0.0, copied.get(pool, 0)).drive_mib + 1 for pool in vm.spec.pools}


class DriveSpace(NamedTuple):
    """A host's free space by pool, after planned migrations. A departing disk frees its space much later."""

    host: str
    default_mib: float
    pools_mib: Mapping[str, int]

    @classmethod
    def of(cls, node: Node) -> DriveSpace:
        return cls(node.name, node.drive_room_mib, node.pools or {})

    def fits(self, vm: Instance) -> bool:
        after = self.after(vm)
        return after.default_mib >= 0 and all(mib >= 0 for mib in after.pools_mib.values())

    def after(self, vm: Instance, times: int = 1) -> DriveSpace:
        """The space that is left once the VM has come. `times=-1` undoes that."""
        if not (vm.disk_mib or vm.spec.pools):
            return self
        pools_mib = dict(self.pools_mib)
        for pool, mib in pool_needs_mib(vm, self.host).items():
            pools_mib[pool] = pools_mib.get(pool, 0) - times * mib
        return DriveSpace(self.host, self.default_mib - times * move_cost(vm, self.host).drive_mib, pools_mib)


def favours_replica(vm: Instance) -> bool:
    """Whether the VM's replica is large enough to make its host the preferred migration destination."""
    return vm.replica_mib >= LARGE_MIB
