"""Turns snapshots of hosts in violation into a placement problem, and explains why it has no plan."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from math import inf

import msgspec
from msgspec.structs import replace

from lucos.actors import World
from lucos.actors.ports import Solved
from lucos.model import Configuration, Constraint, Instance, Node, Plan, Resources, VmState
from lucos.model.conditions import NO_NEW_VMS, ConditionKind
from lucos.model.events import EventKind
from lucos.model.lifecycle import HOLDING
from lucos.placement.live import NO_DRIVE, judged, moment_of, overbooked, problem_of
from lucos.placement.problem import UNNAMED, Problem
from lucos.placement.verification.instants import broken
from lucos.resources.load import anchors
from lucos.resources.load.demand import RELIEF
from lucos.resources.messages import Snapshot


class RepairPolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How much CPU stays free after a repair, as shares of a host's capacity.

    `relief`: an overloaded host is relieved down to this share. With 1 the next change may overload it again.
    `headroom`: the share kept free on hosts that receive VMs.
    `packing`: the share kept free on hosts that receive VMs during consolidation.
    """

    relief: float = RELIEF
    headroom: float = 0.1
    packing: float = 0.2

    @property
    def barely(self) -> RepairPolicy:
        """This policy without a relief margin: relieved hosts may end completely full."""
        return replace(self, relief=1.0)


POLICY = RepairPolicy()
# Above this many host-VM pairs, a search finds no plan that the first try missed.
PAIRS_MAX = 10_000
# How long to wait for the solver's answer after its deadline.
ANSWER_MARGIN_S = 0.5
# The solver's deadline for a drain or a start. Its budget of work is small, but its process may have to start
# first, behind the guests of a saturated host. A process that is late is killed, so short tries never add up.
STARVED_SOLVE_S = 120.0
CAUSES_MAX = 5
ANCHORED = "VMs with large disks stay until a load has lasted as long as their move"


def repair_problem(
    snapshots: Mapping[str, Snapshot],
    rules: tuple[Constraint, ...] = (),
    policy: RepairPolicy = POLICY,
    emptied: str = "",
    *,
    partly: bool = False,
) -> Problem:
    """The problem of ending these hosts' violations. Overloaded hosts are relieved below capacity.

    A VM that wants more CPU than any host can give it gets a host to itself. All VMs leave `emptied` and
    draining hosts; with `partly`, as many as can. Anchored VMs stay, unless memory is short or a rule is
    broken: then any VM may move for that, and the overloads of their hosts are left for a later plan.
    """
    headroom = policy.packing if emptied else policy.headroom
    nodes: dict[str, Node] = {}
    instances: dict[str, Instance] = {}
    known = dict.fromkeys(rules)
    resumed: list[str] = []
    for name in sorted(snapshots):
        snapshot = snapshots[name]
        available = usable_capacity(snapshot, policy)
        draining = snapshot.node.draining or name == emptied
        nodes[name] = replace(snapshot.node, capacity=available, draining=draining)
        for view in snapshot.vms:
            instances[view.instance.spec.id] = view.instance
            known.update(dict.fromkeys(view.instance.spec.constraints))
            if view.parked and view.instance.state is VmState.SLEEPING:
                resumed.append(view.instance.spec.id)
    capacities = (
        min(node.capacity.cpu_pct, snapshots[name].node.capacity.cpu_pct) for name, node in nodes.items()
    )
    most_pct = max(capacities, default=0.0) * (1 - headroom)
    anchored = {vm: i.node or "" for vm, i in instances.items() if i.anchored and i.node != emptied}
    evicted = [vm for name in sorted(snapshots) for vm in unwanted(snapshots[name]) if name != emptied]
    if anchored and (evicted or _urgent(Configuration(nodes, instances), known)):
        for name in dict.fromkeys(anchored.values()):
            available = _raised_to_fit(
                snapshots[name], nodes[name].capacity, anchors.load_pct(snapshots[name].instances)
            )
            nodes[name] = replace(nodes[name], capacity=available)
    elif anchored:
        for vm in [vm for vm in anchored if instances[vm].tethered and instances[vm].replica in nodes]:
            hosts = anchored.pop(vm), instances[vm].replica
            known[Constraint("fence", (vm,), hosts, label=ANCHORED)] = None
        if anchored:
            known[Constraint("root", tuple(anchored), label=ANCHORED)] = None
    for vm, instance in instances.items():
        if instance.demand.cpu_pct > most_pct and vm not in anchored:
            demand = Resources(most_pct, instance.demand.memory_mib)
            instances[vm] = replace(instance, demand=demand)
    configuration = Configuration(nodes, instances)
    known.update(dict.fromkeys(_at_their_sites(configuration)))
    return problem_of(
        configuration, known, headroom=headroom, resumed=resumed, partly=partly, evicted=evicted
    )


