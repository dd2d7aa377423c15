"""Summarizes a host's disks for placement, health and failover."""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from lucos.actors.disks import DisksListed, LocalDisk
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.redundancy import is_temporary
from lucos.model.vm.volume import memory_seal
from lucos.resources.messages import DriveMeasured


def measured(report: DisksListed, current: Container[str]) -> DriveMeasured:
    disk_mib: dict[str, int] = {}
    replica_mib: dict[str, dict[str, int]] = {}
    degraded: dict[str, LocalDisk] = {}
    coming_bytes = 0
    unfetched_mib: dict[str, int] = {}
    pool_mib: dict[str, dict[str, int]] = {}
    for disk in report.disks:
        if disk.vm and not (disk.arriving or disk.left or memory_seal(disk.volume)):
            disk_mib[disk.vm] = disk_mib.get(disk.vm, 0) + (disk.moved_bytes >> 20)
            if disk.replica:
                there = replica_mib.setdefault(disk.vm, {})
                there[disk.replica] = there.get(disk.replica, 0) + (disk.moved_bytes >> 20)
            earlier = degraded.get(disk.vm)
            if disk.at_risk and not (earlier and is_temporary(earlier.at_risk, earlier.caveat)):
                degraded[disk.vm] = disk
            elif disk.fetch_error and not earlier:
                degraded[disk.vm] = replace(disk, at_risk=f"its disk is incomplete: {disk.fetch_error}")
            if disk.pool != DEFAULT_POOL:
                pools = pool_mib.setdefault(disk.vm, {})
                pools[disk.pool] = pools.get(disk.pool, 0) + (disk.moved_bytes >> 20)
                if not (disk.whole or disk.shared):
                    left_mib = (disk.moved_bytes - disk.local_bytes) >> 20
                    unfetched_mib[disk.pool] = unfetched_mib.get(disk.pool, 0) + left_mib
            elif not disk.whole:
                coming_bytes += disk.moved_bytes - disk.local_bytes
    available_mib = None if report.room_bytes is None else max(report.room_bytes - coming_bytes, 0) >> 20
    stopped = {
        it.volume: it.at_risk for it in report.disks if it.at_risk and it.disk in current and not it.vm
    }
    return DriveMeasured(
        disk_mib,
        available_mib,
        replica_mib,
        {vm: disk.at_risk for vm, disk in degraded.items()},
        stopped,
        pool_mib,
        _failing_over(report),
        unfetched_mib,
        {vm: disk.caveat for vm, disk in degraded.items() if disk.caveat},
        {it.volume: it.scrub for it in report.disks if it.scrub and it.disk in current and not it.left},
    )


def _failing_over(report: DisksListed) -> dict[str, str]:
    """The VMs with `restart` that have lost a pool, but no data. The promotion checks the replica again."""
    failed = [it for it in report.disks if it.unavailable and it.vm and not (it.left or it.arriving)]
    unsafe = {it.vm for it in failed if not (it.fresh or it.replica or (it.replicated and not it.served))}
    unsafe |= {it.vm for it in failed if it.awaited}
    return {it.vm: it.unavailable for it in failed if it.leased and not it.asleep and it.vm not in unsafe}
