"""The hosts and guests of an export, and their conversion to a placement problem."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, floor
from typing import NamedTuple

from lucos.common.plain import counted, listed
from lucos.model import Constraint, VmState
from lucos.placement.cluster import Cluster, Node, Vm
from lucos.placement.durations import Durations, Linear
from lucos.placement.exports.ha_manager import HaManager
from lucos.placement.problem import Objective, Problem

CPU, MEMORY = "cpu", "memory_mib"
HOSTS_MAX, GUESTS_MAX = 10_000, 200_000
CPU_RATIO = 4.0
"""The assumed vCPUs per host CPU, unless a host of the cluster already has a higher ratio."""
# Memory moves at 1 GiB/s, as over 10 Gbit/s.
_DURATIONS = Durations({"migrate": Linear(2.0, 1 / 1024), "boot": Linear(30.0)}, memory=MEMORY, tick_s=0.1)


@dataclass
class Host:
    """`cpus` are logical ones: each thread of a core counts."""

    name: str
    cpus: float
    memory_mib: float
    cluster: str = ""
    site: str = ""
    down: bool = False
    maintenance: bool = False
    speed_mhz: float = 0.0
    threads_per_core: int = 1


@dataclass
class Guest:
    """An exported guest.

    `key` is its platform id, `kind` is `qemu`, `lxc` or "", and `sets` are its groups.
    """

    name: str
    key: str
    host: str
    cpus: float
    memory_mib: float
    state: VmState
    kind: str = ""
    sets: tuple[str, ...] = ()


class Risks(NamedTuple):
    """The factors besides capacity and rules that determine whether VMs survive a host failure."""

    quorum: bool = False
    """A majority of the hosts must remain."""
    stuck: Mapping[str, str] = {}
    """By guest, why it cannot restart on another host."""
    doubts: Mapping[str, Sequence[str]] = {}
    """By guest, why the export does not show whether it can."""
    unruled: Mapping[str, str] = {}
    """Like `doubts`, but settled by a placement rule of a script for the guest."""
    uncounted: Sequence[str] = ()
    """Guests that may be running, but are omitted."""
    unchecked: Sequence[str] = ()
    """The facts that no export shows."""
    planning: Sequence[Constraint] = ()
    """Those of the problem's rules that bind migrations, but no failover."""
    failover: Sequence[Constraint] = ()
    """More rules, which bind only failover."""


class Exported(Problem, frozen=True):
    """A problem from an export. `notes` say how it was read, and the sets are variables for scripts.

    `proxmox` has the type and number of each guest of Proxmox VE.
    """

    notes: tuple[str, ...] = ()
    vm_sets: dict[str, tuple[str, ...]] = {}
    node_sets: dict[str, tuple[str, ...]] = {}
    proxmox: dict[str, tuple[str, str]] = {}
    assumed: tuple[Constraint, ...] = ()
    """Assumed overbooking ratios. A script's ratios override them."""
    risks: Risks = Risks()
    gaps: tuple[str, ...] = ()
    """The evidence that the export is incomplete. With any, no answer is known."""
    ha: HaManager = HaManager()