def unwanted(snapshot: Snapshot) -> list[str]:
    """The running or paused VMs that the cluster rules ban from their current host."""
    terms = snapshot.node.kept_terms
    vms = snapshot.instances if terms.bars else ()
    return [vm.spec.id for vm in vms if vm.state in HOLDING and terms.bar(vm.spec.ve)]


def _at_their_sites(configuration: Configuration) -> Iterable[Constraint]:
    """Soft rules that keep VMs with a `near` rule at their current sites."""
    nodes = configuration.nodes
    for vm, instance in configuration.instances.items():
        if instance.spec.near_to and instance.node:
            site = nodes[instance.node].site
            hosts = tuple(name for name, node in nodes.items() if node.site == site and not node.draining)
            if 0 < len(hosts) < len(nodes):
                yield Constraint("fence", (vm,), hosts, continuous=False, weight=1, label=UNNAMED)


def _urgent(configuration: Configuration, rules: Collection[Constraint]) -> bool:
    """Whether memory is short on a host, or a rule is broken."""
    used_mib = dict.fromkeys(configuration.nodes, 0.0)
    for vm in configuration.instances.values():
        if vm.node and vm.state in HOLDING:
            used_mib[vm.node] += vm.demand.memory_mib
    for name, node in configuration.nodes.items():
        available = node.capacity
        if (
            used_mib[name] > available.memory_mib
            and used_mib[name] > overbooked(available, name, rules).memory_mib
        ):
            return True
    moment = moment_of(configuration)
    return any(broken(rule, moment) for rule in judged(rules))


def evacuees(snapshots: Mapping[str, Snapshot]) -> bool:
    """Whether a draining host still has VMs that hold its resources."""
    return any(s.node.draining and any(i.state in HOLDING for i in s.instances) for s in snapshots.values())


def parked(snapshots: Mapping[str, Snapshot]) -> list[str]:
    """The VMs that a plan has left suspended on hosts that can resume them."""
    views = (view for _, s in sorted(snapshots.items()) if not s.node.draining for view in s.vms)
    return [v.instance.spec.id for v in views if v.parked and v.instance.state is VmState.SLEEPING]


def needs_repair(snapshots: Mapping[str, Snapshot]) -> bool:
    return any(s.violation or any(view.parked for view in s.vms) for s in snapshots.values())


def may_overload(snapshots: Mapping[str, Snapshot]) -> bool:
    """Whether a drain, a resume or memory pressure may overload CPUs. See `drain_problem`."""
    conditions = (each for s in snapshots.values() if s.violation for each in s.node.conditions or ())
    pressure = any(each.evicts and each.kind == ConditionKind.MEMORY for each in conditions)
    return pressure or evacuees(snapshots) or bool(parked(snapshots))


def solve_deadline_s(snapshots: Mapping[str, Snapshot], usual_s: float) -> float:
    """How long to wait for the solver's plan for these hosts."""
    return max(usual_s, STARVED_SOLVE_S) if evacuees(snapshots) else usual_s


