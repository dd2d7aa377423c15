"""Lower bounds on a plan's cost, from the load that must leave each host."""

from __future__ import annotations

import msgspec
import numpy as np

from lucos.placement.numeric.arrays import NOWHERE, RUNNING, SLEEPING, Arrays
from lucos.placement.objectives import memory_of, milliwatts, objectives_of
from lucos.placement.primitives import Allow, Amounts, Apart, Ints, Mask, ints
from lucos.placement.problem import Objective
from lucos.placement.solver.covers import Cover, cheapest
from lucos.placement.solver.heuristics.assignment import Assignment, usable_amounts

# Weights of the second and first objectives in the combined cost. Each migration also adds 1.
SECOND = 1 << 12
FIRST = 1 << 40
# Above this cost the second objective is dropped, so that sums stay within 63 bits.
ALONE = 1 << 12


class Leavers(msgspec.Struct, frozen=True):
    """The VMs that must leave (`forced`), and per host the cheapest set that fixes the other violations."""

    forced: Ints
    covers: tuple[tuple[int, Ints, Cover], ...]
    """(host, its movable VMs, the cover as positions among these VMs)"""

    @property
    def chosen(self) -> list[int]:
        """All VMs to migrate: the forced VMs, and the VMs of each feasible cover."""
        picked = [int(vms[i]) for _, vms, cover in self.covers for i in cover.chosen or ()]
        return [*(int(vm) for vm in self.forced), *picked]


def stay_ticks(arrays: Arrays) -> Amounts:
    """[V] ticks to resize a VM in place; 0 if its allocation does not change."""
    grows = (arrays.need != arrays.use).any(axis=1)
    return np.where(grows, arrays.allocate_ticks, 0)


def move_cost(objective: Objective, arrays: Arrays) -> Amounts:
    """[V] the minimum extra cost of migrating each running VM, in units of the objective."""
    match objective:
        case Objective.MIGRATIONS:
            return np.ones(len(arrays.vms), np.int64)
        case Objective.MIGRATED_MEMORY:
            return np.asarray(memory_of(arrays))
        case Objective.SUM_OF_ENDS:
            return np.asarray(np.maximum(arrays.migrate_ticks - stay_ticks(arrays), 0))
        case _:
            return np.zeros(len(arrays.vms), np.int64)


class Costs(msgspec.Struct, frozen=True, eq=False):
    """[V] migration costs that combine the objectives into one number.

    `objective` is the first objective that migrations affect, and `unit` is its weight. A set that is
    cheapest by the combined cost is also cheapest by that objective alone.
    """

    amounts: Amounts
    objective: Objective | None = None
    unit: int = 1


