"""The rows of all VMs and hosts after a survey. Unresponsive hosts keep data from the previous survey."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from lucos.api.answers import NodeRow, VmRow
from lucos.common.plain import listed
from lucos.control.power_states import HostPower
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.control.queries.listings import node_rows, vm_rows
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import instances_of
from lucos.model.vm.redundancy import Degradation
from lucos.monitoring.overview.history import subject_of
from lucos.overlay.members import Status
from lucos.volumes.lineage import Lineage

SILENT, UNKNOWN, LOST, UNREACHABLE = "silent", "unknown", "lost", "unreachable"


@dataclass(frozen=True)
class Owner:
    """A confined caller, with the object `names` in the own account and the groups' accounts, by owner.

    `accounts` has the owner and `since_s` of each account, by which other sites identify it.
    """

    name: str
    names: Mapping[str, Mapping[str, float]] = field(hash=False)
    accounts: frozenset[tuple[str, float]] = frozenset()

    def has(self, row: VmRow | None, time_s: float = math.inf) -> bool:
        """Whether the VM belongs to this owner, and already did at `time_s`."""
        if row is None or row.ve not in self.names.get(row.owner, ()):
            return False
        return self.names[row.owner][row.ve] <= time_s


@dataclass(frozen=True)
class Census:
    """All VM and host rows, sorted by name. `error` is the registry's error, if any.

    `missed` hosts did not answer this survey. `ves` are the registered VEs. `sources` are the source hosts of
    migrations. `subjects` has each VM's key in the load history.
    """

    vms: dict[str, VmRow] = field(default_factory=dict)
    hosts: dict[str, NodeRow] = field(default_factory=dict)
    error: str = ""
    missed: frozenset[str] = frozenset()
    ves: frozenset[str] = frozenset()
    sources: tuple[str, ...] = ()
    subjects: dict[str, str] = field(default_factory=dict)
    degraded: tuple[Degradation, ...] = ()

    def answers(self, host: str) -> bool:
        return host in self.hosts and host not in self.missed


def census_of(
    survey: Surveyed,
    before: Census,
    backups: Mapping[str, str],
    *,
    gaps: bool = False,
    power: Mapping[str, HostPower] | None = None,
    lineages: Iterable[Lineage] = (),
) -> Census:
    """Build a census from a survey. `gaps`: the survey missed some hosts, and lacks even their names."""
    hosts = {row.name: row for row in node_rows(survey, (), power)}
    if gaps:
        hosts = dict(sorted((before.hosts | hosts).items()))
    missed = frozenset(hosts.keys() - survey.snapshots.keys())
    late = set()
    for name in missed:
        row, last = hosts[name], before.hosts.get(name)
        if row.status == Status.ALIVE and last and before.answers(name):
            late.add(name)  # a busy host misses one survey now and then
            hosts[name] = last
        elif row.status in (Status.ALIVE, Status.SUSPECT, SILENT):
            hosts[name] = NodeRow(name, row.site, SILENT, row.address, vms=last.vms if last else 0)
    reachable = late | survey.snapshots.keys()
    redundancy = ClusterRedundancy(survey.snapshots, lineages, reachable=reachable, partial=bool(late))
    vms = {row.id: row for row in vm_rows(survey, stopped=redundancy)}
    if missed:
        vms = _with_unseen(vms, hosts, late, before)
    vms |= {row.id: replace(row, backup=backups[row.ve]) for row in vms.values() if row.ve in backups}
    sources = [row.node for row in vms.values() if row.migrating_to]
    sources += [row.node for row in before.vms.values() if vms.get(row.id, row).node != row.node]
    subjects = {vm.id: subject_of(vm) for ve in survey.ves for vm in ve.vms}
    subjects |= {vm: subject_of(instance.spec) for vm, instance in instances_of(survey).items()}
    ves = frozenset(ve.name for ve in survey.ves)
    degraded = tuple(redundancy.degradations(survey.ves))
    return Census(vms, hosts, survey.error, missed, ves, tuple(sources), subjects, degraded)


def _with_unseen(
    vms: dict[str, VmRow], hosts: Mapping[str, NodeRow], late: Container[str], before: Census
) -> dict[str, VmRow]:
    silent = {name: None for name, row in hosts.items() if row.status == SILENT or name in late}
    anywhere = f"no answer from {listed(list(silent), 3)}, where it may run" if silent else ""
    unseen = [row for row in vms.values() if row.state == LOST]
    # The VMs of batch jobs have no VE record.
    unseen += [r for r in before.vms.values() if r.node in silent and not (r.id in vms or r.ve in before.ves)]
    for row in unseen:
        last = before.vms.get(row.id)
        node = last.node if last else ""
        if last and node in late:
            vms[row.id] = replace(last, owner=row.owner, tags=row.tags)
        elif node in silent or (silent and not node and (last is None or last.state == UNKNOWN)):
            why = f"its host {node} does not answer" if node else anywhere
            idle = replace(row, cpu_demand_pct=0.0, cpu_used_pct=0.0, migrating_to="", doing="")
            vms[row.id] = replace(idle, state=UNKNOWN, node=node, trouble=why)
        elif node in hosts and hosts[node].status == Status.DEAD:
            vms[row.id] = replace(row, node=node, trouble=row.trouble or f"its host {node} is dead")
    return {name: vms[name] for name in sorted(vms)}
