"""Balances load with few migrations, starting from a valid placement."""

from __future__ import annotations

import numpy as np

from lucos.placement.objectives import balanced_nodes, fair_shares, mean_host_capacity, result_value
from lucos.placement.problem import Objective
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.local_search import Aim, approach

# Thresholds for the balance gain of a migration, as fractions of an average host. If no migration reaches the
# first, all VMs stay. Otherwise the threshold is lowered until the result clearly beats greedy balancing.
GAIN_THRESHOLDS = (0.02, 0.01, 0.005, 0.0025, 0.0)
CLEAR_WIN_RATIO = 0.75


def balance(state: Assignment, moves_max: int | None = None, *, stays: bool = False) -> bool:
    """Balance the load without breaking rules or capacities. Returns whether anything changed.

    With `moves_max`, the best single migrations are made until that many VMs have moved. With `stays`, VMs on
    their original host stay there, because fewer migrations matter more than balance.
    """
    if stays:
        return _even_out(state, GAIN_THRESHOLDS[0], stays=True)
    if moves_max is not None:
        return _even_out(state, GAIN_THRESHOLDS[0], exchanges=False, moves_max=moves_max)
    before = state.place.copy()
    if not _even_out(state, GAIN_THRESHOLDS[0]):
        return False
    braked = state.place.copy()
    state.put_all(before)
    _even_out(state, 0.0, exchanges=False)
    greedy, reached = state.place.copy(), _unevenness(state)
    state.put_all(braked)
    for brake in GAIN_THRESHOLDS[1:]:
        if _unevenness(state) <= CLEAR_WIN_RATIO * reached:
            return True
        _even_out(state, brake)
    if _unevenness(state) > reached:
        state.put_all(greedy)
        _even_out(state, 0.0)
    return True


def _unevenness(state: Assignment) -> int:
    return result_value(Objective.BALANCE, state.arrays, state.place, state.online)


def _even_out(
    state: Assignment,
    brake: float,
    *,
    exchanges: bool = True,
    moves_max: int | None = None,
    stays: bool = False,
) -> bool:
    """Move and swap VMs while the gain exceeds the threshold `brake`. Returns whether any VM moved."""
    nodes = np.flatnonzero(balanced_nodes(state.arrays)).astype(np.int32)
    worth = int(brake * mean_host_capacity(state.arrays))
    aim = Aim(*fair_shares(state.arrays))
    return approach(state, nodes, aim, worth, exchanges=exchanges, moves_max=moves_max, stays=stays)
