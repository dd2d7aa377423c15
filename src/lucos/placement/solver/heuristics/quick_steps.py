"""Fast consolidation and load balancing, starting from a valid placement.

If the VMs cannot be packed onto the minimum number of hosts, consolidation evacuates the emptiest hosts onto
other used hosts. Each host is evacuated completely or not at all.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.objectives import balanced_nodes, fair_shares, mean_host_capacity, moves_of, result_value
from lucos.placement.primitives import Allow, Ints, Mask, ints
from lucos.placement.problem import Objective
from lucos.placement.solver.bounds import nodes_needed, static_mask
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.local_search import BLOCK, Aim, approach
from lucos.placement.solver.heuristics.tight_fit import crowd, relieve

# Thresholds for the balance gain of a migration, as fractions of an average host. If no migration reaches the
# first, all VMs stay. Otherwise the threshold is lowered until the result clearly beats greedy balancing.
GAIN_THRESHOLDS = (0.02, 0.01, 0.005, 0.0025, 0.0)
CLEAR_WIN_RATIO = 0.75

# How many host counts to try, starting at the lower bound.
COUNTS_TRIED = 4
# Spare capacity of the kept hosts, as a fraction of the demand. Some slack makes packing easier.
SPARE = (0.02, 0.005, 0.0)
# The work budget for choosing the hosts.
SELECTION_WORK = 0.05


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


# Consolidation: chooses the hosts to keep, then packs all VMs onto them.
# Resource totals give a lower bound on the number of hosts.
def use_fewer_nodes(state: Assignment) -> bool:
    """Consolidate onto nearly the minimum number of hosts. Returns whether any host was emptied."""
    before = state.place.copy()
    used = len(np.unique(before[before >= 0]))
    least = nodes_needed(state.arrays)
    named = np.zeros(len(state.arrays.nodes), dtype=np.bool_)
    for count in range(least, min(used, least + max(COUNTS_TRIED, least // 16))):
        # With many hosts, one more matters little and avoids searching for an exact fit.
        for spare in SPARE if count <= BLOCK else SPARE[:-1]:
            while (kept := _nodes_to_keep(state, count, named, spare)) is not None:
                outside = np.flatnonzero((state.place != NOWHERE) & ~np.isin(state.place, kept))
                unplaced = crowd(state, ints(outside), kept)
                if unplaced is None and relieve(state, kept) and state.sound():
                    return True
                allowed = None if unplaced is None else state.allowed(unplaced)
                state.put_all(before)
                if allowed is None:
                    break
                if not allowed.any():
                    return False
                named[np.where(allowed, state.capacity.sum(axis=1), -1).argmax()] = True
    return False


def _nodes_to_keep(state: Assignment, count: int, named: Mask, spare: float) -> Ints | None:
    """Choose at most `count` hosts, including `named`, with `spare` extra capacity and the most VMs."""
    # Imported late, as everywhere: most problems need no model.
    from lucos.placement.solver.exact.cpsat import Effort, Model

    arrays = state.arrays
    nodes = np.flatnonzero(state.online & ~arrays.closed)
    needed = np.ceil(arrays.need[arrays.runs].sum(axis=0) * (1 + spare)).astype(np.int64)
    model = Model()
    kept = model.booleans(len(nodes))
    model.linear(kept, [1] * len(nodes), high=count)
    for resource, amount in enumerate(needed.tolist()):
        model.linear(kept, state.capacity[nodes, resource].tolist(), low=amount)
    for mask in [*_masks(state), *(named & (np.arange(len(named)) == n) for n in np.flatnonzero(named))]:
        model.at_least_one(np.flatnonzero(mask[nodes]).tolist())
    model.minimize(kept, [-len(state.guests[node]) for node in nodes.tolist()])
    answer = model.solve(Effort(work=SELECTION_WORK))
    return nodes[np.flatnonzero(answer.values)].astype(np.int32) if answer.solved else None


def _masks(state: Assignment) -> list[Mask]:
    """The distinct sets of hosts that Allow rules permit for VMs, smallest first."""
    found: dict[bytes, Mask] = {}
    for vm in np.flatnonzero(state.arrays.runs).tolist():
        rules = [rule for rule in state.rules_of[vm] if isinstance(rule, Allow)]
        if rules:
            mask = static_mask(state.arrays, rules, state.online)
            found[mask.tobytes()] = mask
    return sorted(found.values(), key=lambda mask: int(mask.sum()))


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
