"""Explains why a plan treats a VM as it does, and why a problem has no plan.

The checker's replay shows which violations would result if the VM stayed, which hosts the rules and
capacities allow, and what each action waits for.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from difflib import get_close_matches

import msgspec

from lucos.common.errors import UnknownObject
from lucos.common.plain import listed
from lucos.model import Constraint, Plan, PlannedAction
from lucos.model.lifecycle import HOLDING
from lucos.model.signature import Role
from lucos.placement.cluster import amount_text
from lucos.placement.constraints import KINDS
from lucos.placement.constraints.overbook import ratios_of
from lucos.placement.display.gantt import where
from lucos.placement.problem import Problem, Solution
from lucos.placement.verification.common import Capacities, takers
from lucos.placement.verification.replay import Replay
from lucos.placement.verification.timeline import Step, VmStatus, kind_of, read

LINES_MAX = 8


def explain(problem: Problem, plan: Plan, vm: str) -> str:
    """Several lines on what `plan` does to `vm` and why; raises `UnknownObject`."""
    if vm not in problem.cluster.vms:
        raise UnknownObject(f"there is no VM {vm!r}", hint=_close(vm, problem.cluster.vms))
    return "\n".join(_Explanation(problem, plan, vm).lines())


def conflict(problem: Problem, solution: Solution) -> list[str]:
    """Lines on why there is no plan: the rules and capacities that cannot hold together, or the reasons."""
    lines = list(solution.reasons)
    core = solution.core
    if core is not None and (core.constraints or core.capacities):
        lines.append("these cannot hold together; without any one of them, the others can:")
        lines += [f"  - {_rule(rule)}" for rule in core.constraints]
        ratios = ratios_of(problem) if core.capacities else {}
        for available in core.capacities:
            own = problem.cluster.nodes[available.node].capacity.get(available.resource, 0.0)
            ratio = ratios.get((available.node, available.resource), 1.0)
            sold = f", overbooked {ratio:.10g} times" if ratio > 1 else ""
            lines.append(f"  - {available.node} offers {amount_text(own * ratio, available.resource)}{sold}")
    return lines or ["no plan was found, and none was proved impossible; a larger --budget may find one"]


def _close(name: str, known: Iterable[str]) -> str:
    close = get_close_matches(name, known, n=3)
    return f"did you mean {', '.join(close)}?" if close else ""


def _rule(rule: Constraint) -> str:
    return f"{rule} [{rule.label}]" if rule.label else str(rule)


class _Explanation:
    """Explains one VM in one plan, by trying the VM on other hosts in the plan's final state (`replay`)."""

    def __init__(self, problem: Problem, plan: Plan, vm: str) -> None:
        self.problem = problem
        self.plan = plan
        self.vm = vm
        steps, self.faults = read(problem, plan)
        self.steps: list[Step] = steps
        self.replay = Replay.started(problem, plan)
        self.replay.start = self.replay.snapshot()
        for step in steps:
            self.replay.begin(step)
            self.replay.finish(step)
        self.own = [step for step in steps if step.vm == vm]
        self.first = VmStatus.of(problem.cluster.vms[vm])
        self.last = self.own[-1].after or self.first if self.own else self.first
        self.capacities = Capacities(problem, self.replay)
        rules = [
            rule
            for rule in problem.constraints
            if not rule.weight and KINDS[rule.kind].states is not Role.NODES
        ]
        self.naming = [rule for rule in rules if vm in rule.members]
        self.of_node: dict[str, list[Constraint]] = {}
        for rule in rules:
            for node in () if rule.members else rule.nodes:
                self.of_node.setdefault(node, []).append(rule)
        self._totals: dict[int, bool] = {}

    def lines(self) -> list[str]:
        lines = [self._now(), *self._actions()]
        if self.faults:
            lines += ["This plan does not hold; luc check says why."]
        lines += self._stay() + self._choice() + self._waits()
        bound = [f"  - {_rule(rule)}" for rule in self.naming]
        return lines + _titled("Rules that name it:", bound)

    def _now(self) -> str:
        amounts = ", ".join(amount_text(n, rc) for rc, n in sorted(self.first.amounts.items()))
        place = f" on {self.first.place}" if self.first.place else ""
        return f"{self.vm} is {self.first.state}{place}" + (f" with {amounts}" if amounts else "") + "."

    def _actions(self) -> list[str]:
        if not self.own:
            return ["The plan leaves it alone."]
        return [_describe(step.planned, first=i == 0) for i, step in enumerate(self.own)]

    def _stay(self) -> list[str]:
        """The violations that would result if the VM stayed on its host."""
        moved = self.first.state in HOLDING and self.last.held and self.last.place != self.first.place
        if not moved:
            asked = [rule for rule in self.naming if KINDS[rule.kind].states]
            changed = self.own and self.last.state is not self.first.state
            return (
                _titled("That state is asked for by", [f"  - {_rule(r)}" for r in asked]) if changed else []
            )
        home = self.first.place
        wrong = [f"  - {text}" for text in self._wrong_at(home)]
        if not wrong:
            return [
                (
                    f"It could have stayed on {home}: it moves for the objective, or to free capacity on "
                    "the way."
                )
            ]
        return [f"If it stayed on {home}, and all else went as planned:", *_short(wrong)]

    def _wrong_at(self, node: str) -> list[str]:
        """The violations in the final state if the VM were on `node`."""
        status = self._put(node)
        found = []
        if node not in self.replay.usable:
            found.append(f"{node} is not online")
        for resource, used in self.replay.used[node].items():
            if status.amounts.get(resource) and self.capacities.exceeded(node, resource, used):
                who = takers(self.replay, node, resource)
                found.append(str(self.capacities.fault(node, resource, "would hold", used, who, 0.0).text))
        for rule in [*self.naming, *self.of_node.get(node, ())]:
            breach = KINDS[rule.kind].broken(self._at(rule, node), self.replay)
            if breach is not None:
                found.append(f"{_rule(rule)}: {breach.text}")
        self._change(status, self.last)
        return found

    def _choice(self) -> list[str]:
        """Which hosts the rules and capacities leave, and how the chosen one ranks among them."""
        chosen = self.last.place
        if not self.last.held or not self.own or chosen == self.first.place:
            return []
        nodes = sorted(self.replay.usable)
        by_rule: Counter[str] = Counter()
        lacking: Counter[str] = Counter()
        left: dict[str, float] = {}
        for node in nodes:
            rules, resources, load = self._forbids(node)
            by_rule.update(rules)
            lacking.update(resources)
            if not rules and not resources:
                left[node] = load
        lines = [f"Of {len(nodes)} nodes that are on in the result:"]
        lines += _short([f"  - {count} not allowed by {rule}" for rule, count in by_rule.most_common()])
        lines += [
            f"  - {count} without capacity for its {resource}" for resource, count in lacking.most_common()
        ]
        ranked = sorted(left, key=lambda node: (left[node], node))
        if chosen not in left:
            return lines
        others = [node for node in ranked if node != chosen]
        place = ranked.index(chosen) + 1
        here = f"{chosen} ({left[chosen]:.0%} full then)"
        lines.append(f"  - {len(left)} left; {here} is number {place} from the emptiest")
        if others:
            lines.append(f"    others: {', '.join(f'{n} ({left[n]:.0%})' for n in others[:LINES_MAX])}")
        return lines

    def _forbids(self, node: str) -> tuple[list[str], list[str], float]:
        """Rules that forbid `node`, resources that it lacks, and how full it would be with the VM."""
        status = self._put(node)
        used = self.replay.used[node]
        available = {resource: self.capacities.of(node, resource) for resource in used}
        exceeded = self.capacities.exceeded
        lacks = [rc for rc, n in status.amounts.items() if n and exceeded(node, rc, used.get(rc, 0.0))]
        rules = [r for r in (*self.naming, *self.of_node.get(node, ())) if self._breaks(r, node)]
        load = max((used[rc] / available[rc] for rc in used if available[rc]), default=0.0)
        self._change(status, self.last)
        return [_rule(rule) for rule in rules], lacks, load

    def _breaks(self, rule: Constraint, node: str) -> bool:
        if not KINDS[rule.kind].total:
            return KINDS[rule.kind].broken(self._at(rule, node), self.replay) is not None
        # The total is the same on any of the rule's hosts, so it is checked once for thousands of hosts.
        if id(rule) not in self._totals:
            self._totals[id(rule)] = KINDS[rule.kind].broken(rule, self.replay) is not None
        return self._totals[id(rule)]

    def _at(self, rule: Constraint, node: str) -> Constraint:
        """Narrow a per-host rule to `node`. Other rules are returned unchanged."""
        alone = not rule.members and not KINDS[rule.kind].total
        return msgspec.structs.replace(rule, nodes=(node,)) if alone else rule

    def _put(self, node: str) -> VmStatus:
        """Place the VM on `node` in the final state, and return its status there."""
        status = VmStatus(self.last.state, self.last.amounts, ((node, self.last.amounts),))
        self._change(self.last, status)
        return status

    def _change(self, now: VmStatus, then: VmStatus) -> None:
        step = Step(self.own[-1].planned, 0.0, 0.0, False, during=now, after=then)
        self.replay.finish(step)

    def _waits(self) -> list[str]:
        """Describe the dependencies of each of the VM's actions."""
        steps = {step.planned.number: step.planned for step in self.steps}
        lines: list[str] = []
        for own in self.own:
            planned = own.planned
            waited = [steps[number] for number in planned.depends_on if number in steps]
            if own.start_s > 0 and not waited:
                waited = [
                    s.planned
                    for s in self.steps
                    if s.end_s == own.start_s and s is not own and _shared_nodes(s.planned, planned)
                ]
            if waited:
                lines.append(f"#{planned.number} starts at {own.start_s:.6g} s, after")
                lines += _short([f"  - {_waited(other, planned)}" for other in waited])
        return lines