def drain_problem(
    snapshots: Mapping[str, Snapshot], rules: tuple[Constraint, ...] = (), *, partly: bool = False
) -> Problem:
    """The problem of emptying draining hosts, with `partly` as far as can be, however short CPU is.

    It is for when `repair_problem` has no plan. It keeps memory and rules, and relieves no overloaded host.
    Its plan needs `overbook`. Once draining hosts are empty, it resumes the VMs that plans left suspended.
    """
    ordered = sorted(snapshots.items())
    nodes = {n: replace(s.node, capacity=s.node.capacity - s.reserved) for n, s in ordered}
    instances = {instance.spec.id: instance for _, s in ordered for instance in s.instances}
    known = (*rules, *(rule for instance in instances.values() for rule in instance.spec.constraints))
    resumed = () if evacuees(snapshots) else parked(snapshots)
    return problem_of(Configuration(nodes, instances), known, resumed=resumed, partly=partly, overload=True)


def usable_capacity(snapshot: Snapshot, policy: RepairPolicy) -> Resources:
    """What the host's VMs may use after a repair. That includes an overload by anchored VMs."""
    available = snapshot.node.capacity - snapshot.reserved
    if snapshot.violation:
        available = Resources(available.cpu_pct * policy.relief, available.memory_mib)
    return _with_anchored(snapshot, available)


def deferred(snapshot: Snapshot) -> bool:
    """Whether the host's overload is left alone for now, as only anchored VMs could end it."""
    return _anchors(snapshot) and anchors.deferred(
        snapshot.instances, _offered_pct(snapshot, snapshot.node.capacity)
    )


def breaks_rule(snapshot: Snapshot) -> bool:
    """Whether the host's VMs violate a cluster rule, or a rule among themselves."""
    if unwanted(snapshot):
        return True
    instances = {vm.spec.id: vm for vm in snapshot.instances}
    moment = moment_of(Configuration({snapshot.node.name: snapshot.node}, instances))
    return any(
        broken(rule, moment) for rule in judged(r for vm in instances.values() for r in vm.spec.constraints)
    )


def _anchors(snapshot: Snapshot) -> bool:
    return any(view.instance.stays for view in snapshot.vms)


def _with_anchored(snapshot: Snapshot, available: Resources) -> Resources:
    if not _anchors(snapshot):
        return available
    capacity_pct = _offered_pct(snapshot, snapshot.node.capacity)
    return _raised_to_fit(snapshot, available, anchors.kept_pct(snapshot.instances, capacity_pct))


def _raised_to_fit(snapshot: Snapshot, available: Resources, load_pct: float) -> Resources:
    """`available`, raised so that this load fits."""
    ratio = _offered_pct(snapshot, Resources(1.0)) or 1.0
    # The solver rounds capacities to tenths.
    return Resources(max(available.cpu_pct, load_pct / ratio + 0.1), available.memory_mib)


def _offered_pct(snapshot: Snapshot, available: Resources) -> float:
    rules = (rule for view in snapshot.vms for rule in view.instance.spec.constraints)
    return overbooked(available, snapshot.node.name, rules).cpu_pct


def short_of(snapshots: Mapping[str, Snapshot], policy: RepairPolicy = POLICY) -> str:
    """Describe what these hosts lack in total, which makes solving pointless; "" if nothing."""
    if any(map(ruled, snapshots.values())):
        return ""
    wanted = sum((holding(s.instances) + s.reserved for s in snapshots.values()), Resources())
    available = sum(
        (_with_anchored(s, s.node.capacity) for s in snapshots.values() if s.node.online), Resources()
    )
    if wanted.cpu_pct > available.cpu_pct:
        return f"{len(snapshots)} hosts have {available.cpu_pct:.0f} % CPU for {wanted.cpu_pct:.0f}"
    if wanted.memory_mib > available.memory_mib:
        return f"{len(snapshots)} hosts have {available.memory_mib:.0f} MiB for {wanted.memory_mib:.0f}"
    lacking_pct = lack_pct(snapshots, policy)
    if lacking_pct <= 0.0:
        return ""
    return f"{len(snapshots)} hosts lack {lacking_pct:.0f} % CPU to relieve the overloaded ones"


