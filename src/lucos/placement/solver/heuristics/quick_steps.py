"""Fast consolidation and load balancing, starting from a valid placement.

If the VMs cannot be packed onto the minimum number of hosts, consolidation evacuates the emptiest hosts onto
other used hosts. Each host is evacuated completely or not at all.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from lucos.placement.objectives import moves_of
from lucos.placement.problem import Objective
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.balance import balance
from lucos.placement.solver.heuristics.fewer_nodes import use_fewer_nodes


def shape(state: Assignment, objectives: Sequence[Objective], moves_max: int | None = None) -> bool:
    """Bring `state` nearer to the objectives; whether anything changed. Rules and capacities keep holding.

    At most `moves_max` VMs are migrated in the end.
    """
    changed = False
    if Objective.NODES_USED in objectives or Objective.ENERGY in objectives:
        before = state.place.copy()
        changed = use_fewer_nodes(state)
        if not changed or not _within(state, moves_max):
            state.put_all(before)
            changed = _consolidate(state, moves_max)
    if Objective.ENERGY in objectives:
        changed |= _turn_off(state)
    if Objective.BALANCE in objectives:
        before_it = objectives[: objectives.index(Objective.BALANCE)]
        changed |= balance(state, moves_max, stays=Objective.MIGRATIONS in before_it)
    return changed


def _within(state: Assignment, moves_max: int | None) -> bool:
    return moves_max is None or moves_of(state.arrays, state.place) <= moves_max


def _turn_off(state: Assignment) -> bool:
    """Switch off the hosts that hold nothing, keep no image and need not be on."""
    arrays = state.arrays
    busy = np.asarray([bool(there) for there in state.guests])
    busy[arrays.image_nodes] = True
    idle = state.online & ~busy & (arrays.node_target == -1)
    state.online[idle] = False
    return bool(idle.any())


def _consolidate(state: Assignment, moves_max: int | None) -> bool:
    changed = False
    for node in state.emptiest(len(state.arrays.nodes)):
        before, guests = state.place.copy(), list(state.guests[node])
        if guests and _empty(state, int(node), guests):
            if not _within(state, moves_max):
                state.put_all(before)
                break
            changed = True
    return changed


def _empty(state: Assignment, node: int, guests: list[int]) -> bool:
    """Move all guests to other used hosts, each to the fullest that takes it; all or none."""
    size = state.arrays.need.sum(axis=1)
    moved: list[int] = []
    for vm in sorted(guests, key=lambda vm: (-size[vm], vm)):
        used = np.asarray([bool(there) for there in state.guests])
        used[node] = False
        options = np.flatnonzero(state.allowed(vm) & used).astype(np.int32)
        options = options[state.fits(vm, options)]
        if not len(options):
            for back in moved:
                state.put(back, node)
            return False
        state.put(vm, int(options[state.fullness(vm, options).argmax()]))
        moved.append(vm)
    return True
