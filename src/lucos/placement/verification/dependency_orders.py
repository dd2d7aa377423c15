"""Checks a plan in every order of starts and ends that its dependencies allow.

An action may start at any time after its dependencies have ended, and may take any time. The reachable
instants are exactly the sets of events (starts and ends) that are closed under precedence. So a host's peak
load is a maximum-weight closure, found by a flow. For rules that take two VMs to break, all pairs of
simultaneous locations are checked.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, combinations, pairwise

import msgspec

from lucos.model import Constraint, Migrate, Plan, Resume
from lucos.model.signature import Role
from lucos.placement.cluster import Cluster
from lucos.placement.constraints.base import Breach
from lucos.placement.moment import Moment
from lucos.placement.numeric.units import Units
from lucos.placement.problem import Limits, Problem
from lucos.placement.verification.common import (
    Capacities,
    HardRule,
    judge_result,
    off,
    rules_of,
)
from lucos.placement.verification.replay import Replay
from lucos.placement.verification.timeline import Fault, Step, VmStatus, malformed, replay_steps
from lucos.placement.verification.traffic import limits_on


class Stage(msgspec.Struct, frozen=True):
    """A stage in the life of a VM or host: between two of its steps, or while one is under way.

    `last` is the step that started or ended last, `next` the one that will start or end next; -1: none.
    `nodes` are those that a VM holds, `image` is the host of its image.
    """

    last: int = -1
    next: int = -1
    nodes: frozenset[str] = frozenset()
    image: str = ""

    @property
    def under_way(self) -> bool:
        return self.last == self.next >= 0


def check_orders(problem: Problem, plan: Plan) -> list[Fault]:
    """What may go wrong when a plan is carried out by its dependencies; empty when nothing can.

    Times are not looked at, nor what depends on them (deadlines, the network; synchronised starts are taken
    for granted). A fault's time is the planned start of an action concerned.
    Raises `UnknownObject` for an unknown kind of rule.
    """
    if faults := malformed(problem, plan, by_time=False):
        return faults
    steps, faults = replay_steps(problem, plan, by_time=False)
    if faults:
        return faults
    replay = Replay.started(problem, plan)
    orders = _Orders(steps, replay.units)
    faults += orders.overlaps()
    if faults:
        return faults
    for step in steps:
        if step.ongoing:
            replay.begin(step)
    origin = replay.snapshot()
    replay.start = origin
    rules, capacities = rules_of(problem, origin), Capacities(problem, origin)
    faults += _capacity_faults(orders, origin, capacities)
    faults += _node_faults(orders, origin)
    faults += _limit_faults(orders, problem.limits)
    for rule in rules:
        if rule.sound and not rule.constraint.relocate:
            faults += _instant_faults(rule, orders, origin)
        if not rule.kind.timed and not rule.constraint.relocate:
            faults += _plan_faults(rule, orders, plan, problem.cluster)
    for step in steps:
        if not step.ongoing:
            replay.begin(step)
        replay.finish(step)
    return faults + judge_result(problem, replay, rules, capacities, steps, plan.makespan_s)


Event = tuple[int, bool]
"""A step and whether it ends (else it starts)."""


class _Orders:
    """The precedence relation. Bit i of `_before[j]` is set if step i ends before step j starts."""

    def __init__(self, steps: list[Step], units: Units) -> None:
        self.steps, self._units = steps, units
        # The steps of each VM, keyed (VM, ""), and of each host, keyed ("", host).
        self.chains: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
        # The last place is for -1, no step: nothing precedes it.
        self._before = [0] * (len(steps) + 1)
        index: dict[int, int] = {}
        for i, step in enumerate(steps):
            for number in step.planned.depends_on if not step.ongoing else ():
                self._before[i] |= self._before[index[number]] | 1 << index[number]
            index[step.planned.number] = i
            self.chains[step.vm, step.node].append(i)
        self.stages = {name: list(self._stages(indexes)) for name, indexes in self.chains.items()}
        self.movers = {vm: stages for (vm, _), stages in self.stages.items() if vm}
        self.visitors: defaultdict[str, dict[str, None]] = defaultdict(dict)
        for vm, stages in self.movers.items():
            for node in dict.fromkeys(chain.from_iterable((*s.nodes, s.image) for s in stages)):
                self.visitors[node][vm] = None
        # (host, resource): how many units each event adds there, or takes.
        self.changes: defaultdict[tuple[str, str], Counter[Event]] = defaultdict(Counter)
        for i, step in enumerate(steps):
            if not step.ongoing:
                self._add_change((i, False), step.before, step.during)
            self._add_change((i, True), step.during, step.after)

    def _add_change(self, event: Event, old: VmStatus | None, new: VmStatus | None) -> None:
        for status, sign in ((old, -1), (new, 1)) if old is not new else ():
            for node, amounts in status.held if status is not None else ():
                for resource, amount in amounts.items():
                    self.changes[node, resource][event] += sign * self._units.whole(amount, resource)

    def _stages(self, indexes: list[int]) -> Iterator[Stage]:
        last = -1
        for i in indexes:
            step = self.steps[i]
            if not step.ongoing:
                yield _stage(last, i, step.before)
            yield _stage(i, i, step.during)
            last = i
        yield _stage(last, -1, self.steps[last].after)

    def precedes(self, i: int, j: int) -> bool:
        """Whether step i has ended whenever step j has started."""
        return i >= 0 and bool(self._before[j] >> i & 1)

    def together(self, p: Stage, q: Stage) -> bool:
        """Whether two VMs or hosts can be in these stages at one instant."""
        return not (self.precedes(p.next, q.last) or self.precedes(q.next, p.last))

    def overlaps(self) -> Iterator[Fault]:
        """Steps on one VM or host that do not wait for each other."""
        for (vm, node), indexes in self.chains.items():
            for i, j in pairwise(indexes):
                if not self.precedes(i, j):
                    a, b = (self.steps[k].planned.number for k in (i, j))
                    text = f"actions {a} and {b} on {vm or node} do not wait for each other"
                    nodes, vms = (node,) if node else (), (vm,) if vm else ()
                    yield Fault(self.steps[j].start_s, text, nodes=nodes, vms=vms)

    def start_s(self, indexes: Iterable[int]) -> float:
        """The planned start of the first of some steps."""
        return min((self.steps[i].start_s for i in indexes if i >= 0), default=0.0)


def _stage(last: int, following: int, status: VmStatus | None) -> Stage:
    if status is None:
        return Stage(last, following)
    return Stage(last, following, frozenset(node for node, _ in status.held), status.image)


# Maximum-weight closure: chooses among gains, each of which requires some losses.
def heaviest_closure(
    gains: Mapping[int, int], losses: Mapping[int, int], needs: Mapping[int, Sequence[int]]
) -> tuple[int, list[int]]:
    """The largest sum of some gains less all the losses they need, and these gains.

    A maximal flow from gains to the losses they need; what it leaves reachable is the closure (Picard 1976).
    Breadth-first augmentation, after a greedy start that suffices for chains.
    """
    left = {**gains, **losses}
    flow: dict[int, dict[int, int]] = {loss: {} for loss in losses}  # loss -> gain -> amount

    def push(gain: int, loss: int, amount: int) -> None:
        flow[loss][gain] = flow[loss].get(gain, 0) + amount

    for gain in gains:
        for loss in needs[gain]:
            if amount := min(left[gain], left[loss]):
                push(gain, loss, amount)
                left[gain] -= amount
                left[loss] -= amount
    while True:
        came_from = {gain: gain for gain in gains if left[gain] > 0}
        queue = list(came_from)
        for here in queue:
            if here in losses and left[here] > 0:
                break
            around = needs[here] if here in gains else [g for g, amount in flow[here].items() if amount > 0]
            for there in around:
                if there not in came_from:
                    came_from[there] = here
                    queue.append(there)
        else:
            chosen = [gain for gain in gains if gain in came_from]
            lost = sum(losses[loss] for loss in losses if loss in came_from)
            return sum(gains[gain] for gain in chosen) - lost, chosen
        path = [here]
        while came_from[path[-1]] != path[-1]:
            path.append(came_from[path[-1]])
        back = [(gain, loss) for loss, gain in pairwise(reversed(path)) if loss in losses]
        amount = min(left[path[0]], left[path[-1]], *(flow[loss][gain] for gain, loss in back))
        left[path[0]] -= amount
        left[path[-1]] -= amount
        for one, other in pairwise(reversed(path)):
            if one in gains:
                push(one, other, amount)
            else:
                push(other, one, -amount)


def _peak(orders: _Orders, changes: Mapping[Event, int], available: int) -> tuple[int, list[int]]:
    """The worst-case growth of a sum, and the steps that cause it; (0, []) if the gains fit `available`."""
    events = list(changes)
    gains = {k: changes[event] for k, event in enumerate(events) if changes[event] > 0}
    if sum(gains.values()) <= available:
        return 0, []
    losses = {k: -changes[event] for k, event in enumerate(events) if changes[event] < 0}
    needs = {
        gain: [
            loss
            for loss in losses
            if orders.precedes(events[loss][0], events[gain][0])
            or (events[loss][0] == events[gain][0] and events[gain][1])
        ]
        for gain in gains
    }
    most, chosen = heaviest_closure(gains, losses, needs)
    return most, sorted({events[gain][0] for gain in chosen})


def _capacity_faults(orders: _Orders, origin: Replay, capacities: Capacities) -> Iterator[Fault]:
    """Hosts that may come to hold more than they offer (or than they held at first)."""
    for (node, resource), changes in orders.changes.items():
        base = origin.units.whole(origin.used[node].get(resource, 0.0), resource)
        available = max(capacities.units(node, resource) - base, 0)
        more, at_fault = _peak(orders, changes, available)
        if more > available:
            vms = [orders.steps[i].vm for i in at_fault]
            held = origin.units.shown(base + more, resource)
            yield capacities.fault(node, resource, "may hold", held, vms, orders.start_s(at_fault))


def _node_faults(orders: _Orders, origin: Replay) -> Iterator[Fault]:
    """VMs that may be on a host while it is off, or have their image there when it is shut down."""
    for node in {node: None for _, node in orders.chains} | dict.fromkeys(orders.visitors):
        stages = orders.stages.get(("", node), [Stage()])
        shut = [q for q in stages if q.last >= 0 and not orders.steps[q.last].boots]
        booting = [q for q in stages if q.under_way and q not in shut]
        before = [q for q in stages if q.last < 0 and node not in origin.usable]
        if not node or not (shut or booting or before):
            continue
        users = (*origin.present[node], *origin.images.get(node, ()), *orders.visitors[node])
        for vm in dict.fromkeys(users):
            for p in orders.movers.get(vm) or [_stage(-1, -1, VmStatus.of(origin.cluster.vms[vm]))]:
                resumes = p.under_way and isinstance(orders.steps[p.last].planned.action, Resume)
                if node in p.nodes or (resumes and p.image == node):
                    why, bad = "may be off while it is needed by", [*before, *booting, *shut]
                else:
                    why, bad = "may be shut down with the image of", shut if p.image == node else []
                if any(orders.together(p, q) for q in bad):
                    yield off(node, [vm], orders.start_s([p.last]), why)
                    break


def _limit_faults(orders: _Orders, limits: Limits) -> Iterator[Fault]:
    """Faults for concurrency limits that migrations may exceed: in total, per source, per destination."""
    groups: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
    for i, step in enumerate(orders.steps):
        if isinstance(action := step.planned.action, Migrate):
            for where, _, limit in limits_on(action, limits):
                groups[where, limit].append(i)
    for (where, most_allowed), migrations in groups.items():
        # Ongoing migrations may already exceed the limit.
        limit = max(most_allowed, sum(orders.steps[i].ongoing for i in migrations))
        if _in_turns(orders, migrations, limit):
            continue
        changes = {(i, ends): -1 if ends else 1 for i in migrations for ends in (False, True)}
        most, at_fault = _peak(orders, changes, limit)
        if most > limit:
            vms = tuple(orders.steps[i].vm for i in at_fault)
            text = f"{most} migrations{where} may run at once, the limit is {limit}"
            yield Fault(orders.start_s(at_fault), text, vms=vms)


def _in_turns(orders: _Orders, steps: list[int], limit: int) -> bool:
    """A quick sufficient test: whether the steps form at most `limit` sequential chains."""
    rows: list[int] = []
    for i in steps:
        row = next((k for k, last in enumerate(rows) if orders.precedes(last, i)), None)
        if row is not None:
            rows.pop(row)
        elif len(rows) == limit:
            return False
        rows.append(i)
    return True


def _instant_faults(rule: HardRule, orders: _Orders, origin: Replay) -> Iterator[Fault]:
    """At most one fault: how a rule may be broken at some instant."""
    if rule.kind.total:
        yield from _sum_faults(rule, orders, origin)
        return
    for breach, step in _breaches(rule, orders, origin):
        text = f"it may be that {breach.text}"
        yield Fault(orders.start_s([step]), text, rule.constraint, breach.nodes, breach.vms)
        return


def _plan_faults(rule: HardRule, orders: _Orders, plan: Plan, cluster: Cluster) -> Iterator[Fault]:
    """Check a rule on the plan's actions, ignoring their planned times. Yields at most one fault."""
    constraint, text = rule.constraint, ""
    plans: Iterable[Plan] = [plan]
    if rule.kind.ordered:
        plans, text = _pairs_of_steps(constraint, orders), "dependencies do not put its actions in order"
    for one in plans:
        breach = rule.kind.broken_by_plan(constraint, one, cluster)
        if breach is not None:
            at_s = min((step.start_s for step in plan.actions if step.action.vm in breach.vms), default=0.0)
            yield Fault(at_s, text or breach.text, constraint, breach.nodes, breach.vms)
            return


