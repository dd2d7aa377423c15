"""Even loads with few moves, from a result in which nothing is violated."""

from __future__ import annotations

import numpy as np

from lucos.placement.objectives import balanced_nodes, fair_shares, node_worth, result_value
from lucos.placement.problem import Objective
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.local_search import Aim, approach

# By how much of an average node a migration has to even out loads. Where the first brake lets nothing move,
# all stay; else it is released step by step until the result clearly beats making every move that helps.
BRAKES = (0.02, 0.01, 0.005, 0.0025, 0.0)
CLEARLY = 0.75


def balance(state: Assignment, moves_max: int | None = None, *, stays: bool = False) -> bool:
    """Bring loads nearer to an even spread; whether anything changed. Rules and capacities keep holding.

    With `moves_max` the best single moves are made until so many VMs are migrated. What is where it runs
    already `stays` if migrations count for more than loads.
    """
    if stays:
        return _even_out(state, BRAKES[0], stays=True)
    if moves_max is not None:
        return _even_out(state, BRAKES[0], exchanges=False, moves_max=moves_max)
    before = state.place.copy()
    if not _even_out(state, BRAKES[0]):
        return False
    braked = state.place.copy()
    state.put_all(before)
    _even_out(state, 0.0, exchanges=False)
    greedy, reached = state.place.copy(), _unevenness(state)
    state.put_all(braked)
    for brake in BRAKES[1:]:
        if _unevenness(state) <= CLEARLY * reached:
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
    """Moves, and exchanges, while one is worth it; whether there was any."""
    nodes = np.flatnonzero(balanced_nodes(state.arrays)).astype(np.int32)
    worth = int(brake * node_worth(state.arrays))
    aim = Aim(*fair_shares(state.arrays))
    return approach(state, nodes, aim, worth, exchanges=exchanges, moves_max=moves_max, stays=stays)
