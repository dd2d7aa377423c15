"""Improves on repair with exact models: of a whole small problem, or of neighbourhoods of a large one.

A neighbourhood is a few hosts, with the VMs that are on them now or in the best result. Everything else is
fixed, so every rule is supported. Disjoint neighbourhoods are solved in parallel. Their results are merged
one by one, each only if the whole placement stays valid.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import zip_longest

import numpy as np
from msgspec.structs import replace

from lucos.placement.clock import now_s
from lucos.placement.numeric.arrays import RUNNING, Arrays, Target
from lucos.placement.objectives import load_of, moves_of, shown
from lucos.placement.preparation.contradictions import contradictions
from lucos.placement.primitives import Ints, ints
from lucos.placement.problem import OUT_OF_BUDGET, Core, Objective, Problem, Solution, Status
from lucos.placement.solver.exact import Effort, PlaceResult, Scope, place
from lucos.placement.solver.exact.core import (
    Feasible,
    aggregate_conflict,
    clash_core,
    conflict,
    sentence,
)
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.quick_steps import shape
from lucos.placement.solver.heuristics.repair import repair
from lucos.placement.solver.lowering import arrays_of
from lucos.placement.solver.planner import Deadlock
from lucos.placement.solver.planner.timed import solve_timed
from lucos.placement.solver.reasons import add_reasons
from lucos.placement.solver.satisfaction import holds
from lucos.placement.solver.search import JOINT_MAX, Search

# VMs times hosts up to which one model places all VMs.
WHOLE_MAX = 60_000
# Rounds without progress after which the search for a better plan ends.
STALE_MAX = 6
# How many placements with deadlocked actions are excluded before giving up.
TARGETS_MAX = 40
# The work budget of one neighbourhood.
CHUNK = 0.4
# The work charged for building a neighbourhood's model.
BUILD_WORK = 0.02
NODES_PER_CHUNK = 16
VMS_PER_CHUNK = 300
# The maximum number of contradictions to report when no plan was found.
REASONS_MAX = 4
# VMs times hosts above which no model of the whole problem is built.
MODEL_MAX = 1_000_000
# The work budget for the model of the whole problem.
WHOLE_WORK = 2.0
# The work budget for the joint model of placement and schedule.
JOINT_WORK = 2.0
# The joint model's budget with zero-duration actions and a network. A unit then takes up to ten seconds.
INSTANTS_WORK = 0.4
# With a budget below this, the search for a minimal core stops after FEASIBILITY_CHECKS_MAX checks.
EXPLAINED_WORK = 1.0
FEASIBILITY_CHECKS_MAX = 4
# The work budget for one feasibility check of a subset of the rules.
FEASIBILITY_WORK = 1.0


def prove_or_improve(search: Search) -> Solution:
    """Spend the remaining budget on improving the plan, or on proving optimality or infeasibility."""
    at_s = now_s()
    try:
        return _answer(search)
    finally:
        search.stats["improve_s"] += now_s() - at_s


def _answer(search: Search) -> Solution:
    if search.arrays.clashes:
        return infeasible(search.problem, clash_core(search.arrays))
    if search.best is None and aggregate_conflict(search.arrays) is not None:
        return infeasible(search.problem, conflict(search.problem, _asked(search)))
    if search.pairs <= WHOLE_MAX and _whole(search, WHOLE_WORK):
        return search.solution(Status.OPTIMAL)
    direct = True
    if search.pairs <= JOINT_MAX and search.moves_max is None and not search.hopeless:
        status = _joint(search)
        if status is Status.OPTIMAL:
            return search.solution(Status.OPTIMAL)
        direct = status is not Status.INFEASIBLE
    if search.best is None or (direct and not search.best.direct):
        refused = _find(search)
        if search.best is None:
            assert refused is not None
            return refused
    proved = direct and _better(search)
    return search.solution(Status.OPTIMAL if proved else Status.FEASIBLE)


def _better(search: Search) -> bool:
    """Alternate neighbourhood search and whole models with growing budgets. True if proved optimal."""
    scope, rng, work = Scope(search.arrays), np.random.default_rng(search.meter.seed), WHOLE_WORK
    while not search.finished:
        _improve(search, scope, rng)
        if search.finished or search.braked or not search.meter.patient:
            break
        work *= 2
        if search.pairs <= WHOLE_MAX and _whole(search, work):
            return True
    return search.proved


def infeasible(problem: Problem, core: Core) -> Solution:
    return Solution(Status.INFEASIBLE, core=core, reasons=(sentence(core, problem),))


def _joint(search: Search) -> Status:
    """Placement and schedule in one model. INFEASIBLE: no plan in which each VM acts at most once."""
    instants = search.arrays.parts > 1 and search.problem.cluster.network is not None
    result = solve_timed(
        search.arrays,
        search.objectives,
        hint=None if search.best is None else search.best.target,
        effort=_effort(search, INSTANTS_WORK if instants else JOINT_WORK),
        explain=partial(add_reasons, search.start),
    )
    search.meter.spend(result.work)
    if result.bounds:
        search.raise_bounds(result.bounds[:1], result.bounds[:1])
    if result.target is not None:
        search.offer(result.target, result.plan, sure=result.status is Status.OPTIMAL)
    return result.status


def _whole(search: Search, work: float) -> bool:
    """Solve all VMs in one untimed model, for lower bounds. True if a plan is proved optimal."""
    result = _place_all(search, work)
    search.hopeless = result.status is Status.INFEASIBLE
    if result.target is None:
        return False
    braked = search.braked
    search.raise_bounds(result.values, result.bounds)
    if braked:
        return False
    search.offer(result.target)
    least = [
        shown(o, search.arrays, value) for o, value in zip(search.objectives, result.values, strict=True)
    ]
    best = search.best
    if best is not None and best.direct and search.reaches(least):
        return result.status is Status.OPTIMAL
    search.at_once = True
    result = _place_all(search, work, at_once=True)
    if result.target is not None:
        search.offer(result.target)
    return False


def _place_all(search: Search, work: float, *, at_once: bool = False) -> PlaceResult:
    best = search.best
    # A model in which soft rules are hard is far easier, and no worse once a plan keeps them all.
    kept = best is not None and search.objectives[0] is Objective.PENALTY and not best.values[0]
    result = place(
        search.arrays,
        objective=search.objectives[kept:],
        at_most=_limits(search) | ({Objective.PENALTY: 0} if kept else {}),
        hint=None if best is None else best.target,
        at_once=at_once,
        effort=_effort(search, work),
    )
    search.meter.spend(result.work)
    if not kept or result.target is None:
        return result
    return replace(result, values=(0, *result.values), bounds=(0, *result.bounds))


def _limits(search: Search) -> dict[Objective, int]:
    return {} if search.moves_max is None else {Objective.MIGRATIONS: search.moves_max}


def _effort(search: Search, work: float | None) -> Effort:
    """The remaining budget, capped at `work`."""
    left = [w for w in (search.meter.work, work) if w is not None]
    return Effort(search.meter.time_s, min(left, default=None), search.meter.seed)


def _find(search: Search) -> Solution | None:
    """Find a first plan with growing neighbourhoods. Returns None on success, else the failure to report."""
    arrays = search.arrays
    forbidden: list[dict[int, int]] = []
    waits: list[Deadlock] = []
    if search.hopeless:
        return infeasible(search.problem, conflict(search.problem, _asked(search)))
    repaired = _repaired(search) if search.pairs > WHOLE_MAX else None
    for nodes in _growing(search, repaired):
        whole, status = nodes is None, Status.UNKNOWN
        while not search.meter.over and len(forbidden) < TARGETS_MAX:
            result = _place_part(search, nodes, repaired, forbidden)
            status = result.status
            search.meter.spend(result.work + BUILD_WORK)
            if result.target is None:
                break
            if search.offer(result.target) and search.best is not None and search.best.direct:
                return None
            if search.deadlock is not None:
                waits.append(search.deadlock)
            running = np.flatnonzero(arrays.target == RUNNING)
            forbidden.append({int(vm): int(result.target.place[vm]) for vm in running})
        if whole and status is Status.INFEASIBLE and search.best is None:
            return _no_plan(search, waits, len(forbidden))
    reasons = [waits[-1].text] if waits else []
    reasons += [OUT_OF_BUDGET] if search.meter.over or not waits else []
    known = contradictions(search.problem.constraints, search.problem.cluster)
    return Solution(
        Status.UNKNOWN,
        bounds=tuple(search.bounds),
        reasons=(*reasons, *known[:REASONS_MAX]),
        stats=search.stats,
    )


def _no_plan(search: Search, waits: list[Deadlock], results: int) -> Solution:
    """The failure after an exhaustive search: no valid placement exists, or none can be reached."""
    if not results:
        return infeasible(search.problem, conflict(search.problem, _asked(search)))
    never = len(waits) == results and all(wait.proved for wait in waits)
    why = waits[-1].text if waits else "their actions wait for each other"
    text = f"{results} results satisfy the rules, but none can be reached: {why}"
    return Solution(Status.INFEASIBLE if never else Status.UNKNOWN, reasons=(text,), stats=search.stats)


def _asked(search: Search) -> Feasible:
    """`_can_hold`, with limited calls under a small budget. The core may then not be minimal."""
    meter = search.meter
    if meter.work is None or meter.given >= EXPLAINED_WORK:
        return _can_hold
    left = FEASIBILITY_CHECKS_MAX

    def can_hold(problem: Problem) -> bool | None:
        nonlocal left
        left -= 1
        return _can_hold(problem) if left >= 0 else None

    return can_hold


def _can_hold(problem: Problem) -> bool | None:
    """Whether some result satisfies the rules of `problem`; None when that is not known."""
    arrays = arrays_of(problem)
    if arrays.clashes:
        return False
    state = Assignment(arrays)
    if not repair(state, np.ones(len(arrays.vms), np.int64)) and state.sound():
        return True
    result = place(arrays, objective=(), effort=Effort(work=FEASIBILITY_WORK))
    return None if result.status is Status.UNKNOWN else result.target is not None


Repaired = tuple[Assignment, list[int]]
"""The assignment after repair, and the VMs that repair could not place."""


def _repaired(search: Search) -> Repaired:
    state = Assignment(search.arrays, search.kept)
    return state, repair(state, search.costs.amounts, first=search.found)


def _growing(search: Search, repaired: Repaired | None) -> Iterator[Ints | None]:
    """Growing sets of hosts around the VMs that repair could not place; finally None for all hosts."""
    arrays = search.arrays
    if repaired is not None:
        state, stuck = repaired
        size = NODES_PER_CHUNK * 2
        while stuck and size * 4 < len(arrays.nodes):
            near = [np.flatnonzero(state.allowed(vm)) for vm in stuck[:size]]
            order = state.emptiest(len(arrays.nodes))
            wanted = np.isin(order, np.concatenate(near))
            homes = arrays.host[stuck][arrays.host[stuck] >= 0]
            yield ints(np.unique(np.concatenate([homes, order[wanted][:size]])))
            size *= 3
    if search.pairs <= MODEL_MAX:
        yield None


def _place_part(
    search: Search, nodes: Ints | None, repaired: Repaired | None, forbidden: list[dict[int, int]]
) -> PlaceResult:
    arrays = search.arrays
    if nodes is None or repaired is None:
        return place(arrays, objective=search.objectives, forbidden=forbidden, effort=_effort(search, None))
    state, stuck = repaired
    free, candidates = _around(arrays, state.target(), nodes, stuck)
    return place(
        arrays,
        objective=search.objectives,
        start=state.target(),
        free=free,
        candidates=candidates,
        forbidden=forbidden,
        effort=_effort(search, CHUNK * 4),
    )


def _around(
    arrays: Arrays, now: Target, nodes: Ints, also: list[int] | None = None
) -> tuple[Ints, list[Ints]]:
    """The VMs on these hosts, now or when the plan begins, and where each may go."""
    runs = arrays.target == RUNNING
    started = arrays.place_now
    near = np.flatnonzero(runs & (np.isin(now.place, nodes) | np.isin(started, nodes)))
    free = ints(np.unique([*near[:VMS_PER_CHUNK], *(also or ())]))
    keep = now.place[free]
    return free, [ints(np.unique(np.append(nodes, k))) if k >= 0 else nodes for k in keep]


def _improve(search: Search, scope: Scope, rng: np.random.Generator) -> None:
    """Neighbourhood search from the best plan; ends at the bounds, with the budget, or when it is stale."""
    stale = 0
    while stale < STALE_MAX and not search.finished:
        found = _round(search, scope, rng)
        stale = 0 if found else stale + 1
    if search.braked and search.best is not None:
        state = Assignment(search.arrays, search.kept)
        state.online = search.best.target.online.copy()
        state.put_all(search.best.target.place)
        if shape(state, search.objectives, search.moves_max) and state.sound():
            search.offer(state.target())


def _round(search: Search, scope: Scope, rng: np.random.Generator) -> bool:
    """Solve neighbourhoods in parallel. True if any improved the plan."""
    assert search.best is not None
    start = search.best.target
    parts = _neighbourhoods(search, rng)
    limits = _limits(search)
    if search.braked:
        limits[Objective.MIGRATIONS] = moves_of(search.arrays, start.place)

    def solved(nodes: Ints) -> PlaceResult:
        free, candidates = _around(search.arrays, start, nodes)
        return place(
            search.arrays,
            objective=search.objectives,
            start=start,
            free=free,
            candidates=candidates,
            at_most=limits,
            at_once=search.at_once,
            hint=start,
            effort=_effort(search, CHUNK),
            scope=scope,
        )

    with ThreadPoolExecutor(max(1, search.meter.workers)) as pool:
        results = list(pool.map(solved, parts))
    better = False
    for result in results:
        search.meter.spend(result.work + BUILD_WORK)
        if result.target is not None:
            better |= search.offer(_merged(search.arrays, start, result.target, search.best.target))
    return better


def _merged(arrays: Arrays, start: Target, found: Target, best: Target) -> Target:
    """Apply a neighbourhood's changes to the best placement. Returns `found` if the merge is invalid."""
    changed = found.place != start.place
    place_ = np.where(changed, found.place, best.place).astype(np.int32)
    online = np.where(found.online != start.online, found.online, best.online)
    load = load_of(arrays, place_)
    fine = bool((load <= arrays.capacity).all()) and not (online[place_[place_ >= 0]] == 0).any()
    fine = fine and all(holds(r, arrays, place_, online, load) for r in arrays.primitives if not r.weight)
    return Target(place_, online) if fine else found


