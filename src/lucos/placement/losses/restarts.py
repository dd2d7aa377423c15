"""Finds failover hosts for the VMs of failed hosts, without migrating other VMs.

All failure cases share one assignment of the cluster. Each case removes its VMs, tries to place them, and
restores them.
"""

from __future__ import annotations

from collections.abc import Collection, Container
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.model import VmState
from lucos.model.signature import Modes
from lucos.placement.cluster import amount_text
from lucos.placement.constraints import meaning_of
from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.primitives import Allow, Ints
from lucos.placement.problem import Problem
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.lowering import arrays_of
from lucos.placement.solver.reasons import name_of

# How many placements the exhaustive search may try: per failure case, and in total.
STEPS_MAX, STEPS_IN_ALL_MAX = 3000, 6000
# Above FEW_VMS, the exhaustive search runs only if all VMs might fit. Above SEARCHED_VMS_MAX it never runs.
FEW_VMS, SEARCHED_VMS_MAX = 8, 200

Places = dict[int, int]


class Fit(NamedTuple):
    """The number of `vms` to restart, and why the `stranded` find no host. Unless `proved`, all might fit."""

    vms: int
    stranded: dict[str, str]
    proved: bool


class Restarts:
    """Tries failovers. VMs that should be running but are not must also start in every failure case."""

    def __init__(self, problem: Problem) -> None:
        # Rules bind the result alone: a group whose members are all lost may start anywhere.
        rules = tuple(
            replace(rule, continuous=False, relocate=False) if kind.signature.modes is Modes.BOTH else rule
            for rule in problem.constraints
            if not (kind := meaning_of(rule)).pins
        )
        # A plan does not move a paused VM, but after a loss it boots like any other.
        vms = {
            name: replace(vm, state=VmState.RUNNING) if vm.state is VmState.PAUSED else vm
            for name, vm in problem.cluster.vms.items()
        }
        cluster = replace(problem.cluster, vms=vms)
        self._arrays = arrays = arrays_of(replace(problem, cluster=cluster, constraints=rules))
        self._state = Assignment(arrays)
        self._waiting: list[int] = np.flatnonzero(arrays.runs & (self._state.place == NOWHERE)).tolist()
        self._size = (arrays.need / arrays.capacity.max(axis=0, initial=1)).max(axis=1, initial=0.0).tolist()
        self._steps_left = STEPS_IN_ALL_MAX

    def fit(self, nodes: Collection[str], without: Container[str] = ()) -> Fit:
        """The most VMs that can start after the loss of `nodes`. The VMs `without` are not tried."""
        arrays, state = self._arrays, self._state
        lost = [arrays.node_index[name] for name in nodes]
        homes, online = {vm: node for node in lost for vm in state.guests[node]}, state.online[lost]
        state.online[lost] = False
        self._put(dict.fromkeys(homes, NOWHERE))
        vms = [vm for vm in (*homes, *self._waiting) if arrays.vms[vm] not in without]
        vms.sort(key=lambda vm: -self._size[vm])
        best, proved = self._greedy(vms, fullest=True), True
        if len(best) < len(vms):
            self._put(dict.fromkeys(best, NOWHERE))
            best, proved = self._better(vms, best)
            self._put(best)
        stranded = {arrays.vms[vm]: self._why(vm) for vm in vms if vm not in best}
        self._put(dict.fromkeys(best, NOWHERE) | homes)
        state.online[lost] = online
        return Fit(len(vms), stranded, proved)

    def _put(self, places: Places) -> None:
        for vm, node in places.items():
            self._state.put(vm, node)

    def _options(self, vm: int) -> Ints:
        state = self._state
        return np.flatnonzero(state.allowed(vm) & self._has_capacity(vm).all(axis=1)).astype(np.int32)

    def _has_capacity(self, vm: int) -> np.ndarray:
        """Whether the VM fits, by host and resource."""
        return np.asarray(self._state.load + self._arrays.need[vm] <= self._state.allocatable)

    def _greedy(self, vms: list[int], *, fullest: bool) -> Places:
        """Place the VMs greedily, and leave them in the assignment."""
        placed = {}
        for vm in vms:
            if len(nodes := self._options(vm)):
                full = self._state.fullness(vm, nodes)
                placed[vm] = int(nodes[full.argmax() if fullest else full.argmin()])
                self._state.put(vm, placed[vm])
        return placed

    def _better(self, vms: list[int], best: Places) -> tuple[Places, bool]:
        """The best placement found, and whether it is conclusive about fitting all VMs."""
        able = [vm for vm in vms if len(self._options(vm))]
        most = self._most(able)
        if len(best) < most:
            other = self._greedy(able, fullest=False)
            self._put(dict.fromkeys(other, NOWHERE))
            best = max(best, other, key=len)
        short = most < len(vms)
        if len(best) >= most or len(able) > (FEW_VMS if short else SEARCHED_VMS_MAX):
            return best, short or len(best) == len(vms)
        best, whole = self._search(able, best, most)
        return best, short or whole

    def _most(self, vms: list[int]) -> int:
        """An upper bound on the number of VMs that fit, from the total free capacity."""
        state, arrays = self._state, self._arrays
        free = (state.allocatable - state.load)[state.online & ~arrays.closed].clip(min=0).sum(axis=0)
        return int((np.sort(arrays.need[vms], axis=0).cumsum(axis=0) <= free).all(axis=1).sum())

    def _search(self, vms: list[int], best: Places, most: int) -> tuple[Places, bool]:
        """Branch and bound over all placements. Returns the best, and whether the search was complete."""
        state, placed = self._state, Places()
        steps = given = min(STEPS_MAX, self._steps_left)
        # Without rules, hosts with equal free capacity are interchangeable.
        unruled = not state.totals and not any(state.rules_of[vm] for vm in vms)

        def place(at: int) -> None:
            nonlocal best, steps
            if len(placed) > len(best):
                best = dict(placed)
            if len(placed) + len(vms) - at <= len(best) or len(best) >= most:
                return
            vm, nodes = vms[at], self._options(vms[at]).tolist()
            if unruled:
                nodes = list({(state.allocatable[n] - state.load[n]).tobytes(): n for n in nodes}.values())
            for node in (*nodes, NOWHERE):
                if (steps := steps - 1) < 0:
                    return
                if node != NOWHERE:
                    state.put(vm, placed.setdefault(vm, node))
                place(at + 1)
                if placed.pop(vm, None) is not None:
                    state.put(vm, NOWHERE)

        place(0)
        self._steps_left -= given - max(steps, 0)
        return best, steps >= 0 or len(best) >= most

    def _why(self, vm: int) -> str:
        """Why a VM finds no host after the other VMs are placed."""
        arrays, state = self._arrays, self._state
        left, allowed = state.online & ~arrays.closed, state.allowed(vm)
        available = self._has_capacity(vm)
        if not left.any():
            return "no host is left"
        if (left & available.all(axis=1)).any() or not allowed.any():
            own = state.rules_of[vm]
            alone = [rule for rule in own if isinstance(rule, Allow) and not (rule.nodes & left).any()]
            rules = {rule.rule: None for rule in alone or (*own, *state.totals) if rule.rule >= 0}
            names = [name_of(arrays.problem.constraints[rule]) for rule in rules]
            return f"no host{' with room' if allowed.any() else ''} is allowed by {listed(names, 3)}"
        for r in np.flatnonzero(~available[allowed].any(axis=0)).tolist():
            free = np.where(allowed, (state.allocatable - state.load)[:, r].clip(min=0), -1)
            needed = amount_text(arrays.shown(int(arrays.need[vm, r]), r), arrays.resources[r])
            emptiest, most = arrays.nodes[int(free.argmax())], arrays.shown(int(free.max()), r)
            return f"it needs {needed}, and {emptiest} has the most left, {most:.10g}"
        return f"no host has capacity for its {' and '.join(arrays.resources)} at once"
