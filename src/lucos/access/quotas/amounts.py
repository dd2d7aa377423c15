"""What counts against a quota."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.quotas.shares import UNITS
from lucos.common.errors import Refused
from lucos.common.plain import counted
from lucos.environments.accounts import Account
from lucos.model import DataDisk, Vjob, VmSpec
from lucos.model.entities import pools_of
from lucos.model.vm.counted import DEVICE
from lucos.model.vm.pools import DEFAULT_POOL

GIB = 2**30


class Amount(NamedTuple):
    cpus: int = 0
    memory_mib: int = 0
    disk_bytes: int = 0


Amounts = Mapping[str, Amount]
"""Amounts by VM, volume or image name, so that an object both requested and recorded counts once."""


def in_pool(name: str, pool: str) -> Amounts:
    """An empty entry, by which the amount of `name` also counts in a pool."""
    return {} if pool == DEFAULT_POOL else {f"{name} {pool}": Amount()}


def in_pools(vms: Iterable[VmSpec]) -> Amounts:
    found: dict[str, Amount] = {}
    for vm in vms:
        for name, pool in pools_of([vm]).items():
            found |= in_pool(name, pool)
    return found


def pool_bytes(amounts: Amounts, pool: str) -> int:
    return sum(it.disk_bytes for name, it in amounts.items() if f"{name} {pool}" in amounts)


def of_devices(vm: VmSpec) -> Amounts:
    """An empty entry for each device. Earlier releases could not read an `Amount` with more fields."""
    return {f"{vm.id} {n} {DEVICE}{name}": Amount() for name, count in vm.devices or () for n in range(count)}


def devices_in(amounts: Amounts) -> Counter[str]:
    """The number of devices, by class."""
    return Counter(name for key in amounts if (name := key.partition(f" {DEVICE}")[2]))


def device_counts(vms: Iterable[VmSpec]) -> Counter[str]:
    return sum((Counter(dict(vm.devices or ())) for vm in vms), Counter())


def without_devices(vms: Iterable[VmSpec]) -> list[VmSpec]:
    """The VMs of a job as they count until the job is granted its devices."""
    return [replace(vm, devices=UNSET) if vm.devices else vm for vm in vms]


def check_job(account: Account, job: Vjob) -> None:
    """Raise `Refused` if the job alone has more devices than the quota."""
    for name, count in device_counts(job.vms).items():
        if count > (most := account.quota.devices.get(name, 0)):
            raise Refused(
                f"the quota of {account.owner} is {counted(most, f'{name} device')}, "
                f"and {job.array or job.name} alone needs {count}",
                hint="ask for fewer, or ask an admin for luc quota set --device",
            )


def of_disk(disk: DataDisk, size_bytes: Callable[[str], int]) -> Amounts:
    return {disk.kept: Amount(disk_bytes=max(disk.size_gib * GIB, size_bytes(disk.image)))}


def of_vms(vms: Iterable[VmSpec], size_bytes: Callable[[str], int]) -> Amounts:
    """A VM counts with its hotplug maxima, because a guest can refuse to release CPUs or memory."""
    found: dict[str, Amount] = {}
    for vm in vms:
        disk_bytes = max(vm.disk_gib * GIB, size_bytes(vm.image))
        found[vm.id] = Amount(max(vm.cpu, vm.cpu_max), max(vm.memory_mib, vm.memory_max_mib), disk_bytes)
        for disk in vm.disks:
            found |= of_disk(disk, size_bytes)
        found |= {**in_pools([vm]), **of_devices(vm)}
    return found


def merged(*parts: Amounts) -> Amounts:
    found: dict[str, Amount] = {}
    for part in parts:
        for name, amount in part.items():
            found[name] = Amount(*map(max, amount, found.get(name, amount)))
    return found


def total(amounts: Amounts) -> Amount:
    return Amount(*map(sum, zip(*amounts.values(), strict=True)))


def check_quota(account: Account, had: Amounts, wanted: Amounts, site: str = "") -> None:
    """Raise `Refused` if a resource grows beyond its limit, or beyond the share of `site`.

    An owner over quota may still do anything else.
    """
    both, quota = merged(had, wanted), account.quota
    rows = [
        *zip(
            total(had),
            total(both),
            account.quota_in(site).limits,
            quota.limits,
            (1, 1, GIB),
            UNITS,
            strict=True,
        )
    ]
    for pool, gib in quota.pool_gib.items():
        rows.append((pool_bytes(had, pool), pool_bytes(both, pool), gib, gib, GIB, f"GiB in the pool {pool}"))
    taken = devices_in(had)
    for name, count in devices_in(both).items():
        most = quota.devices.get(name, 0)
        rows.append((taken[name], count, most, most, 1, f"{name} device{'s' if most != 1 else ''}"))
    for before, after, limit, whole, unit, what in rows:
        if limit is not None and after > max(before, limit * unit):
            has, more = (f"{round(each / unit, 2):.10g}" for each in (before, after - before))
            jobs = "waiting jobs" if what in UNITS else "running or starting jobs"
            kept = "disks in the trash" if unit == GIB else f"stopped VMs and {jobs}"
            where, option = (
                (f" in {site}, of {whole} in all sites", " --share") if limit != whole else ("", "")
            )
            raise Refused(
                f"the quota of {account.owner} is {limit} {what}{where}: "
                f"{has} are taken or asked for, and this needs "
                + ("more" if more == "0" else f"{more} more"),
                hint=f"{kept} count too; delete some, or ask an admin for luc quota set{option}",
            )
