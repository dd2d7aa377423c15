"""The cluster's invariants, checked against the hypervisors' true state rather than agents' reports.

`every-event` checks the cluster after each simulated event and raises at once: for tests. `light` collects
violations, for runs of thousands of hosts. It checks the subject of each emitted event, migrations once a
simulated second, and grants once a minute.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Literal, NamedTuple

import msgspec

from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.hypervisors.simulated.host import Host
from lucos.model import Event, VmState
from lucos.model.events import EventKind
from lucos.model.rules.script import ClusterRules
from lucos.model.rules.terms import word_of
from lucos.model.vm.counted import count_text, total
from lucos.resources.schedulers.dvms.messages import Isp
from lucos.simulator.cluster import SimulatedCluster

GRANT_S_MAX = 600.0
BROKEN_MAX = 20
MOVES_SWEEP_S = 1.0
GRANTS_SWEEP_S = 60.0

Mode = Literal["every-event", "light"]

ADMITTED_S = 30.0
"""Grace period after a rule change: a stalled host may still start a VM that it admitted earlier."""
_ENTRIES = (EventKind.VM_BOOT, EventKind.MIGRATION_START)


class InvariantViolated(AssertionError):
    """An invariant was violated. The message has its number and the simulated time."""


class _Order(NamedTuple):
    """The partition that ordered a migration, its two hosts, and their agents' generations at its start."""

    partition: str
    ends: tuple[str, str]
    born: tuple[int, int]


def counted_faults(hosts: Iterable[Host]) -> Iterator[str]:
    """No unit is given twice, and no VM with devices migrates or has saved memory."""
    for host in hosts:
        holders = [
            it for it in host.domains.values() if it.state is not VmState.SLEEPING or it.busy == "resume"
        ]
        for resource, count in total(domain.spec.counted for domain in holders).items():
            if count > (has := (host.counted or {}).get(resource, 0)):
                yield f"the VMs of {host.name} hold {count_text(count, resource)}, and it has {has}"
        for vm, domain in host.domains.items():
            if domain.spec.devices and (
                domain.incoming or (domain.state is VmState.SLEEPING and not domain.cold)
            ):
                yield f"{vm} has devices, and its memory was copied"


# Checks the admin's placement rules in the registry against the VMs on the hypervisors.
# The check evaluates the rules itself, independently of the hosts.
class RulesInvariant:
    """Invariant 11: no VM boots on or migrates to a host that the rules forbid, or into reserved memory.

    `check_kept`: once faults have stopped, no VM is left on such a host.
    """

    def __init__(self, cluster: SimulatedCluster, fail: Callable[[int, str], None]) -> None:
        self._cluster = cluster
        self._fail = fail
        self._memory_mib = {host.name: host.capacity.memory_mib for host in cluster.platform.hosts}
        self._now = cluster.platform.rules or ClusterRules()
        self._earlier: list[tuple[float, ClusterRules]] = []  # each with the time of its replacement
        self.entries = 0
        cluster.registry.on_write.append(self._written)
        cluster.simulation.listeners.append(self._hear)

    def _written(self, key: str) -> None:
        if key == CLUSTER_RULES.prefix:
            now_s = self._cluster.simulation.now_s
            self._earlier = [
                *(old for old in self._earlier if old[0] > now_s - ADMITTED_S),
                (now_s, self._now),
            ]
            self._now = msgspec.json.decode(
                self._cluster.registry.records[CLUSTER_RULES.prefix].value, type=ClusterRules
            )

    def _hear(self, event: Event) -> None:
        if event.kind not in _ENTRIES:
            return
        self.entries += 1
        vm, host = event.subject, str(event.data.get("destination", event.node))
        recent = (rules for end_s, rules in self._earlier if end_s > event.time_s - ADMITTED_S)
        whys = [next(self._against(rules, vm, host), "") for rules in (self._now, *recent)]
        if all(whys):
            self._fail(11, f"{vm} enters {host}: {whys[0]}")

    def _against(self, rules: ClusterRules, vm: str, host: str) -> Iterator[str]:
        for rule in rules.rules:
            if (host in rule.hosts) == rule.outside:
                continue
            if rule.bar and (word_of(vm.partition(".")[0]) in rule.bar.ves) != rule.bar.but:
                yield str(rule)
            if rule.limit and rule.limit.resource == "memory_mib":
                there = self._cluster.fleet.host(host).domains.values()
                vms = {d.spec.id: d.spec.memory_mib for d in there if d.state is not VmState.SLEEPING}
                vms[vm] = max((life.spec.memory_mib for life in self._cluster.fleet.lives(vm)), default=0)
                if (used_mib := sum(vms.values())) > rule.limit.left_of(self._memory_mib[host]) + 1e-3:
                    yield f"{rule}, and its VMs take {used_mib} MiB"

    def check_kept(self) -> None:
        for vm, hosts in self._cluster.fleet.running().items():
            for host in hosts:
                if why := next(self._against(self._now, vm, host), ""):
                    self._fail(11, f"{vm} is still on {host}: {why}")


