"""Turns snapshots of hosts in violation into a placement problem, and explains why it has no plan."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf

import msgspec

from lucos.actors import World
from lucos.actors.ports import Solved
from lucos.model import Configuration, Constraint, Instance, Node, Resources, VmState
from lucos.model.lifecycle import HOLDING
from lucos.placement.live import problem_of
from lucos.placement.problem import Problem
from lucos.resources.demand import RELIEF
from lucos.resources.messages import Snapshot


class RepairPolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How much CPU stays free after a repair, as shares of a host's capacity.

    `relief`: an overloaded host is relieved down to this share. With 1 the next change may overload it again.
    `headroom`: what hosts keep free that receive VMs.
    `packing`: what hosts keep free onto which others are emptied.
    """

    relief: float = RELIEF
    headroom: float = 0.1
    packing: float = 0.2

    @property
    def barely(self) -> RepairPolicy:
        """This policy without a relief margin: relieved hosts may end completely full."""
        return msgspec.structs.replace(self, relief=1.0)


POLICY = RepairPolicy()
# Above this many host-VM pairs, a search finds no plan that the first try missed.
PAIRS_MAX = 10_000
# How long to wait for the solver's answer after its deadline.
ANSWER_MARGIN_S = 0.5
# The solver's deadline for a drain or a start. Its budget of work is small, but its process may have to start
# first, behind the guests of a saturated host. A process that is late is killed, so short tries never add up.
STARVED_SOLVE_S = 120.0


def repair_problem(
    snapshots: Mapping[str, Snapshot],
    rules: tuple[Constraint, ...] = (),
    policy: RepairPolicy = POLICY,
    emptied: str = "",
    *,
    partly: bool = False,
) -> Problem:
    """The problem of ending these nodes' violations. Overloaded nodes are relieved below capacity.

    A VM that wants more CPU than any node can give it gets a node to itself. All VMs leave `emptied` and
    draining nodes; with `partly`, as many as can.
    """
    headroom = policy.packing if emptied else policy.headroom
    nodes: dict[str, Node] = {}
    instances: dict[str, Instance] = {}
    known = dict.fromkeys(rules)
    resumed: list[str] = []
    for name in sorted(snapshots):
        snapshot = snapshots[name]
        room = room_of(snapshot, policy)
        draining = snapshot.node.draining or name == emptied
        nodes[name] = msgspec.structs.replace(snapshot.node, capacity=room, draining=draining)
        for view in snapshot.vms:
            instances[view.instance.spec.id] = view.instance
            known.update(dict.fromkeys(view.instance.spec.constraints))
            if view.parked and view.instance.state is VmState.SLEEPING:
                resumed.append(view.instance.spec.id)
    most_pct = max((node.capacity.cpu_pct for node in nodes.values()), default=0.0) * (1 - headroom)
    for vm, instance in instances.items():
        if instance.demand.cpu_pct > most_pct:
            demand = Resources(most_pct, instance.demand.memory_mib)
            instances[vm] = msgspec.structs.replace(instance, demand=demand)
    configuration = Configuration(nodes, instances)
    return problem_of(configuration, known, headroom=headroom, resumed=resumed, partly=partly)


def evacuees(snapshots: Mapping[str, Snapshot]) -> bool:
    """Whether a draining node still has VMs that hold its resources."""
    return any(s.node.draining and any(i.state in HOLDING for i in s.instances) for s in snapshots.values())


def parked(snapshots: Mapping[str, Snapshot]) -> list[str]:
    """The VMs that a plan has left suspended on nodes that can resume them."""
    views = (view for _, s in sorted(snapshots.items()) if not s.node.draining for view in s.vms)
    return [v.instance.spec.id for v in views if v.parked and v.instance.state is VmState.SLEEPING]


def may_overload(snapshots: Mapping[str, Snapshot]) -> bool:
    """Whether something is to be done that must not wait for CPU. `drain_problem` poses it."""
    return evacuees(snapshots) or bool(parked(snapshots))


def solve_deadline_s(snapshots: Mapping[str, Snapshot], usual_s: float) -> float:
    """How long to wait for the solver's plan for these nodes."""
    return max(usual_s, STARVED_SOLVE_S) if evacuees(snapshots) else usual_s


