"""Consolidation: chooses the hosts to keep, then packs all VMs onto them.

Resource totals give a lower bound on the number of hosts.
"""

from __future__ import annotations

import numpy as np

from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.primitives import Allow, Ints, Mask, ints
from lucos.placement.solver.bounds import nodes_needed, static_mask
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.local_search import BLOCK
from lucos.placement.solver.heuristics.tight_fit import crowd, relieve

# How many host counts to try, starting at the lower bound.
COUNTS_TRIED = 4
# Spare capacity of the kept hosts, as a fraction of the demand. Some slack makes packing easier.
SPARE = (0.02, 0.005, 0.0)
# The work budget for choosing the hosts.
SELECTION_WORK = 0.05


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