def _neighbourhoods(search: Search, rng: np.random.Generator) -> list[Ints]:
    """Disjoint sets of hosts: half of each where VMs move or loads are extreme, the rest at random."""
    assert search.best is not None
    arrays, target = search.arrays, search.best.target
    usable = np.flatnonzero((target.online | (arrays.node_target == -1)) & ~arrays.closed)
    moved = np.flatnonzero(arrays.runs & (target.place != arrays.host))
    touched = np.unique(np.concatenate([target.place[moved], arrays.host[moved]]))
    touched = touched[np.isin(touched, np.concatenate([usable, arrays.host]))]
    load = load_of(arrays, target.place)
    full = arrays.fullness(load)
    used = usable[full[usable] > 0]
    extreme = used[np.argsort(full[used], kind="stable")][: NODES_PER_CHUNK * 2]
    pool = [rng.permutation(touched[touched >= 0]), rng.permutation(extreme), rng.permutation(usable)]
    dealt = (node for turn in zip_longest(*pool) for node in turn if node is not None)
    order = ints(list(dict.fromkeys(dealt)) if len(usable) else [])
    count = min(max(1, search.meter.workers), -(-len(order) // NODES_PER_CHUNK))
    return [order[i : count * NODES_PER_CHUNK : count] for i in range(count)]
