"""Checks a plan against every rule and capacity at every instant, independently of the solver.

`timeline` says which resources an action holds. At each instant the checker applies ends before starts, then
checks the hosts and rules that these affect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from lucos.model import Boot, Migrate, Plan, Resume
from lucos.placement.constraints.base import Kind
from lucos.placement.constraints.overbook import too_wide
from lucos.placement.problem import Problem
from lucos.placement.verification.common import (
    Capacities,
    HardRule,
    judge_result,
    off,
    rules_of,
    takers,
)
from lucos.placement.verification.dependency_orders import check_orders
from lucos.placement.verification.replay import Replay
from lucos.placement.verification.timeline import Fault, Step, malformed, replay_steps
from lucos.placement.verification.traffic import Traffic

__all__ = ["Fault", "check", "check_orders"]

Happened = list[tuple[Step, bool]]
"""Steps that start (True) or end at one instant, in the order in which they do."""


def check(problem: Problem, plan: Plan) -> list[Fault]:
    """What is wrong with a plan carried out at its times, sorted by time; empty when it holds.

    Each rule, and each resource of a host, is reported at the first instant at which it is broken; what does
    not hold in the result, at the end of the plan. Raises `UnknownObject` for an unknown kind of rule.
    """
    if faults := malformed(problem, plan):
        return sorted(faults, key=attrgetter("at_s"))
    steps, faults = replay_steps(problem, plan)
    replay, traffic = Replay.started(problem, plan), Traffic(problem)
    ongoing = [(step, True) for step in steps if step.ongoing]
    traffic.take(ongoing)
    touched = {node: None for step, _ in ongoing for node in replay.begin(step)}
    origin = replay.snapshot()
    replay.start = origin
    capacities = Capacities(problem, origin)
    nodes = _Nodes(capacities, origin)
    rules = rules_of(problem, origin)
    watch = _Watch(rules, steps, origin)
    at_s = 0.0
    for at_s, happened in _instants(steps):
        for step, begins in happened:
            touched |= dict.fromkeys(replay.begin(step) if begins else replay.finish(step))
        faults += nodes.judge(replay, touched, happened, at_s)
        for rule in watch.concerned(replay, touched, happened):
            breach = list(rule.judge(replay, at_s))
            faults += breach
            watch.broken |= {rule} if breach else set()
        faults += traffic.judge(happened, at_s)
        touched = {}
    faults += judge_result(problem, replay, rules, capacities, steps, at_s)
    faults += _by_plan(problem, plan, rules)
    return sorted(faults, key=attrgetter("at_s"))


def _instants(steps: list[Step]) -> Iterator[tuple[float, Happened]]:
    """The events at time 0 and at each later instant, with ends before starts.

    Zero-duration steps start and end among the starts, in step order.
    """
    events = [(step.start_s, True, i, False) for i, step in enumerate(steps) if not step.ongoing]
    events += [(s.end_s, s.end_s == s.start_s and not s.ongoing, i, True) for i, s in enumerate(steps)]
    events.sort()
    if not events or events[0][0] > 0:
        yield 0.0, []
    for at_s, together in groupby(events, key=lambda event: event[0]):
        yield at_s, [(steps[i], not ends) for _, _, i, ends in together]


class _Nodes:
    """Checks that offline hosts are empty, and that no host exceeds its capacity."""

    def __init__(self, capacities: Capacities, origin: Replay) -> None:
        self._capacities = capacities
        self._origin = origin
        self._limits: dict[tuple[str, str], int] = {}
        self._reported: set[tuple[str, str]] = set()

    def judge(
        self, replay: Replay, touched: Iterable[str], happened: Happened, at_s: float
    ) -> Iterator[Fault]:
        """The faults on the hosts that changed at this instant."""
        for step, begins in happened:
            action = step.planned.action
            if begins and isinstance(action, Resume) and action.source and action.source not in replay.usable:
                yield off(action.source, [step.vm], at_s, "is not online, it has the image of")
            if begins and replay.ratios and step.after and isinstance(action, Boot | Resume | Migrate):
                entered = action.destination if isinstance(action, Migrate) else action.node
                for resource, amount in step.after.amounts.items():
                    shared = replay.ratios.get((entered, resource), 1.0) > 1
                    if shared and (text := too_wide(replay, step.vm, entered, resource, amount)):
                        yield Fault(at_s, text, nodes=(entered,), vms=(step.vm,))
        for node in touched:
            if node not in replay.usable:
                guests, images = replay.guests(node), list(replay.images.get(node, ()))
                if guests and self._first(node, "off"):
                    yield off(node, guests, at_s)
                if images and node in replay.shut and self._first(node, "image"):
                    yield off(node, images, at_s, "is shut down with the image of")
            for resource, used in replay.used[node].items():
                if replay.units.above(used, self._limit(node, resource), resource) and self._first(
                    node, "of " + resource
                ):
                    who = takers(replay, node, resource)
                    yield self._capacities.fault(node, resource, "would hold", used, who, at_s)

    def _limit(self, node: str, resource: str) -> int:
        limit = self._limits.get((node, resource))
        if limit is None:
            first = self._origin.units.whole(self._origin.used[node].get(resource, 0.0), resource)
            limit = self._limits[node, resource] = max(self._capacities.units(node, resource), first)
        return limit

    def _first(self, node: str, what: str) -> bool:
        known = (node, what) in self._reported
        self._reported.add((node, what))
        return not known


class _Watch:
    """Finds the unbroken continuous rules to check again when a VM or host changes."""

    def __init__(self, rules: list[HardRule], steps: list[Step], origin: Replay) -> None:
        moved = {step.vm for step in steps if step.vm}
        self.broken: set[HardRule] = set()
        self._by_vm: defaultdict[str, list[HardRule]] = defaultdict(list)
        self._by_node: defaultdict[str, list[HardRule]] = defaultdict(list)
        self._by_guest: defaultdict[str, list[HardRule]] = defaultdict(list)
        for rule in rules:
            if not rule.sound:
                continue
            named = list(rule.constraint.members)
            if rule.kind.neighbours:
                for vm in named:
                    self._by_guest[vm].append(rule)
            for node in () if named else rule.nodes:
                self._by_node[node].append(rule)
                # Rules on a host's initial VMs (quarantine) must be checked when these VMs move.
                named += origin.guests(node)
            for vm in moved.intersection(named):
                self._by_vm[vm].append(rule)

    def concerned(self, replay: Replay, touched: Iterable[str], happened: Happened) -> list[HardRule]:
        """The rules to judge now, each once."""
        found: dict[HardRule, None] = {}
        for step, _ in happened:
            found |= dict.fromkeys(self._by_vm.get(step.vm, ()))
        for node in touched:
            found |= dict.fromkeys(self._by_node.get(node, ()))
            if self._by_guest:
                for vm in replay.present[node]:
                    found |= dict.fromkeys(self._by_guest.get(vm, ()))
        return [rule for rule in found if rule not in self.broken]


def _by_plan(problem: Problem, plan: Plan, rules: list[HardRule]) -> Iterator[Fault]:
    """Check timing rules. A fault's time is the start of the first action on its VMs.

    If ongoing actions already break a rule, it is checked only against the plan's own actions.
    """
    ongoing, whole = Plan(problem.ongoing), Plan((*problem.ongoing, *plan.actions))
    for rule in rules:
        # A group that is split initially may be reunited one VM at a time.
        apart = rule.constraint.relocate and not rule.sound
        if apart or type(rule.kind).broken_by_plan is Kind.broken_by_plan:
            continue
        lost = rule.kind.broken_by_plan(rule.constraint, ongoing, problem.cluster)
        judged = plan if lost is not None else whole
        breach = rule.kind.broken_by_plan(rule.constraint, judged, problem.cluster)
        if breach is not None:
            starts_s = [step.start_s for step in judged.actions if step.action.vm in breach.vms]
            at_s = max(0.0, min(starts_s, default=0.0))
            yield Fault(at_s, breach.text, rule.constraint, breach.nodes, breach.vms)