def drain_problem(
    snapshots: Mapping[str, Snapshot], rules: tuple[Constraint, ...] = (), *, partly: bool = False
) -> Problem:
    """The problem of emptying draining nodes, with `partly` as far as can be, however short CPU is.

    It is for when `repair_problem` has no plan. It keeps memory and rules, and relieves no overloaded node.
    Its plan needs `overbook`. Once draining nodes are empty, it resumes the VMs that plans left suspended.
    """
    ordered = sorted(snapshots.items())
    nodes = {n: msgspec.structs.replace(s.node, capacity=s.node.capacity - s.reserved) for n, s in ordered}
    instances = {instance.spec.id: instance for _, s in ordered for instance in s.instances}
    known = (*rules, *(rule for instance in instances.values() for rule in instance.spec.constraints))
    resumed = () if evacuees(snapshots) else parked(snapshots)
    return problem_of(Configuration(nodes, instances), known, resumed=resumed, partly=partly, overload=True)


def room_of(snapshot: Snapshot, policy: RepairPolicy) -> Resources:
    """What the node's VMs may use after a repair."""
    room = snapshot.node.capacity - snapshot.reserved
    return Resources(room.cpu_pct * policy.relief, room.memory_mib) if snapshot.violation else room


def short_of(snapshots: Mapping[str, Snapshot], policy: RepairPolicy = POLICY) -> str:
    """Describe what these nodes lack in total, which makes solving pointless; "" if nothing."""
    if any(map(ruled, snapshots.values())):
        return ""
    wanted = sum((holding(s.instances) + s.reserved for s in snapshots.values()), Resources())
    room = sum((s.node.capacity for s in snapshots.values() if s.node.online), Resources())
    if wanted.cpu_pct > room.cpu_pct:
        return f"{len(snapshots)} nodes have {room.cpu_pct:.0f} % CPU for {wanted.cpu_pct:.0f}"
    if wanted.memory_mib > room.memory_mib:
        return f"{len(snapshots)} nodes have {room.memory_mib:.0f} MiB for {wanted.memory_mib:.0f}"
    lacking_pct = lack_pct(snapshots, policy)
    if lacking_pct <= 0.0:
        return ""
    return f"{len(snapshots)} nodes lack {lacking_pct:.0f} % CPU to relieve the overloaded ones"


def lack_pct(snapshots: Mapping[str, Snapshot], policy: RepairPolicy) -> float:
    """The CPU that must leave these nodes at least, however they exchange VMs."""
    return -sum(_spare_pct(snapshot, policy) for snapshot in snapshots.values())


def searchable(snapshots: Mapping[str, Snapshot]) -> bool:
    """Whether the problem is small enough for a search to beat the first try, even without rules."""
    pairs = len(snapshots) * sum(len(snapshot.vms) for snapshot in snapshots.values())
    return pairs <= PAIRS_MAX


def ruled(snapshot: Snapshot) -> bool:
    """Whether its VMs have rules. Rules may overbook a node, so sums of loads then prove nothing."""
    return any(view.instance.spec.constraints for view in snapshot.vms)


def _spare_pct(snapshot: Snapshot, policy: RepairPolicy = POLICY) -> float:
    """The most CPU that the node can take in any exchange of VMs; if negative, what must leave it.

    A node either ends with no more load, or receives VMs and keeps its headroom. Infinite with rules or in
    standby.
    """
    if ruled(snapshot) or not snapshot.node.online:
        return inf
    room_pct = room_of(snapshot, policy).cpu_pct
    least_pct = room_pct * (1.0 - policy.headroom)
    # Cap each demand at what a node can give, and allow 0.1 for the precision of measurement.
    load_pct = sum(
        max(min(instance.demand.cpu_pct, least_pct) - 0.1, 0.0)
        for instance in snapshot.instances
        if instance.state in (VmState.RUNNING, VmState.PAUSED)
    )
    return room_pct - load_pct if load_pct > room_pct else max(least_pct - load_pct, 0.0)


def overloaded(snapshot: Snapshot) -> bool:
    """Whether the node's VMs want more CPU than it has."""
    return holding(snapshot.instances).cpu_pct > snapshot.node.capacity.cpu_pct


def holding(instances: Iterable[Instance]) -> Resources:
    """The total demand of the running and paused instances."""
    demands = (i.demand for i in instances if i.state in (VmState.RUNNING, VmState.PAUSED))
    return sum(demands, Resources())


def tell_unresolved(world: World, snapshots: Mapping[str, Snapshot], why: str) -> None:
    """Emit `violation.unresolved` for each node in violation."""
    for name, snapshot in snapshots.items():
        if snapshot.violation:
            world.emit("violation.unresolved", name, why)


NO_ANSWER = "the solver: "
"""Begins the reasons that do not show that there is no plan."""


def why_not(answer: Solved | None) -> str:
    """Why there is no plan, in words; empty when there is one."""
    if answer is None or answer.solution is None:
        return f"{NO_ANSWER}{answer.error if answer else 'no answer'}"
    solution = answer.solution
    if solution.solved:
        return ""
    if solution.reasons:
        return "; ".join(solution.reasons)
    return f"the solver says {solution.status}"