class Invariants:
    """Checks the invariants of `luc` from now on. `lost` has the VMs of hosts passed to `host_crashes`.

    1. Both hosts of a migration stay granted to the DVMS partition that ordered it, unless their agent
    restarts. No host serves two leaders that are applying plans.
    2. A VM is in at most one migration.
    3. No grant lasts longer than `GRANT_S_MAX` (`check_ended` requires that none is left).
    4. Each VM runs exactly once, unless its host crashed.
    5. `check_relieved`: no host is in violation.
    8. A data disk is attached to one VM at most.
    11. `RulesInvariant`, if the cluster has placement rules.
    15. `counted_faults`, if hosts have counted resources.

    Invariants 1 and 3 apply only to hosts whose scheduler is DVMS. In `light` mode nothing is raised:
    `broken` holds the first `BROKEN_MAX` violations.
    """

    def __init__(self, luc: SimulatedCluster, mode: Mode = "every-event") -> None:
        self._cluster = luc
        self._simulation = luc.simulation
        self._mode = mode
        self.vms: set[str] = set()
        self.lost: set[str] = set()
        self.broken: list[str] = []
        self.instants_checked = 0
        self._orders: dict[str, _Order] = {}
        self._leaders: dict[str, None] = {}
        self._broken_seen = 0
        self._next_moves_s = self._next_grants_s = 0.0
        self._hears: dict[str, Callable[[Event], None]] = {
            EventKind.MIGRATION_START: self._move_starts,
            EventKind.MIGRATION_END: self._move_ends,
            EventKind.MIGRATION_FAILED: self._move_ends,
            EventKind.PARTITION_SOLVED: self._plan_found,
        }
        self._simulation.listeners.append(self._hear)
        self.rules = RulesInvariant(luc, self.fail) if luc.platform.rules is not None else None
        if any(plan.counted for plan in luc.platform.hosts):
            self._simulation.listeners.append(self._check_counted)
        if mode == "every-event":
            self._simulation.after_each.append(self._after_event)

    def expect(self, vm: str) -> None:
        """`vm` runs now and must never be lost or doubled."""
        self.vms.add(vm)

    def forget(self, vm: str) -> None:
        """`vm` is about to be stopped on purpose."""
        self.vms.discard(vm)

    def host_crashes(self, node: str) -> None:
        """Call just before crashing a host. Marks as lost the VMs that run only there, or run nowhere."""
        running = self._cluster.fleet.running()
        self.lost |= {vm for vm, where in running.items() if where == [node]}
        self.lost |= {vm for vm in self.vms if vm not in running}

    def fail(self, law: int, text: str) -> None:
        """Report a violated invariant: raise, or record it in `light` mode."""
        told = f"invariant {law} broken at {self._simulation.now_s:.3f} s: {text}"
        if self._mode == "light":
            if len(self.broken) < BROKEN_MAX and told not in self.broken:
                self.broken.append(told)
            return
        raise InvariantViolated(told)

    # --- what is heard ------------------------------------------------------------------------------

    def _hear(self, event: Event) -> None:
        heard = self._hears.get(event.kind)
        if heard is not None:
            heard(event)
        if self._mode == "light":
            self.instants_checked += 1
            if event.time_s >= self._next_moves_s:
                self._next_moves_s = event.time_s + MOVES_SWEEP_S
                self._check_moves()
                self._check_applying()
                self._check_doubled()
            if event.time_s >= self._next_grants_s:
                self._next_grants_s = event.time_s + GRANTS_SWEEP_S
                self._check_grants()

    def _check_counted(self, event: Event) -> None:
        names = sorted({event.node, str(event.data.get("destination"))}.intersection(self._cluster.names))
        for fault in counted_faults(map(self._cluster.fleet.host, names)):
            self.fail(15, fault)

    def _move_starts(self, event: Event) -> None:
        vm, nodes = event.subject, self._simulation.nodes
        source, destination = str(event.data["source"]), str(event.data["destination"])
        before = self._orders.get(vm)
        if before is not None and self._same_agents(before) == [True, True]:
            self.fail(2, f"{vm} leaves {source} while its move {' -> '.join(before.ends)} goes on")
        born = (nodes[source].generation, nodes[destination].generation)
        order = self._orders[vm] = _Order(str(event.data["partition"]), (source, destination), born)
        self._check_order(vm, order)

    def _move_ends(self, event: Event) -> None:
        self._orders.pop(event.subject, None)

    def _plan_found(self, event: Event) -> None:
        self._leaders[event.node] = None

    # --- what is looked at --------------------------------------------------------------------------

    def _after_event(self) -> None:
        self.instants_checked += 1
        self._check_moves()
        if self.instants_checked % 64 == 0:
            self.check_vms()
            self._check_applying()
            self._check_grants()

    def _same_agents(self, order: _Order) -> list[bool]:
        nodes = self._simulation.nodes
        return [
            nodes[node].up and nodes[node].generation == born
            for node, born in zip(order.ends, order.born, strict=True)
        ]

    def _check_order(self, vm: str, order: _Order) -> None:
        """Invariant 1: a migration's DVMS hosts are granted to the partition that ordered it."""
        if not order.partition:
            return
        for node, born in zip(order.ends, order.born, strict=True):
            dvms = self._cluster.dvms(node) if self._simulation.nodes[node].generation == born else None
            if dvms is not None and (dvms.grant is None or str(dvms.grant.isp) != order.partition):
                held = f"granted to {dvms.grant.isp}" if dvms.grant else "free"
                text = f"{vm} moves {' -> '.join(order.ends)} for {order.partition}, {node} is {held}"
                self.fail(1, text)

    def _check_moves(self) -> None:
        moved: set[str] = set()
        for vm, source, destination in self._cluster.fleet.migrations():
            if vm in moved:
                self.fail(2, f"{vm} is in two moves at once")
            moved.add(vm)
            order = self._orders.get(vm)
            if order is not None and order.ends == (source, destination):
                self._check_order(vm, order)

    def _check_applying(self) -> None:
        """Invariant 1: no host follows two leaders that are applying plans."""
        applying: dict[str, list[Isp]] = {}
        for name in list(self._leaders):
            dvms = self._cluster.dvms(name)
            if dvms is None or dvms.leading is None:
                del self._leaders[name]
            elif dvms.leading.execution is not None:
                for member in dvms.leading.members:
                    applying.setdefault(member, []).append(dvms.leading.isp)
        for member, isps in applying.items():
            theirs = self._cluster.dvms(member) if len(isps) > 1 else None
            if theirs and theirs.grant and isps.count(theirs.grant.isp) > 1:
                self.fail(1, f"{member} serves two leaders of {theirs.grant.isp}")

    def _check_grants(self) -> None:
        for name in self._cluster.names:
            dvms = self._cluster.dvms(name)
            if dvms is None or dvms.grant is None:
                continue
            lasted_s = self._simulation.now_s - dvms.grant.since_s
            if lasted_s > GRANT_S_MAX:
                self.fail(3, f"{name} is granted to {dvms.grant.isp} for {lasted_s:.0f} s")

    def _check_doubled(self) -> None:
        broken = self._cluster.fleet.broken
        for text in broken[self._broken_seen :]:
            self.fail(4, text)
        self._broken_seen = len(broken)

    def check_vms(self) -> None:
        """Invariants 4 and 8: each VM runs exactly once, and no data disk is attached twice."""
        self._check_doubled()
        running = self._cluster.fleet.running()
        for vm, where in running.items():
            if len(where) > 1:
                self.fail(4, f"{vm} runs on {' and '.join(where)}")
        for disk, vms in self._cluster.fleet.data_disks().items():
            if len(vms) > 1:
                self.fail(8, f"{' and '.join(sorted(vms))} have the disk {disk}")
        # A VM in its downtime runs nowhere for an instant; it must not for longer.
        in_move = {vm for vm, _, _ in self._cluster.fleet.migrations()}
        # A plan resumes a VM that it suspended to free capacity, or the host violates invariant 5.
        for vm in sorted(self.vms - self.lost - in_move - self._cluster.fleet.asleep() - running.keys()):
            self.fail(4, f"{vm} is lost")

    def granted(self) -> list[str]:
        """Nodes that are granted to a partition, and which."""
        found = []
        for name in self._cluster.names:
            dvms = self._cluster.dvms(name)
            if dvms is not None and dvms.grant is not None:
                found.append(f"{name}: {dvms.grant.isp} ({dvms.grant.phase})")
        return found

    def check_ended(self) -> None:
        """Invariant 3: no grant is left. Call once faults and violations are over."""
        found = self.granted()
        if found:
            self.fail(3, f"still granted: {'; '.join(found)}")

    def violations(self) -> list[str]:
        """Nodes in violation as their own monitors see it."""
        found = []
        for name in self._cluster.names:
            host = self._cluster.host(name)
            if host is not None and host.violation:
                found.append(f"{name}: {host.violation}")
        return found

    def check_relieved(self) -> None:
        """Invariant 5: no host is still overloaded or breaks a rule."""
        found = self.violations()
        if found:
            self.fail(5, f"still in violation: {'; '.join(found)}")