def _pairs_of_steps(constraint: Constraint, orders: _Orders) -> Iterator[Plan]:
    """Two-action plans for a rule's VMs, timed to reflect their order. Unordered actions overlap."""
    indexes = [i for vm in constraint.vms for i in orders.chains.get((vm, ""), ())]
    for i, j in combinations(indexes, 2):
        first, second = orders.precedes(i, j), orders.precedes(j, i)
        times = ((i, float(second)), (j, float(first)))
        yield Plan(
            tuple(
                msgspec.structs.replace(orders.steps[k].planned, start_s=start_s, end_s=start_s + 1)
                for k, start_s in times
            )
        )


def _sum_faults(rule: HardRule, orders: _Orders, origin: Replay) -> Iterator[Fault]:
    """Whether a sum over hosts may exceed its limit."""
    constraint, nodes = rule.constraint, dict.fromkeys(rule.nodes)
    changes: defaultdict[Event, int] = defaultdict(int)
    units, resource = origin.units, constraint.resource
    if rule.kind.states is Role.NODES:
        base, most = len(nodes.keys() & origin.online), int(constraint.amount)
        for i, step in enumerate(orders.steps):
            if step.node in nodes and not (step.ongoing and step.boots):
                changes[i, not step.boots] = 1 if step.boots else -1
    else:
        base = sum(units.whole(origin.used[node].get(resource, 0.0), resource) for node in nodes)
        most = units.most(constraint.amount, resource)
        for node in nodes:
            for event, amount in orders.changes.get((node, resource), {}).items():
                changes[event] += amount
    available = max(most - base, 0)
    more, at_fault = _peak(orders, changes, available)
    if more > available:
        total = units.shown(base + more, resource) if resource else base + more
        text = f"it may come to {total:.10g}"
        vms = tuple(orders.steps[i].vm for i in at_fault)
        yield Fault(orders.start_s(at_fault), text, constraint, constraint.nodes, vms)