@dataclass
class Inventory:
    source: str
    hosts: list[Host] = field(default_factory=list)
    guests: list[Guest] = field(default_factory=list)
    rules: list[Constraint] = field(default_factory=list)
    left_out: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)
    uncounted: list[str] = field(default_factory=list)
    quorum: bool = False
    stuck: dict[str, str] = field(default_factory=dict)
    doubts: dict[str, list[str]] = field(default_factory=dict)
    unruled: dict[str, str] = field(default_factory=dict)
    unchecked: list[str] = field(default_factory=list)
    planning: list[Constraint] = field(default_factory=list)
    failover: list[Constraint] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    not_understood: dict[str, None] = field(default_factory=dict)
    ha: HaManager = field(default_factory=HaManager)

    def running(self) -> list[Guest]:
        return [guest for guest in self.guests if guest.state is not VmState.READY]

    def doubt(self, guests: Iterable[str], why: str) -> None:
        for name in guests:
            self.doubts.setdefault(name, []).append(why)

    def pin(self, guests: Iterable[str], why: str) -> None:
        """Keep plans from migrating these guests."""
        if names := tuple(guests):
            self.rules.append(Constraint("root", names, label=why))
            self.notes.append(f"{why}, and so not moved: {listed(names)}")

    def disambiguate_names(self) -> None:
        """Make duplicate guest names unique by appending their keys. Call this before creating rules."""
        times = Counter(guest.name for guest in self.guests)
        taken = {name for name, count in times.items() if count == 1}
        renamed = [guest for guest in self.guests if times[guest.name] > 1]
        tries = Counter[str]()
        for guest in renamed:
            name = base = f"{guest.name}-{guest.key}" if guest.key else guest.name
            while name in taken:
                tries[base] += 1
                name = f"{base}-{tries[base] + 1}"
            taken.add(name)
            guest.name = name
        if renamed:
            self.notes.append(f"names that repeat are told apart: {listed([g.name for g in renamed], 6)}")

    def problem(self) -> Exported:
        """Build the placement problem. Guests stay in their cluster, and hosts in maintenance are drained."""
        nodes = [
            Node(h.name, {CPU: h.cpus, MEMORY: floor(h.memory_mib)}, not h.down, h.site) for h in self.hosts
        ]
        vms = [Vm(g.name, {CPU: g.cpus, MEMORY: ceil(g.memory_mib)}, g.host, g.state) for g in self.guests]
        clusters, sites, sets = (dict[str, list[str]]() for _ in range(3))
        for host in self.hosts:
            clusters.setdefault(host.cluster, []).append(host.name)
            sites.setdefault(host.site, []).append(host.name)
        cluster_of = {host.name: host.cluster for host in self.hosts}
        members: dict[str, list[str]] = {}
        for guest in self.guests:
            members.setdefault(cluster_of[guest.host], []).append(guest.name)
            for name in guest.sets:
                sets.setdefault(variable(name), []).append(guest.name)
        rules = [*self.rules, *self.planning, *self.ha.fences()]
        for cluster, names in members.items() if len(clusters) > 1 else ():
            rules.append(
                Constraint("fence", tuple(names), tuple(clusters[cluster]), label=f"cluster {cluster}")
            )
        down = tuple(host.name for host in self.hosts if host.down)
        drained = tuple(host.name for host in self.hosts if host.maintenance and not host.down)
        for kind, hosts, why in (("offline", down, "down"), ("drain", drained, "in maintenance")):
            if hosts:
                rules.append(Constraint(kind, nodes=hosts, continuous=False, label=why))
        ratios, ratio_notes = self._ratios(clusters)
        running = sum(guest.state is not VmState.READY for guest in self.guests)
        counts = f"{counted(len(nodes), 'host')}, {counted(len(vms), 'VM')} ({len(vms) - running} off)"
        notes = [f"{self.source}: {counts}; {counted(len(clusters), 'cluster')}"]
        notes += [f"left out: {what}: {count}" for what, count in sorted(self.left_out.items())]
        notes += [
            f"{why}: {listed(hosts)}" for why, hosts in (("down", down), ("in maintenance", drained)) if hosts
        ]
        if self.not_understood:
            notes.append(f"not understood: {listed(self.not_understood, 20)}")
        off = {host.name for host in self.hosts if host.down}
        if lost := tuple(g.name for g in self.running() if g.host in off and g.name in self.stuck):
            rules.append(Constraint("ready", lost, continuous=False, label="cannot restart"))
            notes += [f"{name} stays off: {self.stuck[name]}" for name in lost[:8]]
        node_sets: dict[str, tuple[str, ...]] = {}
        for kind, groups in (("cluster", clusters), ("site", sites)):
            for name in filter(None, groups):
                key = variable(f"{kind}.{name}")
                node_sets[key] = (*node_sets.get(key, ()), *groups[name])
        return Exported(
            Cluster.of(nodes, vms),
            (*rules, *ratios),
            (Objective.MIGRATIONS,),
            _DURATIONS,
            notes=(*notes, *self.notes, *ratio_notes),
            vm_sets={name: tuple(dict.fromkeys(names)) for name, names in sets.items()},
            node_sets=node_sets,
            proxmox={guest.name: (guest.kind, guest.key) for guest in self.guests if guest.kind},
            assumed=tuple(ratios),
            risks=Risks(
                self.quorum,
                self.stuck,
                self.doubts,
                self.unruled,
                self.uncounted,
                self.unchecked,
                self.planning,
                self.failover,
            ),
            gaps=tuple(self.gaps),
            ha=self.ha,
        )

    def _ratios(self, clusters: dict[str, list[str]]) -> tuple[list[Constraint], list[str]]:
        """Assume a CPU overbooking ratio per cluster, at least the current ratio. Exports state no limit."""
        cpus = Counter[str]()
        for guest in self.guests:
            cpus[guest.host] += ceil(guest.cpus) * (guest.state is not VmState.READY)
        now = {host.name: cpus[host.name] / host.cpus for host in self.hosts if host.cpus and not host.down}
        rules = [
            Constraint(
                "overbook",
                nodes=tuple(names),
                resource=CPU,
                amount=float(max(CPU_RATIO, *(ceil(now.get(name, 0)) for name in names))),
                label="assumed",
            )
            for names in clusters.values()
        ]
        amounts = " to ".join(
            dict.fromkeys(f"{pick(rule.amount for rule in rules):g}" for pick in (min, max))
        )
        return rules, [f"assumed: {amounts} virtual CPUs per host CPU; overbook in --rules sets other ratios"]


def fences(reach: Mapping[str, tuple[str, frozenset[str]]], hosts: Iterable[Host]) -> list[Constraint]:
    """The rules for a label and allowed hosts by guest. Guests that may run anywhere need none."""
    everywhere, alike = {h.name for h in hosts if not h.down}, dict[tuple[str, frozenset[str]], list[str]]()
    for guest, key in reach.items():
        alike.setdefault(key, []).append(guest)
    return [
        Constraint("fence", tuple(guests), tuple(sorted(nodes)), label=label)
        for (label, nodes), guests in alike.items()
        if not everywhere <= nodes
    ]


def variable(name: str) -> str:
    """The Plasma variable for a set: `$tag.web_1` for `tag.Web-1`."""
    kind, _, word = name.partition(".")
    return f"${kind}.{re.sub(r'[^a-z0-9_]+', '_', word.lower())}"