def _describe(planned: PlannedAction, *, first: bool) -> str:
    action, verb = planned.action, kind_of(planned.action).replace("_", " ")
    when = f"from {planned.start_s:.6g} to {planned.end_s:.6g} s"
    text = f"{'The plan' if first else 'Then it'} does #{planned.number}: {verb} {where(planned)}, {when}"
    amounts = ", ".join(amount_text(n, rc) for rc, n in getattr(action, "amounts", ()))
    text += f", with {amounts}" if amounts else ""
    return f"{text}.\n  {planned.reason}" if planned.reason else f"{text}."


def _shared_nodes(one: PlannedAction, other: PlannedAction) -> list[str]:
    return [node for node in one.action.nodes if node in other.action.nodes]


def _waited(other: PlannedAction, planned: PlannedAction) -> str:
    verb = kind_of(other.action).replace("_", " ")
    shared = _shared_nodes(other, planned)
    what = " ".join(part for part in (verb, other.action.vm, where(other)) if part)
    return f"#{other.number} {what} ends at {other.end_s:.6g} s" + (
        f" (both use {listed(shared)})" if shared else ""
    )


def _titled(title: str, lines: list[str]) -> list[str]:
    return [title, *_short(lines)] if lines else []


def _short(lines: list[str]) -> list[str]:
    more = len(lines) - LINES_MAX
    return [*lines[:LINES_MAX], f"  ... {more} more"] if more > 0 else lines
