"""Finds the shortest sequence of single actions to a target, detours included, or proves that none exists.

Best-first search over configurations: each action moves only one VM, or one relocating group. Any reachable
target can be reached sequentially, so an exhausted search proves that the target is unreachable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import heappop, heappush
from itertools import count

import msgspec
import numpy as np

from lucos.placement.constraints.lowered import usage_now
from lucos.placement.numeric.arrays import KILLED, NOWHERE, READY, RUNNING, SLEEPING, Arrays, Target
from lucos.placement.primitives import Allow, Apart, Distinct, Near, Online, Together, Total
from lucos.placement.solver.planner.actions import vm_ticks
from lucos.placement.solver.planner.network import Wires
from lucos.placement.solver.planner.rules import conflict, standing

Place = tuple[int, int, bool]
"""A VM's state, its host (or its saved memory's; or NOWHERE), and whether it has its final allocation."""
Places = tuple[Place, ...]
"""The places of all VMs; then, as (ON or OFF, host, False), the hosts that the target switches."""
Hop = tuple[int, Place, Place]
"""A VM (or the position of a host in the state), its place before and after."""

ON, OFF = 10, 11

# The cost of one action, which outweighs any duration.
ONE = 1 << 40


class Found(msgspec.Struct, frozen=True):
    """A search result. `hops` lead to the target, or are None. `exhausted`: all reachable states were
    visited.

    `exact`: the search covered every possible action, so exhausting it proves the target unreachable.
    """

    hops: list[list[Hop]] | None
    exhausted: bool
    exact: bool


def shortest_sequence(arrays: Arrays, target: Target, wires: Wires | None, states_max: int) -> Found:
    """The fewest actions to `target`, with ties broken by duration. The hops of one entry start together."""
    search = Moves(arrays, target, wires)
    start = search.start()
    cost = {start: 0}
    before: dict[Places, tuple[Places, list[Hop]]] = {}
    order = count()
    queue = [(search.missing(start) * ONE, next(order), start)]
    done: set[Places] = set()
    while queue and len(done) < states_max:
        _, _, state = heappop(queue)
        if state in done:
            continue
        done.add(state)
        if not search.missing(state):
            return Found(_path(before, state), False, search.exact)
        for hops, price in search.hops(state):
            after = list(state)
            for vm, _, place in hops:
                after[vm] = place
            there = tuple(after)
            total = cost[state] + price
            if there not in done and total < cost.get(there, total + 1):
                cost[there] = total
                before[there] = (state, hops)
                heappush(queue, (total + search.missing(there) * ONE, next(order), there))
    return Found(None, not queue, search.exact)


def _path(before: dict[Places, tuple[Places, list[Hop]]], state: Places) -> list[list[Hop]]:
    path = []
    while state in before:
        state, hops = before[state]
        path.append(hops)
    return path[::-1]


class Held(msgspec.Struct):
    """What hosts hold in a configuration: load[N][R], and the VMs that run on each."""

    load: list[list[int]]
    guests: list[list[int]]

    def add(self, vm: int, node: int, amounts: list[int]) -> None:
        self.load[node] = [a + b for a, b in zip(self.load[node], amounts, strict=True)]
        self.guests[node].append(vm)

    def remove(self, vm: int, node: int, amounts: list[int]) -> None:
        self.load[node] = [a - b for a, b in zip(self.load[node], amounts, strict=True)]
        self.guests[node].remove(vm)


class Moves:
    """Generates and validates the single actions and group relocations on the way to a target."""

    def __init__(self, arrays: Arrays, target: Target, wires: Wires | None) -> None:
        self.arrays, self.wires = arrays, wires
        self.use, self.need = arrays.use.tolist(), arrays.need.tolist()
        same = np.all(arrays.need == arrays.use, axis=1)
        # On a detour, a VM has the smaller of its old and new allocations, if the two are comparable.
        self.light = np.all(arrays.need <= arrays.use, axis=1)
        comparable = same | self.light | np.all(arrays.use <= arrays.need, axis=1)
        now = usage_now(arrays)[:, :-1]
        self.allocatable = np.maximum(arrays.capacity, now).tolist()
        self.switched = np.flatnonzero(arrays.online != target.online).tolist()
        self.switch_of = {node: len(arrays.vms) + k for k, node in enumerate(self.switched)}
        self.nodes = np.flatnonzero((arrays.online | target.online) & ~arrays.barred).tolist()
        self.goal = self._goal(target)
        self.same = same.tolist()
        always = standing(arrays)
        self.masks: list[np.ndarray | None] = [None] * len(arrays.vms)
        for rule in arrays.primitives:
            if isinstance(rule, Allow) and rule.continuous and not rule.weight:
                for vm in rule.vms.tolist():
                    known = self.masks[vm]
                    self.masks[vm] = rule.nodes if known is None else known & rule.nodes
        self.groups = [p for p in always if isinstance(p, Together) and p.relocate]
        self.onlines = [p for p in always if isinstance(p, Online)]
        self.totals = [p for p in always if isinstance(p, Total)]
        # Per rule: whether conflicts need a shared host, the rule's VMs, and the conflict predicate.
        self.clashes: list[tuple[bool, frozenset[int], Callable[..., bool]]] = [
            (isinstance(p, Apart), frozenset(p.members), conflict(p))
            for p in always
            if isinstance(p, Apart | Together | Distinct | Near)
        ]
        self.exact = bool(comparable.all()) and not self.groups and self._settled(target)

    def _settled(self, target: Target) -> bool:
        """Whether the search covers every possible action.

        The search neither suspends and resumes paused VMs, nor powers hosts on or off temporarily.
        """
        arrays = self.arrays
        idle = ~arrays.online & ~target.online
        counted = any(bool((rule.nodes & arrays.online & target.online).any()) for rule in self.onlines)
        return not (arrays.leaving or counted or idle.any() or (arrays.pinned & arrays.runs).any())

    def start(self) -> Places:
        arrays = self.arrays
        rows = zip(arrays.state.tolist(), arrays.host.tolist(), strict=True)
        vms = [(state, host, same) for (state, host), same in zip(rows, self.same, strict=True)]
        nodes = [(ON if arrays.online[node] else OFF, node, False) for node in self.switched]
        return (*vms, *nodes)

    def _goal(self, target: Target) -> list[tuple[int, int]]:
        vms = list(zip(self.arrays.target.tolist(), target.place.tolist(), strict=True))
        return [*vms, *((ON if target.online[node] else OFF, node) for node in self.switched)]

    def there(self, vm: int, place: Place) -> bool:
        state, node = self.goal[vm]
        return place[0] == state and (state != RUNNING or (place[1] == node and place[2]))

    def missing(self, state: Places) -> int:
        """How many VMs and hosts differ from the target. Each needs at least one action."""
        return sum(not self.there(vm, place) for vm, place in enumerate(state))

    def amounts(self, vm: int, place: Place) -> list[int]:
        amounts: list[int] = self.need[vm] if place[2] else self.use[vm]
        return amounts

    def held(self, state: Sequence[Place]) -> Held:
        held = Held(
            [[0] * len(self.arrays.resources) for _ in self.arrays.nodes], [[] for _ in self.arrays.nodes]
        )
        for vm, place in enumerate(state):
            if place[0] == RUNNING:
                held.add(vm, place[1], self.amounts(vm, place))
        return held

    def hops(self, state: Places) -> Iterator[tuple[list[Hop], int]]:
        """The possible next hops from `state`, with their costs."""
        held = self.held(state)
        for vm, place in enumerate(state):
            for after, ticks in self.options(vm, place):
                hop = (vm, place, after)
                if self.possible(state, held, [hop]):
                    yield [hop], ONE + ticks
        for group in self.groups:
            hops = self.relocation(group, state)
            if len(hops) > 1 and self.possible(state, held, hops):
                yield hops, ONE * len(hops)

    def relocation(self, group: Together, state: Sequence[Place]) -> list[Hop]:
        """The migrations of the group's running VMs that are not yet on their target hosts."""
        return [
            (vm, state[vm], (RUNNING, self.goal[vm][1], True))
            for vm in group.vms.tolist()
            if state[vm][0] == RUNNING and self.goal[vm][0] == RUNNING and state[vm][1] != self.goal[vm][1]
        ]

    def options(self, vm: int, place: Place) -> Iterator[tuple[Place, int]]:
        """The places that one action leads to, with its duration. Capacity is not checked."""
        arrays = self.arrays
        now, node, fitted = place
        if vm >= len(arrays.vms):
            if now != self.goal[vm][0]:
                yield (self.goal[vm][0], node, False), int(arrays.node_ticks[node])
            return
        wanted, home = self.goal[vm]
        if now == RUNNING:
            if not fitted and node == home:
                yield (RUNNING, node, True), int(arrays.allocate_ticks[vm])
            if not arrays.pinned[vm]:
                for there in self.nodes:
                    if there != node and self._carried(vm, node, there):
                        yield from self._running(vm, there, int(arrays.migrate_ticks[vm]), fitted)
            may_wait = not (arrays.pinned[vm] or arrays.problem.cluster.vms[arrays.vms[vm]].never_suspended)
            if wanted == SLEEPING or (wanted == RUNNING and may_wait):
                yield (SLEEPING, node, fitted), vm_ticks(arrays, "suspend", vm)
            elif wanted in (READY, KILLED):
                yield (wanted, NOWHERE, fitted), int(arrays.change_ticks[vm])
        elif now == SLEEPING and wanted == RUNNING:
            for there in self.nodes:
                local = there == node
                ticks = arrays.resume_local_ticks if local else arrays.resume_remote_ticks
                yield from self._running(vm, there, int(ticks[vm]), fitted)
        elif now == READY and wanted == RUNNING:
            for there in self.nodes:
                yield from self._running(vm, there, int(arrays.change_ticks[vm]), fitted)
        elif now in (READY, SLEEPING) and wanted == KILLED:
            yield (KILLED, NOWHERE, fitted), int(arrays.change_ticks[vm])

    def _carried(self, vm: int, here: int, there: int) -> bool:
        """Whether the network, if there is one, can migrate the VM."""
        names = self.arrays.nodes
        return self.wires is None or self.wires.fastest(vm, names[here], names[there]) is not None

    def _running(self, vm: int, node: int, ticks: int, fitted: bool) -> Iterator[tuple[Place, int]]:
        mask = self.masks[vm]
        if mask is None or mask[node]:
            arrives = fitted or bool(self.light[vm]) or self.goal[vm][1] == node
            yield (RUNNING, node, arrives), ticks

    def possible(self, state: Sequence[Place], held: Held, hops: list[Hop]) -> bool:
        """Whether these hops can run now, all starting at one instant; several are a group that relocates."""
        if hops[0][0] >= len(self.arrays.vms):
            return self._switches(state, hops[0][2])
        extra: dict[int, list[int]] = {}
        moving = {vm for vm, _, _ in hops}
        for vm, place, after in hops:
            if after[0] != RUNNING:
                continue
            gets = self.amounts(vm, after)
            if place[0] == RUNNING and place[1] == after[1]:
                gets = [max(g - h, 0) for g, h in zip(gets, self.amounts(vm, place), strict=True)]
            sums = extra.setdefault(after[1], [0] * len(gets))
            for r, amount in enumerate(gets):
                sums[r] += amount
        if any(state[self.switch_of[node]][0] == OFF for node in extra if node in self.switch_of):
            return False
        for node, more in extra.items():
            capacities = zip(more, held.load[node], self.allocatable[node], strict=True)
            if any(m and h + m > available for m, h, available in capacities):
                return False
        return all(self._within(total, held, extra, hops) for total in self.totals) and all(
            self._apart(state, held, vm, after[1], moving)
            for vm, place, after in hops
            if after[0] == RUNNING and (place[0] != RUNNING or place[1] != after[1])
        )

    def _within(self, total: Total, held: Held, extra: dict[int, list[int]], hops: list[Hop]) -> bool:
        """Whether the hops stay within the limit of a Total."""
        r, nodes = total.resource, np.flatnonzero(total.nodes).tolist()
        if r >= 0:
            more = sum(amounts[r] for node, amounts in extra.items() if total.nodes[node])
            return not more or sum(held.load[node][r] for node in nodes) + more <= total.limit
        more = sum(bool(total.nodes[b[1]]) for _, a, b in hops if b[0] == RUNNING and a[1] != b[1])
        return not more or sum(len(held.guests[node]) for node in nodes) + more <= total.limit

    def _switches(self, state: Sequence[Place], after: Place) -> bool:
        """Whether a host can be powered on or off in this state."""
        new, node, _ = after
        if new == OFF:
            return all(place[1] != node or place[0] not in (RUNNING, SLEEPING) for place in state)
        for rule in self.onlines:
            if rule.nodes[node]:
                kept = int((rule.nodes & self.arrays.online).sum())
                kept -= sum(bool(rule.nodes[n]) for n, at in self.switch_of.items() if self.arrays.online[n])
                on = sum(bool(rule.nodes[n]) for n, at in self.switch_of.items() if state[at][0] == ON)
                if kept + on >= rule.limit:
                    return False
        return True

    def _apart(self, state: Sequence[Place], held: Held, vm: int, node: int, moving: set[int]) -> bool:
        """Whether `vm` may come to `node` with the others where they are (its own host included)."""
        for local, members, clash in self.clashes:
            if vm not in members:
                continue
            for other in held.guests[node] if local else members:
                place = state[other]
                if other not in members or place[0] != RUNNING or (other == vm and place[1] == node):
                    continue
                if len(moving) > 1 and other in moving:
                    continue
                if clash((vm, node), (other, place[1])):
                    return False
        return True
