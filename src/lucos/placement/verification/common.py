"""Checks shared by `checker` (plans by time) and `dependency_orders`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from lucos.common.errors import UnknownObject
from lucos.common.plain import listed
from lucos.model import Constraint
from lucos.model.signature import Modes, Role
from lucos.placement.cluster import amount_text
from lucos.placement.constraints import KINDS, meaning_of
from lucos.placement.constraints.base import Kind
from lucos.placement.constraints.overbook import overbooking
from lucos.placement.problem import Problem
from lucos.placement.verification.replay import Replay
from lucos.placement.verification.timeline import Fault, Step


class HardRule:
    """A hard rule with its kind. `sound`: it binds every instant of a plan, not only its result."""

    def __init__(self, constraint: Constraint, origin: Replay) -> None:
        kind = KINDS.get(constraint.kind)
        if kind is None:
            raise UnknownObject(
                f"{constraint}: there is no kind of rule {constraint.kind!r}",
                hint=f"the kinds are {', '.join(sorted(KINDS))}",
            )
        self.constraint = constraint
        self.kind: Kind = kind
        modes = kind.signature.modes
        always = constraint.continuous if modes is Modes.BOTH else modes is Modes.CONTINUOUS
        judged = not kind.overbooks and type(kind).broken is not Kind.broken
        self.sound = judged and always and kind.broken(constraint, origin) is None
        self.in_result = judged and not self.sound

    @property
    def nodes(self) -> Iterator[str]:
        yield from self.constraint.nodes
        for names in self.constraint.groups:
            yield from names

    def judge(self, replay: Replay, at_s: float, when: str = "") -> Iterator[Fault]:
        """Yield one fault if the rule is broken at this instant."""
        breach = self.kind.broken(self.constraint, replay)
        if breach is not None:
            yield Fault(at_s, breach.text + when, self.constraint, breach.nodes, breach.vms)


def rules_of(problem: Problem, origin: Replay) -> list[HardRule]:
    """The hard rules, in their order."""
    return [HardRule(constraint, origin) for constraint in problem.constraints if not constraint.weight]


class Capacities:
    """What each host offers in a replay, overbooking included: the strictest rule about it counts."""

    def __init__(self, problem: Problem, replay: Replay) -> None:
        self._replay = replay
        self._overbooked = overbooking(problem.constraints)
        self._units: dict[tuple[str, float, float | None], int] = {}

    def of(self, node: str, resource: str) -> float:
        """The most that VMs may take of a resource on a host."""
        return float(self._replay.offered(node, resource))

    def units(self, node: str, resource: str) -> int:
        """The host's capacity for a resource, in integer units."""
        ratio = self._replay.ratios.get((node, resource))
        # Cached by capacity, because many hosts are identical.
        key = resource, self._replay.cluster.nodes[node].capacity.get(resource, 0.0), ratio
        known = self._units.get(key)
        if known is None:
            known = self._units[key] = self._replay.units.most(self._replay.offered(node, resource), resource)
        return known

    def exceeded(self, node: str, resource: str, amount: float) -> bool:
        """Whether `amount` exceeds the host's capacity."""
        return self._replay.units.above(amount, self.units(node, resource), resource)

    def fault(
        self, node: str, resource: str, verb: str, amount: float, who: Sequence[str], at_s: float
    ) -> Fault:
        """A capacity fault, such as `N1 would hold 12 of 10 cpu: V1, V5`."""
        available = amount_text(self.of(node, resource), resource)
        text = f"{node} {verb} {amount:.10g} of {available}: {listed(who)}"
        return Fault(at_s, text, self._overbooked.get((node, resource)), (node,), tuple(who))

    def judge_result(self, replay: Replay, at_s: float) -> Iterator[Fault]:
        """Faults for hosts that end up over capacity, or offline with VMs."""
        for node, used in replay.used.items():
            for resource, amount in used.items():
                if self.exceeded(node, resource, amount):
                    yield self.fault(node, resource, "holds", amount, takers(replay, node, resource), at_s)
            if node not in replay.usable and replay.present[node]:
                yield off(node, replay.guests(node), at_s)


def takers(replay: Replay, node: str, resource: str) -> list[str]:
    """The VMs that hold some of a resource on a host."""
    return [vm for vm, amounts in replay.present[node].items() if amounts.get(resource)]


def off(node: str, vms: Sequence[str], at_s: float, why: str = "is not online") -> Fault:
    """The fault for VMs that need an offline host."""
    return Fault(at_s, f"{node} {why}: {listed(vms)}", nodes=(node,), vms=tuple(vms))


def judge_result(
    problem: Problem,
    replay: Replay,
    rules: Iterable[HardRule],
    capacities: Capacities,
    steps: list[Step],
    at_s: float,
) -> list[Fault]:
    """The faults in the plan's final state."""
    faults = list(capacities.judge_result(replay, at_s))
    for rule in rules:
        if rule.in_result:
            faults += rule.judge(replay, at_s, " in the result")
    return faults + list(_unasked(problem, steps, at_s))


def _unasked(problem: Problem, steps: Iterable[Step], at_s: float) -> Iterator[Fault]:
    """Faults for state changes and reduced allocations that no rule requested."""
    first = {step.vm: step.before for step in reversed([s for s in steps if s.vm and not s.ongoing])}
    last = {step.vm: step.after for step in steps if step.vm}
    wanted: set[str] = set()
    preserved: set[tuple[str, str]] = set()
    for rule in problem.constraints:
        if meaning_of(rule).states is Role.VMS:
            wanted.update(rule.vms)
        elif meaning_of(rule).allocates:
            preserved.update((vm, rule.resource) for vm in rule.vms)
    for vm, before in first.items():
        after = last[vm]
        assert before is not None
        assert after is not None
        if after.state is not before.state and vm not in wanted:
            text = f"{vm} ends {after.state}, it was {before.state}: no rule asks for that"
            yield Fault(at_s, text, vms=(vm,))
        for resource, amount in before.amounts.items():
            left = after.amounts.get(resource, 0.0)
            if left < amount and (vm, resource) not in preserved:
                text = f"{vm} ends with {left:.10g} of its {amount_text(amount, resource)}, unasked"
                yield Fault(at_s, text, vms=(vm,))
