"""The metrics: their names, their meanings and their values, in Prometheus's text format 0.0.4."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import lucos
from lucos.backups.control.health import Overview
from lucos.common.plain import one_line
from lucos.control.power_states import HostPower
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.control.queries.listings import present_row
from lucos.environments.backups.records import UPKEEP
from lucos.model import VeState, VirtualEnvironment
from lucos.model.conditions import ConditionKind
from lucos.model.vm.redundancy import PARTS, Degradation
from lucos.monitoring.energy.accounts import EnergyAccount
from lucos.resources.host.snapshots import LastSample
from lucos.resources.repair_problem import holding

MIB = 2**20
_FOREIGN_LABEL = re.compile(r"(?!(site|instance|job)\Z)[a-z][a-z_]*")

# Help texts by metric name, without `luc_`. Names that end with `_total` are counters, the others gauges.
MEANINGS = {
    "host_info": "1, with the host's name, site and release",
    "host_sample_age_seconds": "time since the hypervisor last answered",
    "host_cpu_capacity_cores": "CPU capacity available to VMs",
    "host_cpu_demand_cores": "total CPU demand of the host's VMs",
    "host_memory_capacity_bytes": "memory available to VMs",
    "host_memory_assigned_bytes": "memory assigned to VMs",
    "host_drive_size_bytes": "the size of the drive with a folder of LUC OS",
    "host_drive_free_bytes": "free space on the drive with a folder of LUC OS",
    "pool_available": "1 while the storage pool is mounted and takes writes",
    "pool_size_bytes": "the size of an available pool",
    "pool_free_bytes": "free space in an available pool",
    "host_condition": "1 while the host has this kind of condition",
    "host_closed": "1 while a condition blocks new VMs",
    "host_draining": "1 while the host is drained",
    "host_violation": "1 while the host is overloaded, or violates a placement rule",
    "host_power_watts": "power by `source`: bmc, rapl (CPU and memory only) or model (not measured)",
    "host_energy_joules_total": "energy used since the agent started, by `source`",
    "vm_info": "1, with the VM's host, image and state",
    "vm_cpus": "virtual CPUs",
    "vm_cpu_seconds_total": "CPU time that the VM got on this host",
    "vm_cpu_wait_seconds_total": "time that the VM waited for a CPU on this host",
    "vm_cpu_demand_cores": "the VM's CPU demand, as the schedulers see it",
    "vm_memory_bytes": "the VM's memory size",
    "vm_memory_used_bytes": "memory that the guest uses; the full size until the guest has reported",
    "vm_migrating": "1 during a live migration of the VM",
    "vm_disk_failed": "1 while the VM is paused by a disk error",
    "vm_frozen": "1 while the VM is frozen by self-fencing",
    "vm_at_risk": "1 while the VM is degraded: it has less redundancy than its file asks for",
    "degraded": "1 while this host reports lost redundancy of the part: registry, store or disk",
    "registry_up": "1 if the registry answers",
    "host_asleep": "1 while the `host` sleeps or is waking",
    "host_energy_saved_joules": "estimate of what the `host` saved asleep, by `source` of its idle power",
    "ve_info": "1, with the VE's state and its owner",
    "ve_expected_vms": "number of the VE's VMs that should be on a host",
    "backup_last_success_timestamp_seconds": "when the last good backup began; 0 if there is none",
    "backup_trouble": "1 while the backup is old, has failed or is damaged",
    "site_fault": "1 while the autonomous `site` has a fault, with the `kind` and `subject` of its alert",
}


class Series(NamedTuple):
    name: str
    labels: dict[str, str]
    value: float


def of_host(sample: LastSample, missing: Iterable[Degradation] = ()) -> Iterator[Series]:
    """`missing` has the copies that only the volume records show to be lost."""
    snapshot = sample.snapshot
    node, load = snapshot.node, holding(snapshot.instances)
    yield Series("host_info", {"host": node.name, "site": node.site, "version": lucos.__version__}, 1)
    values = {
        "host_sample_age_seconds": sample.age_s,
        "host_cpu_capacity_cores": node.capacity.cpu_pct / 100,
        "host_cpu_demand_cores": load.cpu_pct / 100,
        "host_memory_capacity_bytes": node.capacity.memory_mib * MIB,
        "host_memory_assigned_bytes": load.memory_mib * MIB,
        "host_closed": bool(node.closure),
        "host_draining": node.draining,
        "host_violation": bool(snapshot.violation),
    }
    yield from (Series(name, {}, value) for name, value in values.items())
    if power := sample.power:
        yield Series("host_power_watts", {"source": power.draw.source}, power.draw.watts)
        for source, joules in power.used_j.items():
            yield Series("host_energy_joules_total", {"source": source}, joules)
    for drive in sample.drives:
        yield Series("host_drive_size_bytes", {"folder": drive.folder}, drive.size_bytes)
        yield Series("host_drive_free_bytes", {"folder": drive.folder}, drive.free_bytes)
    for pool in sample.pools:
        yield Series("pool_available", {"pool": pool.name}, not pool.problem)
        if not pool.problem:
            yield Series("pool_size_bytes", {"pool": pool.name}, pool.size_bytes)
            yield Series("pool_free_bytes", {"pool": pool.name}, pool.free_bytes)
    kinds = {each.kind for each in node.conditions or ()}
    yield from (Series("host_condition", {"kind": kind}, kind in kinds) for kind in ConditionKind)
    reported = ClusterRedundancy({node.name: snapshot}, partial=True).degradations()
    parts = {each.part for each in (*reported, *missing)}
    yield from (Series("degraded", {"part": part}, part in parts) for part in PARTS)
    yield from _of_vms(sample)


def _of_vms(sample: LastSample) -> Iterator[Series]:
    read = {each.spec.id: each for each in sample.vms}
    for view in sample.snapshot.vms:
        row = present_row(view, sample.snapshot.node.name)
        labels, counters = {"vm": row.id, "ve": row.ve}, read[row.id]
        yield Series("vm_info", {**labels, "host": row.node, "image": row.image, "state": row.state}, 1)
        values = {
            "vm_cpus": row.cpu,
            "vm_cpu_seconds_total": counters.cpu_time_s,
            "vm_cpu_wait_seconds_total": counters.run_delay_s,
            "vm_cpu_demand_cores": row.cpu_demand_pct / 100,
            "vm_memory_bytes": row.memory_mib * MIB,
            "vm_memory_used_bytes": counters.memory_used_mib * MIB,
            "vm_migrating": bool(view.migrating_to),
            "vm_disk_failed": view.disk_failed,
            "vm_frozen": view.frozen,
            "vm_at_risk": bool(view.at_risk),
        }
        yield from (Series(name, labels, value) for name, value in values.items())


def of_records(ves: Sequence[VirtualEnvironment], backups: Overview, now_s: float) -> Iterator[Series]:
    for ve in ves:
        yield Series("ve_info", {"ve": ve.name, "state": ve.state, "ve_owner": ve.owner}, 1)
        on = ve.state in (VeState.RUNNING, VeState.PAUSED)
        yield Series("ve_expected_vms", {"ve": ve.name}, len(ve.on) if on else 0)
    for duty in backups.duties:
        labels = {"ve": duty.state.name, "target": duty.state.target}
        yield Series("backup_trouble", labels, bool(backups.trouble(duty, now_s)))
        if duty.state.name not in UPKEEP:
            yield Series("backup_last_success_timestamp_seconds", labels, duty.state.done_s)


def of_sites(faults: Iterable[tuple[str, str, str]]) -> Iterator[Series]:
    for site, kind, subject in sorted({(site, kind, one_line(subject)) for site, kind, subject in faults}):
        yield Series("site_fault", {"site": site, "kind": kind, "subject": subject}, 1)


def of_sleep(power: Mapping[str, HostPower], accounts: Mapping[str, EnergyAccount]) -> Iterator[Series]:
    for host, record in power.items():
        yield Series("host_asleep", {"host": host}, record.sleeps)
        if account := accounts.get(host):
            yield Series(
                "host_energy_saved_joules", {"host": host, "source": account.source}, account.saved_j
            )


def from_site(site: str, series: Iterable[Series]) -> Iterator[Series]:
    """Another site speaks only of itself. The primary has its own `site_fault` of every site."""
    for name, labels, value in series:
        if name in MEANINGS and name != "site_fault":
            kept = {key: text for key, text in labels.items() if _FOREIGN_LABEL.fullmatch(key)}
            yield Series(name, {**kept, "site": site}, value)


def exposition(series: Iterable[Series]) -> str:
    lines: dict[str, list[str]] = {name: [] for name in MEANINGS}
    for name, labels, value in series:
        pairs = ",".join(f'{key}="{_escaped(text)}"' for key, text in labels.items())
        lines[name].append(f"luc_{name}{pairs and f'{{{pairs}}}'} {round(value, 6):.15g}\n")
    return "".join(
        f"# HELP luc_{name} {MEANINGS[name]}\n# TYPE luc_{name} {_kind(name)}\n{''.join(mine)}"
        for name, mine in lines.items()
        if mine
    )


def _kind(name: str) -> str:
    return "counter" if name.endswith("_total") else "gauge"


def _escaped(text: str) -> str:
    return one_line(text).replace("\\", "\\\\").replace('"', '\\"')