def lack_pct(snapshots: Mapping[str, Snapshot], policy: RepairPolicy) -> float:
    """The CPU that must leave these hosts at least, however they exchange VMs."""
    return -sum(_spare_pct(snapshot, policy) for snapshot in snapshots.values())


def searchable(snapshots: Mapping[str, Snapshot]) -> bool:
    """Whether the problem is small enough for a search to beat the first try, even without rules."""
    pairs = len(snapshots) * sum(len(snapshot.vms) for snapshot in snapshots.values())
    return pairs <= PAIRS_MAX


def ruled(snapshot: Snapshot) -> bool:
    """Whether its VMs have rules. Rules may overbook a host, so sums of loads then prove nothing."""
    return any(view.instance.spec.constraints for view in snapshot.vms)


def _spare_pct(snapshot: Snapshot, policy: RepairPolicy = POLICY) -> float:
    """The most CPU that the host can take in any exchange of VMs; if negative, what must leave it.

    A host either ends with no more load, or receives VMs and keeps its headroom. Infinite with rules or in
    standby.
    """
    if ruled(snapshot) or not snapshot.node.online:
        return inf
    available_pct = usable_capacity(snapshot, policy).cpu_pct
    least_pct = available_pct * (1.0 - policy.headroom)
    # Cap each demand at what a host can give, and allow 0.1 for the precision of measurement.
    load_pct = sum(
        max(min(instance.demand.cpu_pct, least_pct) - 0.1, 0.0)
        for instance in snapshot.instances
        if instance.state in HOLDING
    )
    return available_pct - load_pct if load_pct > available_pct else max(least_pct - load_pct, 0.0)


def overloaded(snapshot: Snapshot) -> bool:
    """Whether the host's VMs want more CPU than it has."""
    return holding(snapshot.instances).cpu_pct > snapshot.node.capacity.cpu_pct


def holding(instances: Iterable[Instance]) -> Resources:
    """The total demand of the running and paused instances."""
    demands = (i.demand for i in instances if i.state in HOLDING)
    return sum(demands, Resources())


def report_unresolved(world: World, snapshots: Mapping[str, Snapshot], why: str) -> None:
    """Emit `violation.unresolved` for each host in violation."""
    for name, snapshot in snapshots.items():
        if snapshot.violation and (not deferred(snapshot) or breaks_rule(snapshot)):
            world.emit(EventKind.VIOLATION_UNRESOLVED, name, why)


def disk_causes(rules: Iterable[Constraint]) -> list[str]:
    """The labels of the implicit rules that come from disks or host conditions."""
    labels = (rule.label for rule in rules)
    causes = dict.fromkeys(
        each for each in labels if NO_DRIVE in each or NO_NEW_VMS in each or each == ANCHORED
    )
    return [*causes][:CAUSES_MAX]


def plan_of(answer: Solved | None) -> Plan:
    """The solver's plan; empty if it has none."""
    return answer.solution.plan if answer and answer.solution else Plan()


def solver_failed(answer: Solved | None) -> bool:
    """A solver that failed or did not answer has not shown that there is no plan."""
    return answer is None or answer.solution is None


def why_not(answer: Solved | None) -> str:
    """Why there is no plan, in words; empty when there is one."""
    if answer is None or answer.solution is None:
        return f"the solver: {answer.error if answer else 'no answer'}"
    solution = answer.solution
    if solution.solved:
        return ""
    if solution.reasons:
        return "; ".join(
            (*solution.reasons, *disk_causes(solution.core.constraints if solution.core else ()))
        )
    return f"the solver says {solution.status}"
