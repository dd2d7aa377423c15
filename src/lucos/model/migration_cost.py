"""What a live migration costs, and how long it may take."""

from __future__ import annotations

from typing import NamedTuple

from lucos.model.entities import Instance

SETUP_S, MOVE_MIBPS = 2.0, 100.0
"""What plans assume of a move. Memory and disks share a link of 1 Gbit/s."""
LARGE_MIB = 1024
"""Less disk than this is copied in about the time that it takes to resolve an overload."""

COPIES_MAX = 30.0
"""How often all of a VM's memory may be sent. QEMU slows a guest down that writes much, in some 20 passes to
a hundredth of its speed.
"""
SLOWEST_MIBPS = 10.0
"""Where nobody set a bandwidth."""
BESIDES_S = 120.0
"""For all that is not sending memory."""


class MoveCost(NamedTuple):
    """What a move copies."""

    memory_mib: float
    disk_mib: int

    @property
    def copied_mib(self) -> float:
        return self.memory_mib + self.disk_mib

    @property
    def duration_s(self) -> float:
        """Until the VM needs nothing of its former host."""
        return SETUP_S + self.copied_mib / MOVE_MIBPS

    @property
    def drive_mib(self) -> int:
        """The room that the destination's drive must have: a tenth more, as the guest goes on writing."""
        return self.disk_mib + self.disk_mib // 10

    @property
    def large(self) -> bool:
        return self.disk_mib >= LARGE_MIB

    @property
    def worth_after_s(self) -> float:
        """How long a load must have lasted to be a reason for this move. It will then probably outlast it."""
        return self.duration_s if self.large else 0.0


def move_cost(vm: Instance, destination: str = "") -> MoveCost:
    """The cost of bringing a VM to `destination`, or without one, to a host that has nothing of it."""
    if destination == vm.node:
        return MoveCost(0.0, 0)
    there_mib = vm.replica_mib if destination == vm.replica else 0
    return MoveCost(vm.demand.memory_mib, vm.disk_mib - there_mib)


def favours_replica(vm: Instance) -> bool:
    """Whether a move to the host of its replica saves enough to go out of one's way for."""
    return vm.replica_mib >= LARGE_MIB


def migration_limit_s(memory_mib: float, bandwidth_mibps: float = 0.0) -> float:
    """The time after which a migration has finished or been aborted. Generous, so that a slow one ends."""
    return BESIDES_S + COPIES_MAX * memory_mib / (bandwidth_mibps or SLOWEST_MIBPS)
