"""Why a VM is acted on and why it goes where it goes: derived from start and result, not from the search."""

from __future__ import annotations

import numpy as np

from lucos.model import Constraint
from lucos.placement.cluster import amount_text
from lucos.placement.constraints.lowered import shared
from lucos.placement.numeric.arrays import NOWHERE, RUNNING, SLEEPING, Arrays, Target
from lucos.placement.objectives import load_of, objectives_of
from lucos.placement.primitives import Allow, AnyPrimitive, Apart, Ints, Online, Total
from lucos.placement.problem import UNNAMED, Objective
from lucos.placement.solver.bounds import static_mask
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.satisfaction import holds, total_on

# The maximum number of rules or VMs that one reason names.
NAMED_MAX = 2


def _allowed_by(rules: list[Constraint]) -> str:
    """The ban of an unfit host has no name: its label is a sentence about that host."""
    facts = [it.label for it in rules if it.kind == "ban" and (it.label.partition(" ")[0],) == it.nodes]
    if named := [name_of(rule) for rule in rules if rule.label not in facts]:
        return f" allowed by {', '.join([*dict.fromkeys(named)][:NAMED_MAX])}"
    return f" allowed, as {' and '.join([*dict.fromkeys(facts)][:NAMED_MAX])}" if facts else ""


def add_reasons(start: Assignment, target: Target) -> None:
    """Fill `target.why` for every VM whose place or state changes."""
    arrays = start.arrays
    reasons_of = _Reasons(start, target)
    arrives = (target.place >= 0) & (target.place != arrays.place_now)
    for vm in np.flatnonzero(arrives):
        reasons = (reasons_of.why_it_goes(int(vm)), reasons_of.why_there(int(vm)))
        target.why[int(vm)] = "; ".join(filter(None, reasons))
    for vm in np.flatnonzero((arrays.target != arrays.state) & (arrays.target != RUNNING)):
        target.why[int(vm)] = reasons_of.wanted(int(vm))
    for asked in arrays.need_rules:
        if target.place[asked[0]] == arrays.host[asked[0]] and arrays.need[asked] != arrays.use[asked]:
            target.why[asked[0]] = reasons_of.needs(*asked)


def name_of(rule: Constraint) -> str:
    """A rule in a reason: `spread web.luc:12`, or how it is written when it has no label."""
    return f"{rule.kind} {rule.label}" if rule.label else str(rule)


def bound_by(arrays: Arrays) -> dict[int, list[AnyPrimitive]]:
    """For each VM, the rules that say where it may be, soft ones included. Made once."""

    def make() -> dict[int, list[AnyPrimitive]]:
        found: dict[int, list[AnyPrimitive]] = {}
        for rule in arrays.primitives:
            if rule.rule >= 0:
                for vm in rule.members:
                    found.setdefault(vm, []).append(rule)
        return found

    return shared(arrays, "bound", (), make)


