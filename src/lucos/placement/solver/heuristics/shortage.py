"""Spreads a resource shortage: VMs that migrate or start anyway go to the least overloaded hosts."""

from __future__ import annotations

import numpy as np

from lucos.placement.numeric.arrays import NOWHERE, Arrays
from lucos.placement.objectives import broken_rules, load_of
from lucos.placement.primitives import Amounts, ints
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.search import Search

PASSES_MAX = 4


def spread(search: Search) -> None:
    """Replace the best plan by one that moves the same VMs, and loads hosts more evenly by `nominal`."""
    arrays, best = search.arrays, search.best
    if best is None or not best.direct:
        return
    place, online = best.target.place, best.target.online
    soft = frozenset(rule.rule for rule in arrays.primitives if rule.weight)
    state = Assignment(arrays, soft - broken_rules(arrays, place, online).keys())
    state.online = online.copy()
    state.put_all(place)
    nominal = _nominal(arrays)
    size = (arrays.need / nominal.max(axis=0)).max(axis=1, initial=0.0)
    arriving = np.flatnonzero((place >= 0) & (place != arrays.place_now) & ~arrays.pinned)
    movers = sorted(arriving.tolist(), key=lambda vm: (-size[vm], vm))
    for vm in movers:
        state.put(vm, NOWHERE)
    if not all(_settle(state, nominal, vm) for vm in movers) or not state.sound():
        # Memory or rules are tight. Start from the places that are known to work.
        state.put_all(place)
    for _ in range(PASSES_MAX):
        if not sum(_settle(state, nominal, vm) for vm in movers):
            break
    if state.sound() and _shares(state.load, nominal) < _shares(load_of(arrays, place), nominal):
        search.offer(state.target(), sure=True)
        if search.best is not None and best.beats(search.best):
            search.best = best  # the objectives come first


def _nominal(arrays: Arrays) -> Amounts:
    """[N, R] the real capacities of hosts, from `Problem.nominal`."""
    amounts = arrays.capacity.copy()
    for name, by_node in arrays.problem.nominal.items():
        for node, amount in by_node.items() if name in arrays.resources else ():
            resource = arrays.resource_of(name)
            amounts[arrays.node_index[node], resource] = arrays.scaled(amount, resource)
    return np.maximum(amounts, 1)


def _shares(load: Amounts, nominal: Amounts) -> list[float]:
    """How full the hosts are, the fullest first."""
    return sorted((load / nominal).max(axis=1, initial=0.0).tolist(), reverse=True)


def _settle(state: Assignment, nominal: Amounts, vm: int) -> bool:
    """Put `vm` on the host that is least full with it. False if it stays where it is."""
    was = int(state.place[vm])
    nodes = ints(np.flatnonzero(state.allowed(vm)))
    nodes = nodes[state.fits(vm, nodes) & (nodes != was)]
    if not len(nodes):
        return False
    shares = ((state.load[nodes] + state.arrays.need[vm]) / nominal[nodes]).max(axis=1)
    if was >= 0 and shares.min() >= (state.load[was] / nominal[was]).max():
        return False
    state.put(vm, int(nodes[shares.argmin()]))
    return True
