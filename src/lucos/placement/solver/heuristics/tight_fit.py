"""Fits VMs on full hosts: overfills them first, then moves and swaps VMs until all fit."""

from __future__ import annotations

import numpy as np

from lucos.placement.primitives import Amounts, Ints
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.local_search import BLOCK, Aim, approach

# The resolution to which a host's capacity is normalised, so that all resources weigh the same.
PARTS = 1 << 40


def crowd(state: Assignment, vms: Ints, nodes: Ints) -> int | None:
    """Place VMs on these hosts, largest first, ignoring capacity. Returns the first VM that rules reject."""
    among = np.zeros(len(state.arrays.nodes), dtype=np.bool_)
    among[nodes] = True
    part = state.arrays.need[vms] / np.maximum(state.capacity[nodes].sum(axis=0), 1)
    for vm in vms[np.argsort(-part.max(axis=1, initial=0.0), kind="stable")].tolist():
        options = np.flatnonzero(state.allowed(vm) & among).astype(np.int32)
        if not len(options):
            return int(vm)
        state.put(vm, int(options[state.fullness(vm, options).argmin()]))
    return None


def relieve(state: Assignment, nodes: Ints) -> bool:
    """Move and exchange VMs among these hosts until none holds too much; whether that was possible."""
    weight = np.maximum(PARTS * len(nodes) // np.maximum(state.capacity[nodes].sum(axis=0), 1), 1)
    relief = Aim(state.allocatable, weight, relief=True)
    approach(state, nodes, relief)
    if len(state.overloaded()) and len(nodes) <= BLOCK:
        approach(state, nodes, Aim(_even(state, nodes), weight, relief=False))
        approach(state, nodes, relief)
    return not len(state.overloaded())


def _even(state: Assignment, nodes: Ints) -> Amounts:
    """[N, R] the loads of these hosts when all are equally full."""
    total = np.maximum(state.capacity[nodes].sum(axis=0), 1)
    return np.asarray(state.capacity * (state.load.sum(axis=0) / total), dtype=np.int64)
