"""A tentative placement that repair changes one VM at a time. Host loads are updated incrementally."""

from __future__ import annotations

from typing import TypeGuard

import numpy as np

from lucos.placement.numeric.arrays import NOWHERE, RUNNING, Arrays, Target
from lucos.placement.objectives import load_of
from lucos.placement.primitives import (
    Allow,
    Amounts,
    AnyPrimitive,
    Apart,
    Distinct,
    Ints,
    Margin,
    Mask,
    Near,
    Online,
    Timing,
    Together,
    Total,
    ints,
)
from lucos.placement.solver.lowering import rules_by_vm
from lucos.placement.solver.satisfaction import flattened, holds, total_on


class Assignment:
    """The `place` of every VM, the `load` of every host, and the rules that say where a VM may go.

    `peak` is a host's load if none of its initial VMs left before the plan's end. An arrival that fits on top
    of `peak` need not wait. Soft rules whose numbers are in `kept` are treated as hard.
    """

    def __init__(self, arrays: Arrays, kept: frozenset[int] = frozenset()) -> None:
        self.arrays = arrays
        runs = arrays.target == RUNNING
        here = runs & arrays.runs_now
        self.place = np.where(here, arrays.host, NOWHERE).astype(np.int32)
        self.online = np.where(arrays.node_target >= 0, arrays.node_target == 1, arrays.online)
        self.load = load_of(arrays, self.place)
        self.load_at_start = self.load.copy()
        self.peak = self.load.copy()
        gone = arrays.runs_now & ~runs
        np.add.at(self.peak, arrays.host[gone], arrays.use[gone])
        for node, vm, _ in arrays.leaving:
            self.peak[node] += arrays.use[vm]
        self.hard = [rule for rule in arrays.primitives if not rule.weight or rule.rule in kept]
        # Host capacities in the result. A resource limit on a single host is folded into its capacity.
        self.capacity = arrays.capacity.copy()
        for rule in self.hard:
            if _limits_one_node(rule):
                node = int(rule.nodes.argmax())
                self.capacity[node, rule.resource] = min(self.capacity[node, rule.resource], rule.limit)
        self.totals = [r for r in self.hard if isinstance(r, Total) and not _limits_one_node(r)]
        self.allocatable = self.capacity.copy()
        for rule in self.hard:
            if isinstance(rule, Margin):
                column = self.allocatable[:, rule.resource]
                column[rule.nodes] = np.minimum(column, rule.limit)[rule.nodes]
        self.rules_of = rules_by_vm(self.hard, len(arrays.vms))
        self.aparts = [rule for rule in self.hard if isinstance(rule, Apart)]
        self._flat = {id(rule): flattened(rule) for rule in self.aparts}
        self._sets: dict[int, tuple[frozenset[int], ...]] = {}
        self._sides = _joined(list(self._flat.values()))
        self.guests: list[list[int]] = [[] for _ in arrays.nodes]
        for guest in np.flatnonzero(here):
            self.guests[arrays.host[guest]].append(int(guest))

    def put_all(self, place: Ints) -> None:
        """Adopt the placement `place` for all VMs."""
        for vm in np.flatnonzero(self.place != place).tolist():
            self.put(vm, int(place[vm]))

    def put(self, vm: int, node: int) -> None:
        """Place `vm` on `node` (NOWHERE: nowhere)."""
        need, home = self.arrays.need[vm], self._home(vm)
        old = int(self.place[vm])
        if old >= 0:
            self.load[old] -= need
            self.guests[old].remove(vm)
            if old != home:
                self.peak[old] -= need
        self.place[vm] = node
        if node >= 0:
            self.load[node] += need
            self.guests[node].append(vm)
            if node != home:
                self.peak[node] += need
        if home >= 0 and (old == home) != (node == home):
            grown = need - self.arrays.use[vm]
            self.peak[home] += grown if node == home else -grown

    def _home(self, vm: int) -> int:
        return int(self.arrays.host[vm]) if self.arrays.state[vm] == RUNNING else NOWHERE

    def allowed(self, vm: int) -> Mask:
        """[N] hosts that the rules let `vm` run on while all others are where they are; capacity aside."""
        arrays, place = self.arrays, self.place
        mask = self.online & ~arrays.closed
        for rule in self.rules_of[vm]:
            match rule:
                case Allow():
                    mask &= rule.nodes
                case Apart():
                    nodes = place[self.others(rule, vm)]
                    mask[nodes[nodes >= 0]] = False
                case Together():
                    self._same_group(vm, rule.vms, rule.group_of, mask)
                case Distinct():
                    self._distinct_groups(vm, rule, mask)
                case Near():
                    for other in rule.vms:
                        if other != vm and place[other] >= 0:
                            mask &= rule.near(int(place[other]))
                case Total() | Online() | Margin() | Timing():
                    pass
        for total in self.totals:
            taken = 1 if total.resource < 0 else int(arrays.need[vm, total.resource])
            if self._counted(total, vm) + taken > total.limit:
                mask &= ~total.nodes
        return mask

    def others(self, rule: Apart, vm: int) -> Ints:
        """The VMs that the rule keeps apart from `vm`."""
        vms, sides = self._flat[id(rule)]
        own = sides[vms == vm]
        others: Ints = vms[sides != int(own[0])]
        return others

    def _counted(self, total: Total, vm: int) -> int:
        """The usage that counts against a Total's limit, excluding `vm`."""
        place = self.place.copy()
        place[vm] = NOWHERE
        return total_on(total, self.arrays, place)

    def _same_group(self, vm: int, vms: np.ndarray, group_of: np.ndarray, mask: Mask) -> None:
        mask &= group_of >= 0
        others = [int(group_of[self.place[o]]) for o in vms if o != vm and self.place[o] >= 0]
        if others:
            mask &= group_of == max(set(others), key=others.count)

    def _distinct_groups(self, vm: int, rule: Distinct, mask: Mask) -> None:
        for vms in rule.sets:
            if vm in vms:
                self._same_group(vm, vms, rule.group_of, mask)
            else:
                nodes = self.place[vms]
                taken = np.unique(rule.group_of[nodes[nodes >= 0]])
                mask &= ~np.isin(rule.group_of, taken)

    def fits(self, vm: int, nodes: Ints) -> Mask:
        """Which hosts have capacity for `vm` in the result. Its current host does not count it twice."""
        need = self.arrays.need[vm]
        mask = (self.load[nodes] + need <= self.allocatable[nodes]).all(axis=1)
        home, here = self._home(vm), int(self.place[vm])
        if here >= 0 and here != home:
            mask[nodes == here] = (self.load[here] <= self.allocatable[here]).all()
        if home >= 0:
            # Headroom does not apply to a VM that stays: only the capacity counts.
            load = self.load[home] if here == home else self.load[home] + need
            mask[nodes == home] = (load <= self.capacity[home]).all()
        return np.asarray(mask)

    def fits_at_once(self, vm: int, nodes: Ints) -> Mask:
        """Which of the hosts could take `vm` when the plan begins, without waiting for a departure."""
        after = self.peak[nodes] + self.arrays.need[vm]
        return np.asarray((after <= self.arrays.capacity[nodes]).all(axis=1))

    def fullness(self, vm: int, nodes: Ints) -> np.ndarray:
        """The utilisation of each host's fullest resource with `vm` added; 1 means full."""
        after = self.load[nodes] + self.arrays.need[vm]
        return np.asarray((after / np.maximum(self.arrays.capacity[nodes], 1)).max(axis=1, initial=0.0))

    def emptiest(self, count: int) -> Ints:
        """The `count` hosts whose fullest resource is least full."""
        full = self.arrays.fullness(self.load)
        return np.argsort(full, kind="stable")[:count].astype(np.int32)

    def sides(self, rule: Apart) -> tuple[frozenset[int], ...]:
        """The VM sets of an Apart rule, cached for membership tests."""
        if id(rule) not in self._sets:
            self._sets[id(rule)] = tuple(frozenset(int(vm) for vm in side) for side in rule.sides)
        return self._sets[id(rule)]

    def clashes(self, place: Ints) -> list[tuple[Apart, int]]:
        """All violations of Apart rules, as (rule, host)."""
        if not self.aparts:
            return []
        rules, vms, sides = self._sides
        there = place[vms] >= 0
        pairs = rules[there].astype(np.int64) * len(self.arrays.nodes) + place[vms][there]
        most = int(sides.max(initial=0)) + 1
        met = np.unique(pairs * most + sides[there]) // most
        shared = met[1:][met[1:] == met[:-1]]
        return [
            (self.aparts[pair // len(self.arrays.nodes)], int(pair % len(self.arrays.nodes)))
            for pair in np.unique(shared)
        ]

    def overloaded(self) -> np.ndarray:
        """Hosts that hold more than their capacity in the result."""
        return np.flatnonzero((self.load > self.capacity).any(axis=1))

    def sound(self) -> bool:
        """Every hard rule and capacity holds in the result."""
        arrays, place = self.arrays, self.place
        there = place[place >= 0]
        if len(self.overloaded()) or arrays.closed[there].any() or not self.online[there].all():
            return False
        if ((place < 0) & (arrays.target == RUNNING)).any() or self.clashes(place):
            return False
        if not self.online[arrays.image_nodes].all():
            return False
        others = (rule for rule in self.hard if not isinstance(rule, Apart))
        return all(holds(rule, arrays, place, self.online, self.load) for rule in others)

    def target(self) -> Target:
        return Target(self.place.copy(), self.online.copy())


def _limits_one_node(rule: AnyPrimitive) -> TypeGuard[Total]:
    return isinstance(rule, Total) and rule.resource >= 0 and int(rule.nodes.sum()) == 1


def _joined(flat: list[tuple[Ints, Ints]]) -> tuple[Ints, Ints, Ints]:
    """Concatenate flattened Apart rules into parallel arrays of rule, VM and side."""
    if not flat:
        return ints([]), ints([]), ints([])
    rules = np.repeat(ints(range(len(flat))), [len(vms) for vms, _ in flat])
    return rules, np.concatenate([vms for vms, _ in flat]), np.concatenate([side for _, side in flat])


def usable_amounts(arrays: Arrays) -> Amounts:
    """[N, R] capacity of the hosts that may be online in the result, 0 for others."""
    usable = (arrays.node_target != 0) & ~arrays.closed
    return np.where(usable[:, None], arrays.capacity, 0)