def _breaches(rule: HardRule, orders: _Orders, origin: Replay) -> Iterator[tuple[Breach, int]]:
    """The violations that one or two moving VMs may cause, each with its step.

    Occupying more hosts never fixes a rule. So a rule is safe if it holds with each VM on all its hosts at
    once.
    """
    movers, hosts = _scope(rule, orders, origin)

    def broken(more: Mapping[str, Iterable[str]]) -> Breach | None:
        held = hosts | {vm: frozenset(nodes) for vm, nodes in more.items()}
        moment = Moment(held, origin.cluster, start=origin, ratios=origin.ratios, units=origin.units)
        return rule.kind.broken(rule.constraint, moment)

    def reach(vm: str, p: Stage | None = None) -> set[str]:
        return {n for q in orders.movers[vm] if p is None or orders.together(p, q) for n in q.nodes}

    if not movers or broken({vm: reach(vm) for vm in movers}) is None:
        return
    for vm in movers:
        others = [other for other in movers if other != vm]
        for p in orders.movers[vm]:
            if not p.under_way or broken({vm: p.nodes} | {w: reach(w, p) for w in others}) is None:
                continue
            alone = broken({vm: p.nodes})
            if alone is not None:
                yield alone, p.last
            for other in others:
                for q in orders.movers[other]:
                    both = broken({vm: p.nodes, other: q.nodes}) if orders.together(p, q) else None
                    if both is not None:
                        yield both, p.last


def _scope(rule: HardRule, orders: _Orders, origin: Replay) -> tuple[list[str], dict[str, frozenset[str]]]:
    """The moving VMs that may break a rule, and the hosts of the stationary VMs that matter to it."""
    named = dict.fromkeys(rule.constraint.members)
    movers = {vm: None for vm in named if vm in orders.movers}
    hosts = {vm: origin.of(vm) for vm in named if vm not in orders.movers}
    places: set[str] = set()
    if not named:
        places.update(rule.nodes)
    elif rule.kind.neighbours:
        places.update(*hosts.values(), *(p.nodes for vm in movers for p in orders.movers[vm]))
    for node in sorted(places):
        movers |= orders.visitors[node]
        hosts |= {vm: origin.of(vm) for vm in origin.guests(node) if vm not in orders.movers}
    return list(movers), hosts