def costs_of(arrays: Arrays) -> Costs:
    named = [o for o in objectives_of(arrays.problem) if move_cost(o, arrays).any()]
    if not named:
        return Costs(np.ones(len(arrays.vms), np.int64))
    cost = move_cost(named[0], arrays)
    if len(named) == 1 or cost.max() > ALONE:
        return Costs(cost * SECOND + 1, named[0], SECOND)
    less = np.minimum(move_cost(named[1], arrays), FIRST // SECOND**2 - 1)
    return Costs(cost * FIRST + less * SECOND + 1, named[0], FIRST)


def static_mask(arrays: Arrays, rules: list[Allow], online: Mask) -> Mask:
    """[N] the usable hosts that these Allow rules permit."""
    mask = online & ~arrays.closed
    for rule in rules:
        mask &= rule.nodes
    return np.asarray(mask)


def leavers(state: Assignment, cost: Amounts, unit: int = 1, *, boots: bool = False) -> Leavers:
    """The VMs that must leave their hosts in the current assignment.

    With `boots`, an offline host counts as a destination. A bound needs that, as a plan may boot the host.
    """
    arrays, place = state.arrays, state.place
    hosts = ~arrays.closed if boots else state.online
    forced = np.zeros(len(arrays.vms), dtype=np.bool_)
    there = np.flatnonzero(place >= 0)
    forced[there] = arrays.closed[place[there]] | ~state.online[place[there]]
    for rule in state.hard:
        if isinstance(rule, Allow):
            vms = rule.vms[place[rule.vms] >= 0]
            forced[vms] |= ~rule.nodes[place[vms]]
    load = state.load.copy()
    np.subtract.at(load, place[forced], arrays.need[forced])
    clashing: dict[int, list[Apart]] = {}
    for apart, node in state.clashes(np.where(forced, NOWHERE, place)):
        clashing.setdefault(node, []).append(apart)
    over = np.flatnonzero((load > state.capacity).any(axis=1))
    troubled = sorted({*(int(node) for node in over), *clashing})
    covers = []
    for node in troubled:
        here = {vm: _can_leave(state, vm, node, hosts) for vm in state.guests[node] if not forced[vm]}
        covers.append(_cover(state, node, load[node], (cost, unit), here, clashing.get(node, [])))
    return Leavers(np.flatnonzero(forced).astype(np.int32), tuple(covers))


def _cover(
    state: Assignment,
    node: int,
    load: Amounts,
    costs: tuple[Amounts, int],
    here: dict[int, bool],
    rules: list[Apart],
) -> tuple[int, Ints, Cover]:
    """The cheapest set of VMs to leave one host, including VMs that conflict with an immovable VM.

    `here` says for each VM of the host whether the VM can leave.
    """
    arrays = state.arrays
    cost, unit = costs
    movable = ints([vm for vm, can_leave in here.items() if can_leave])
    at = {int(vm): i for i, vm in enumerate(movable)}
    clashes, must = [], np.zeros(len(movable), dtype=np.bool_)
    for rule in rules:
        guests = [[vm for vm in here if vm in side] for side in state.sides(rule)]
        present = [side for side in guests if side]
        stuck = [any(vm not in at for vm in side) for side in present]
        sides = [ints([at[vm] for vm in side if vm in at]) for side in present]
        if sum(stuck) > 1:
            return node, movable, Cover(None, 0, 0)
        if any(stuck):
            for side, stays in zip(sides, stuck, strict=True):
                must[side] |= not stays
        else:
            clashes.append(sides)
    excess = load - state.capacity[node]
    if not must.any():
        return node, movable, cheapest(cost[movable], arrays.need[movable], excess, clashes, unit)
    first, rest = np.flatnonzero(must), np.flatnonzero(~must)
    excess = excess - arrays.need[movable[first]].sum(axis=0)
    kept = {int(position): i for i, position in enumerate(rest)}
    left = [[ints([kept[int(p)] for p in side if int(p) in kept]) for side in sides] for sides in clashes]
    open_ = [[side for side in sides if len(side)] for sides in left]
    open_ = [sides for sides in open_ if len(sides) > 1]
    more = cheapest(cost[movable[rest]], arrays.need[movable[rest]], excess, open_, unit)
    spent = int(cost[movable[first]].sum())
    if more.chosen is None:
        return node, movable, Cover(None, 0, 0)
    chosen = (*(int(i) for i in first), *(int(rest[i]) for i in more.chosen))
    return node, movable, Cover(chosen, spent + more.cost, spent + more.bound)


def _can_leave(state: Assignment, vm: int, node: int, hosts: Mask) -> bool:
    rules = [rule for rule in state.rules_of[vm] if isinstance(rule, Allow)]
    if not rules:
        return True
    mask = static_mask(state.arrays, rules, hosts)
    return bool(mask.sum() > mask[node])


def lower_bound(objective: Objective, start: Assignment, costs: Costs, found: Leavers) -> int:
    """A lower bound on the objective. `found` is the result of `leavers` for `start` and `costs`."""
    arrays = start.arrays
    if objective is Objective.NODES_USED:
        return nodes_needed(arrays)
    if objective is Objective.MAKESPAN:
        return _longest(start)
    if objective is Objective.ENERGY:
        return _idle_power(arrays)
    cost = move_cost(objective, arrays)
    if not cost.any():
        return 0
    same = objective is costs.objective and (start.online | arrays.closed).all()
    known, unit = (found, costs.unit) if same else (leavers(start, cost, boots=True), 1)
    bound = int(cost[known.forced].sum()) + sum(cover.bound // unit for _, _, cover in known.covers)
    if objective is Objective.SUM_OF_ENDS:
        bound += sum(int(ticks.sum()) for ticks in _least_ticks(arrays))
    return bound


def _resumes(arrays: Arrays) -> Mask:
    """[V] asleep now and running in the result."""
    return np.asarray(arrays.runs & (arrays.state == SLEEPING))


def _changes(arrays: Arrays) -> Mask:
    """[V] whether the VM changes state, other than by resuming."""
    return np.asarray((arrays.target != arrays.state) & ~_resumes(arrays))


def _least_ticks(arrays: Arrays) -> list[Amounts]:
    """Ticks of actions that no placement avoids: changes of state, the cheaper of staying and moving."""
    turned = (arrays.node_target >= 0) & ((arrays.node_target == 1) != arrays.online)
    return [
        arrays.change_ticks[_changes(arrays)],
        np.minimum(arrays.resume_local_ticks, arrays.resume_remote_ticks)[_resumes(arrays)],
        np.minimum(stay_ticks(arrays), arrays.migrate_ticks)[arrays.runs & arrays.runs_now],
        arrays.node_ticks[turned],
    ]


def _longest(state: Assignment) -> int:
    arrays = state.arrays
    ticks = _least_ticks(arrays)
    found = leavers(state, np.ones(len(arrays.vms), np.int64), boots=True)
    ticks.append(arrays.migrate_ticks[found.forced])
    ticks += [
        arrays.migrate_ticks[vms].min(keepdims=True)
        for _, vms, cover in found.covers
        if cover.bound and len(vms)
    ]
    return max((int(t.max()) for t in ticks if len(t)), default=0)


def nodes_needed(arrays: Arrays) -> int:
    """A lower bound on the number of hosts used, from the largest hosts and the scarcest resource."""
    needed = arrays.need[arrays.target == RUNNING].sum(axis=0)
    offered = -np.sort(-usable_amounts(arrays), axis=0)
    counts = [
        int(np.searchsorted(np.cumsum(offered[:, r]), needed[r])) + 1 for r in range(len(needed)) if needed[r]
    ]
    return max(counts, default=0) if (arrays.target == RUNNING).any() else 0


def _idle_power(arrays: Arrays) -> int:
    """A lower bound on power in milliwatts: the idle power of the fewest, most efficient hosts."""
    idle = sorted(0 if table is None else int(table.min()) for table in milliwatts(arrays))
    return sum(idle[: nodes_needed(arrays)])


def busy_ticks(arrays: Arrays, where: Ints) -> int:
    """The total duration of the VM actions for a placement. Host boots and shutdowns are excluded."""
    stays = arrays.runs & arrays.runs_now
    moved = stays & (where != arrays.host)
    resumes = _resumes(arrays)
    local = resumes & (where == arrays.host)
    return int(
        arrays.migrate_ticks[moved].sum()
        + stay_ticks(arrays)[stays & ~moved].sum()
        + arrays.change_ticks[_changes(arrays)].sum()
        + arrays.resume_local_ticks[local].sum()
        + arrays.resume_remote_ticks[resumes & ~local].sum()
    )