class _Reasons:
    def __init__(self, start: Assignment, target: Target) -> None:
        self.start = start
        self.arrays: Arrays = start.arrays
        self.target = target
        self.rules = self.arrays.problem.constraints
        place = np.where(self.arrays.runs_now & (self.arrays.target == RUNNING), self.arrays.host, NOWHERE)
        self.before: Ints = place.astype(np.int32)
        there = target.place >= 0
        self.after = load_of(self.arrays, target.place)
        self.totals = [rule for rule in self.arrays.primitives if isinstance(rule, Total) and rule.rule >= 0]
        self._sums: dict[int, int] = {}
        self.full = self.arrays.fullness(self.after)
        self.newcomers: dict[int, int] = {}
        for vm in np.flatnonzero(there & (target.place != self.before))[::-1]:
            self.newcomers[int(target.place[vm])] = int(vm)

    def wanted(self, vm: int) -> str:
        """Name the rules that request the VM's final state."""
        rules = [self.rules[i] for i in self.arrays.target_rules.get(vm, ())]
        named = [name_of(rule) for rule in rules if rule.label != UNNAMED][:NAMED_MAX]
        return f"asked for by {', '.join(named)}" if named else "" if rules else "waits to run"

    def needs(self, vm: int, resource: int) -> str:
        """Which rule asks for more of a resource."""
        return f"asked for by {name_of(self.rules[self.arrays.need_rules[vm, resource][-1]])}"

    def why_it_goes(self, vm: int) -> str:
        """Why the VM starts or migrates: the violation that would result if it stayed."""
        arrays = self.arrays
        if arrays.state[vm] != RUNNING:
            return self.wanted(vm)
        node = int(arrays.host[vm])
        name = arrays.nodes[node]
        if arrays.closed[node]:
            asked = arrays.node_rules.get(node, ())[:NAMED_MAX]
            return f"{name} must be empty ({', '.join(name_of(self.rules[i]) for i in asked)})"
        for rule in self.start.rules_of[vm]:
            if isinstance(rule, Allow) and rule.rule >= 0 and not rule.nodes[node]:
                return f"{name} is not allowed by {name_of(self.rules[rule.rule])}"
        if not self.target.online[node]:
            return f"{name} goes off {self._why_off(node)}"
        return self._lack(vm, node) or self._rule(vm, node) or self._aim()

    def _why_off(self, node: int) -> str:
        for rule in self.arrays.primitives:
            kept = isinstance(rule, Online) and rule.nodes[node] and (self.target.online & rule.nodes).sum()
            if isinstance(rule, Online) and kept >= rule.limit:
                return f"for {name_of(self.rules[rule.rule])}"
        return self._aim()

    def _lack(self, vm: int, node: int) -> str:
        """Explain a lack of capacity on the VM's host, from overload or an arriving VM; otherwise ""."""
        arrays, name = self.arrays, self.arrays.nodes[node]
        available = (self.start.allocatable if node in self.newcomers else self.start.capacity)[node]
        short = (self.after[node] + arrays.need[vm] > np.minimum(available, arrays.capacity[node])) & (
            arrays.need[vm] > 0
        )
        if not short.any():
            return ""
        lack = np.where(short, self.start.load_at_start[node] - arrays.capacity[node], 0)
        if (lack > 0).any():
            r = int((lack / np.maximum(arrays.capacity[node], 1)).argmax())
            grown = [
                self.rules[rules[-1]]
                for (other, what), rules in arrays.need_rules.items()
                if what == r and arrays.host[other] == node and arrays.need[other, r] > arrays.use[other, r]
            ]
            why = f" for {name_of(grown[0])}" if grown else ""
            return f"{name} lacked {amount_text(arrays.shown(int(lack[r]), r), arrays.resources[r])}{why}"
        if node in self.newcomers:
            return f"frees capacity on {name} for {arrays.vms[self.newcomers[node]]}"
        return ""

    def _rule(self, vm: int, node: int) -> str:
        """Name a rule that would be broken if the VM stayed on `node`; "" if there is none."""
        arrays, start = self.arrays, self.start
        place = self.target.place.copy()
        place[vm] = node
        for rule in (*bound_by(self.arrays).get(vm, ()), *self.totals):
            if isinstance(rule, Total):
                taken = 1 if rule.resource < 0 else int(arrays.need[vm, rule.resource])
                if not rule.nodes[node] or rule.nodes[self.target.place[vm]] or not taken:
                    continue
                broken = self._total(rule) + taken > rule.limit
            else:
                broken = not holds(rule, arrays, place, self.target.online, self.after)
            if not broken:
                continue
            named = name_of(self.rules[rule.rule])
            if isinstance(rule, Apart):
                others = [
                    other
                    for side in rule.sides
                    if vm not in side
                    for other in side[self.before[side] == node].tolist()
                ]
                if others:
                    return f"shared {arrays.nodes[node]} with {arrays.vms[others[0]]} against {named}"
            held = holds(rule, arrays, self.before, arrays.online, start.load_at_start)
            return f"for {named}" if held else f"{named} did not hold"
        return ""

    def _total(self, rule: Total) -> int:
        """The usage that counts against a Total's limit in the result, cached."""
        if id(rule) not in self._sums:
            self._sums[id(rule)] = total_on(rule, self.arrays, self.target.place)
        return self._sums[id(rule)]

    def _aim(self) -> str:
        """Name the objective that migrations can improve.

        The other objectives are best without migrations.
        """
        for objective in objectives_of(self.arrays.problem):
            if objective in (Objective.BALANCE, Objective.ENERGY, Objective.NODES_USED):
                return f"for a lower {objective.replace('_', ' ')}"
        return "no plan was found without this move"

    def why_there(self, vm: int) -> str:
        """How the chosen host ranks among those that the rules leave."""
        arrays, node = self.arrays, int(self.target.place[vm])
        rules = [rule for rule in self.start.rules_of[vm] if isinstance(rule, Allow)]
        mask = static_mask(arrays, rules, self.target.online)
        if arrays.state[vm] == RUNNING:
            mask[arrays.host[vm]] = False
        asked = [self.rules[rule.rule] for rule in rules if rule.rule >= 0]
        if any(rule.label == UNNAMED for rule in asked):
            return ""  # the host was asked for, too
        allowed = _allowed_by(asked)
        name, count = arrays.nodes[node], int(mask.sum())
        if count <= 1:
            return f"{name} is the only node{allowed}"
        if arrays.state[vm] == SLEEPING and node == arrays.host[vm]:
            return f"its image is on {name}"
        emptier = int((self.full[mask] < self.full[node]).sum())
        if emptier == 0:
            return f"{name} was the least loaded of the {count} nodes{allowed}"
        which = f" (the nodes{allowed})" if allowed else ""
        return f"{name} had capacity; {emptier} of the {count} nodes ended up emptier{which}"
