"""`solve`: from a problem to a plan that the independent checker accepted, or to a proof that there is none.

Repair gives a first plan in milliseconds and bounds say how far it can be from the best. Small problems are
then solved to the optimum with placement and schedule in one model; large ones are improved neighbourhood by
neighbourhood, several in parallel, until the bound, the budget or the end of progress is reached.
"""

from __future__ import annotations

import numpy as np

from lucos.placement.clock import now_s
from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.objectives import broken_rules, moves_of
from lucos.placement.preparation.validation import validate
from lucos.placement.primitives import ints
from lucos.placement.problem import Budget, Objective, Problem, Solution, Status
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.heuristics.quick_steps import shape
from lucos.placement.solver.heuristics.repair import Style, repair
from lucos.placement.solver.heuristics.shortage import spread
from lucos.placement.solver.heuristics.tight_fit import crowd, relieve
from lucos.placement.solver.search import JOINT_MAX, Progress, Search

PLAIN = Budget()
UNPROVED = Solution(
    Status.UNKNOWN, reasons=("repair found no plan, and the budget allows no further search",)
)
# The maximum number of broken soft rules that repair tries to satisfy one by one.
SOFT_RULES_TRIED = 20


def solve(problem: Problem, budget: Budget = PLAIN, on_progress: Progress | None = None) -> Solution:
    """The best plan for `problem` within `budget` (5 units of work when it says nothing).

    Statuses: optimal (over plans in which a VM takes at most one action), feasible (with the bound),
    infeasible (with a conflict core, or in words when no order of actions leads to any result), unknown.
    Raises `InputError` for names, amounts and rules that make no sense.
    """
    validate(problem)
    search = Search(problem, budget, on_progress)
    solution = _solve(search, budget, on_progress)
    if not problem.nominal or search.best is None:
        return solution
    spread(search)
    return search.solution(Status.OPTIMAL if search.proved else Status.FEASIBLE)


def _solve(search: Search, budget: Budget, on_progress: Progress | None) -> Solution:
    if not search.arrays.clashes and search.has_capacity:
        _repair(search)
        if search.proved:
            return search.solution(Status.OPTIMAL)
        if search.meter.work == 0.0:
            return search.solution(Status.FEASIBLE) if search.best is not None else UNPROVED
    # Imported late: CP-SAT costs more time and memory than most problems do.
    from lucos.placement.solver.improve import prove_or_improve

    solution = prove_or_improve(search)
    if solution.status is Status.INFEASIBLE and search.arrays.keeps_groups and search.pairs <= JOINT_MAX:
        # A group that may not migrate can still move by suspend and resume.
        found = prove_or_improve(Search(search.problem, budget, on_progress, naps=True))
        return found if found.solved else solution
    return solution


def _repair(search: Search) -> None:
    """A first result, or a second one of another style when the first has no schedule or misses the bound."""
    at_s = now_s()
    if kept := _soft_rules_to_keep(search):
        search.keep(kept)
    search.stats["repair_s"] += now_s() - at_s
    for style in Style:
        at_s = now_s()
        state = Assignment(search.arrays, search.kept)
        stuck = repair(state, search.costs.amounts, style, search.found)
        search.stats["repair_s"] += now_s() - at_s
        if not stuck and state.sound():
            if search.offer(state.target()) and search.meter.moves is not None:
                search.moves_max = max(search.meter.moves, moves_of(search.arrays, state.place))
            shaped = not search.placed_well and shape(state, search.objectives, search.moves_max)
            if shaped and state.sound():
                search.offer(state.target())
            if search.placed_well or search.braked:
                break
    if search.best is None:
        _squeeze(search, state)


def _squeeze(search: Search, state: Assignment) -> None:
    """Force the VMs that repair could not place onto allowed hosts, then fix overloads by swaps."""
    unplaced = np.flatnonzero(search.arrays.runs & (state.place == NOWHERE))
    nodes = ints(np.flatnonzero(state.online & ~search.arrays.closed))
    if crowd(state, ints(unplaced), nodes) is None and relieve(state, nodes) and state.sound():
        search.offer(state.target())


def _soft_rules_to_keep(search: Search) -> frozenset[int]:
    """Soft rules that can hold together: all, or the currently satisfied plus any that repair can add."""
    arrays = search.arrays
    weights = {rule.rule: rule.weight for rule in arrays.primitives if rule.weight}
    if not weights or search.objectives[0] is not Objective.PENALTY:
        return frozenset()
    if _can_keep(search, frozenset(weights)):
        return frozenset(weights)
    broken = broken_rules(arrays, search.start.place, search.start.online)
    kept = frozenset(weights) - broken.keys()
    if not _can_keep(search, kept):
        # Rules on VMs that have yet to start hold now, whatever they ask.
        kept = frozenset()
    for rule in sorted(weights.keys() - kept, key=lambda rule: (-weights[rule], rule))[:SOFT_RULES_TRIED]:
        if _can_keep(search, kept | {rule}):
            kept |= {rule}
    return kept


def _can_keep(search: Search, kept: frozenset[int]) -> bool:
    state = Assignment(search.arrays, kept)
    return not repair(state, search.costs.amounts) and state.sound()
