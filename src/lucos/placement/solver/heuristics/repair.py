"""Vectorised repair: a first placement in milliseconds. VMs move only to fix violations or to free capacity.

`covers` chooses the VMs that must leave each host. The largest VMs are placed first, each on the host that is
emptiest afterwards (or fullest, on a second try). Hosts that need not wait for a departure are preferred. A
VM that fits nowhere displaces a smaller VM that can go elsewhere.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TypeGuard

import numpy as np

from lucos.placement.numeric.arrays import NOWHERE, RUNNING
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
from lucos.placement.solver.bounds import Leavers, leavers
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.satisfaction import holds, total_on

# Rounds of choosing and placing VMs. A round may find violations that the previous round caused.
ROUNDS_MAX = 6
# On large clusters the FEW emptiest hosts are tried first. They are chosen again every FEW_RENEWED moves.
FEW = 512
FEW_RENEWED = 128
# How many hosts and guests are tried to free capacity for one VM.
NODES_TRIED = 12
SWAPS_TRIED = 40


class Style(StrEnum):
    EMPTIEST = "emptiest"
    FULLEST = "fullest"


def repair(
    state: Assignment, cost: Amounts, style: Style = Style.EMPTIEST, first: Leavers | None = None
) -> list[int]:
    """Change `state` until nothing is violated. Returns the VMs that could not be placed; empty on success.

    cost[V] is each VM's migration cost. `first` is the result of `leavers` for the initial state, if known.
    """
    _boot_nodes(state)
    tried: set[int] = set()
    for turn in range(ROUNDS_MAX):
        found = first if turn == 0 and first is not None else leavers(state, cost)
        movers = [*found.chosen, *_rule_movers(state)]
        waiting = np.flatnonzero((state.arrays.target == RUNNING) & (state.place == NOWHERE))
        movers = list(dict.fromkeys([*movers, *(int(vm) for vm in waiting)]))
        if not movers:
            return [int(vm) for _, vms, cover in found.covers if cover.chosen is None for vm in vms]
        stuck = _place_all(state, _with_groups(state, movers), style)
        if stuck and tried.issuperset(stuck):
            return stuck
        tried.update(stuck)
    return [int(vm) for vm in leavers(state, cost).chosen] or _rule_movers(state)


def _place_all(state: Assignment, movers: list[int], style: Style) -> list[int]:
    """Unassign all `movers`, then place them, largest first. Returns the VMs that fit nowhere."""
    arrays = state.arrays
    origin = {vm: int(state.place[vm]) for vm in movers}
    for vm in movers:
        state.put(vm, NOWHERE)
    size = (arrays.need / np.maximum(arrays.capacity.max(axis=0, initial=1), 1)).max(axis=1, initial=0.0)
    stuck: list[int] = []
    few = np.empty(0, np.int32)
    units = _units(state, movers)
    for turn, unit in enumerate(sorted(units, key=lambda unit: (-size[unit].sum(), unit))):
        if turn % FEW_RENEWED == 0 and len(arrays.nodes) > FEW and style is Style.EMPTIEST:
            few = state.emptiest(FEW)
        if len(unit) > 1 and _place_together(state, unit, style):
            continue
        stuck += [vm for vm in unit if not _place(state, vm, style, origin[vm], few)]
    return stuck


def _units(state: Assignment, movers: list[int]) -> list[list[int]]:
    """Partition `movers` into units of VMs that must share a host."""
    left = dict.fromkeys(movers)
    units = []
    for vm in movers:
        if vm not in left:
            continue
        gathered = [rule for rule in state.rules_of[vm] if _one_node_each(rule)]
        unit = [int(o) for rule in gathered for o in rule.vms if int(o) in left] or [vm]
        unit = list(dict.fromkeys(unit))
        for member in unit:
            del left[member]
        units.append(unit)
    return units


def _one_node_each(rule: AnyPrimitive) -> TypeGuard[Together]:
    """A gather: every host is a group of its own."""
    return isinstance(rule, Together) and int(rule.group_of.max(initial=-1)) + 1 == len(rule.group_of)


def _place_together(state: Assignment, unit: list[int], style: Style) -> bool:
    """Put VMs that must share a host on one that takes them all; False when there is none."""
    allowed = np.logical_and.reduce([state.allowed(vm) for vm in unit])
    need = state.arrays.need[unit].sum(axis=0)
    nodes = np.flatnonzero(allowed & np.all(state.load + need <= state.allocatable, axis=1)).astype(np.int32)
    if not len(nodes):
        return False
    node = _best(state, unit[0], nodes, style)
    for vm in unit:
        state.put(vm, node)
    return True


def _place(state: Assignment, vm: int, style: Style, origin: int, few: Ints) -> bool:
    """Put `vm` on the best host, looking at `few` first; False when none can take it."""
    allowed = state.allowed(vm)
    if origin >= 0 and allowed[origin] and state.fits(vm, ints([origin]))[0]:
        # The VM fits on its previous host again, because other VMs left.
        state.put(vm, origin)
        return True
    for turn, nodes in enumerate((few[allowed[few]], np.flatnonzero(allowed).astype(np.int32))):
        options = nodes[state.fits(vm, nodes)]
        at_once = options[state.fits_at_once(vm, options)]
        if len(at_once) or (len(options) and turn):
            state.put(vm, _best(state, vm, at_once if len(at_once) else options, style))
            return True
    return _make_space(state, vm, allowed, style)


def _best(state: Assignment, vm: int, nodes: Ints, style: Style) -> int:
    full = state.fullness(vm, nodes)
    return int(nodes[full.argmin() if style is Style.EMPTIEST else full.argmax()])


def _make_space(state: Assignment, vm: int, allowed: Mask, style: Style) -> bool:
    """Push one guest of an allowed host elsewhere, so that `vm` fits."""
    arrays = state.arrays
    nodes = np.flatnonzero(allowed)
    lack = (state.load + arrays.need[vm] - state.allocatable)[nodes].clip(min=0)
    order = np.argsort((lack / np.maximum(arrays.capacity[nodes], 1)).sum(axis=1), kind="stable")
    swaps = 0
    for i in order[:NODES_TRIED]:
        node = int(nodes[i])
        guests = [g for g in state.guests[node] if np.all(arrays.need[g] >= lack[i])]
        for guest in sorted(guests, key=lambda g: (int(arrays.need[g].sum()), g)):
            swaps += 1
            if swaps > SWAPS_TRIED:
                return False
            others = np.flatnonzero(state.allowed(guest)).astype(np.int32)
            others = others[state.fits(guest, others) & (others != node)]
            if not len(others):
                continue
            state.put(guest, _best(state, guest, others, style))
            if state.allowed(vm)[node] and state.fits(vm, ints([node]))[0]:
                state.put(vm, node)
                return True
            state.put(guest, node)
    return False


def _boot_nodes(state: Assignment) -> None:
    """Hosts that may be online but are not are booted only when the others cannot hold all VMs."""
    arrays = state.arrays
    needed = arrays.need[arrays.target == RUNNING].sum(axis=0)
    sleeping = [int(n) for n in np.flatnonzero(~state.online & (arrays.node_target == -1) & ~arrays.closed)]
    while sleeping and (arrays.capacity[state.online & ~arrays.closed].sum(axis=0) < needed).any():
        state.online[sleeping.pop(0)] = True


def _rule_movers(state: Assignment) -> list[int]:
    """VMs to move for rules that bind several hosts at once (those of one host are `leavers`)."""
    return [vm for rule in state.hard for vm in _culprits(state, rule)]


def _culprits(state: Assignment, rule: AnyPrimitive) -> list[int]:
    place = state.place
    match rule:
        case Together():
            return _outside(state, [int(vm) for vm in rule.vms], rule.group_of)
        case Distinct() | Near() if holds(rule, state.arrays, place, state.online, state.load):
            return []
        case Distinct():
            return [vm for vm in rule.members if place[vm] >= 0]
        case Near():
            return [vm for vm in rule.members[1:] if place[vm] >= 0]
        case Total():
            return _surplus(state, rule)
        case Allow() | Apart() | Online() | Margin() | Timing():
            return []


def _outside(state: Assignment, vms: list[int], group_of: np.ndarray) -> list[int]:
    """The VMs outside the group that holds the most of `vms`; all placed VMs if none is in a group."""
    groups = {vm: int(group_of[state.place[vm]]) for vm in vms if state.place[vm] >= 0}
    known = sorted(group for group in groups.values() if group >= 0)
    if not known:
        return list(groups)
    home = max(known, key=known.count)
    return [vm for vm, group in groups.items() if group != home]


def _surplus(state: Assignment, rule: Total) -> list[int]:
    """The largest VMs on the limited hosts, until the rest is within the limit."""
    need = np.ones(len(state.place), np.int64) if rule.resource < 0 else state.arrays.need[:, rule.resource]
    over = total_on(rule, state.arrays, state.place) - rule.limit
    chosen: list[int] = []
    if over <= 0:
        return chosen
    there = np.flatnonzero((state.place >= 0) & rule.nodes[state.place])
    enough = there[need[there] >= over]
    if len(enough):
        return [int(enough[need[enough].argmin()])]
    for vm in there[np.argsort(-need[there], kind="stable")]:
        if over <= 0 or need[vm] == 0:
            break
        chosen.append(int(vm))
        over -= int(need[vm])
    return chosen


def _with_groups(state: Assignment, movers: list[int]) -> list[int]:
    """`movers`, plus the VMs that share a single-host group with a mover and must follow it."""
    wanted = dict.fromkeys(movers)
    for vm in movers:
        for rule in state.rules_of[vm]:
            if not isinstance(rule, Together) or state.place[vm] < 0:
                continue
            group = rule.group_of[state.place[vm]]
            if group >= 0 and (rule.group_of == group).sum() == 1:
                wanted.update(dict.fromkeys(int(other) for other in rule.vms if state.place[other] >= 0))
    return list(wanted)
