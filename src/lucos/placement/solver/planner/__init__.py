"""Schedules the actions that take a cluster to a target placement, keeping every rule on the way.

`schedule` is the entry point. List scheduling almost always succeeds immediately.
"""

from __future__ import annotations

from lucos.model import Plan
from lucos.placement.numeric.arrays import NOWHERE, Arrays, Target
from lucos.placement.problem import Objective
from lucos.placement.solver.planner.actions import Work, work_between
from lucos.placement.solver.planner.bypass import Detours, planned
from lucos.placement.solver.planner.deadlock import Deadlock
from lucos.placement.solver.planner.list_scheduler import (
    Times,
    dependent_steps,
    drop_ample_pools,
    least_sum_of_ends,
    list_schedule,
)
from lucos.placement.solver.planner.network import Wires
from lucos.placement.solver.planner.plans import plan_of
from lucos.placement.solver.planner.rules import bind_rules
from lucos.placement.solver.planner.sequences import shortest_sequence

__all__ = ["Deadlock", "schedule"]

# How many times list scheduling is tried, with priority for the steps that got stuck.
RETRIES = 3
# The maximum number of interdependent steps that CP-SAT schedules, and its share of the work. EXACT applies
# when list scheduling got stuck; BETTER applies when it succeeded but some steps wait.
EXACT_STEPS_MAX, EXACT_SHARE = 500, 0.2
BETTER_STEPS_MAX, BETTER_SHARE = 150, 0.05
# Detours are searched exhaustively up to this many VMs times hosts. PLACES_PER_WORK limits the (VM, host)
# pairs examined per unit of work, over all configurations.
SEARCHED_PAIRS_MAX = 160
PLACES_PER_WORK = 100_000


def schedule(arrays: Arrays, target: Target, *, work: float = 1.0, seed: int = 0) -> Plan | Deadlock:
    """A plan from the current state to `target`, or the deadlock that prevents it.

    `work` (about seconds of one core) limits the effort to break deadlocks and shorten waits. With 0, only
    list scheduling is used.
    """
    network = arrays.problem.cluster.network
    wires = Wires(arrays, network) if network is not None else None
    todo = work_between(arrays, target)
    bind_rules(todo)
    stuck = [i for i, step in enumerate(todo.steps) if step.vm in todo.hopeless]
    if wires is not None:
        wires.connect(todo)
    drop_ample_pools(todo)
    if todo.hopeless and not (stuck and work):
        names = tuple(arrays.vms[vm] for vm in todo.hopeless)
        return Deadlock(names, "; ".join(todo.hopeless.values()))
    times = None
    if not stuck:
        times, stuck = _listed(todo, wires)
        if work:
            times, stuck = _improved(todo, wires, times, stuck, work, seed)
        if not stuck:
            return plan_of(todo, times, target.why)
    if work and (found := _by_detours(arrays, target, stuck, todo, wires, work)) is not None:
        return found
    return Deadlock.of(todo, stuck, times)


def _listed(todo: Work, wires: Wires | None) -> tuple[Times, list[int]]:
    """Run list scheduling, retrying with stuck steps first. Returns the times and the stuck steps."""
    first: frozenset[int] = frozenset()
    for _ in range(RETRIES):
        times = list_schedule(todo, wires, first)
        stuck = times.missing(todo)
        if not stuck or first.issuperset(stuck):
            break
        first = first.union(stuck)
    return times, stuck


def _improved(
    todo: Work, wires: Wires | None, times: Times, stuck: list[int], work: float, seed: int
) -> tuple[Times, list[int]]:
    """The best times of steps that wait or are stuck, when the exact model of them is small enough."""
    asked = todo.arrays.problem.objective
    timed = [o for o in asked if o in (Objective.SUM_OF_ENDS, Objective.MAKESPAN)]
    last = bool(timed) and timed[0] is Objective.MAKESPAN

    def worth(times: Times) -> tuple[int, int]:
        ends = [end for end, step in zip(times.end, todo.steps, strict=True) if not step.ongoing]
        return max(ends, default=0) if last else 0, sum(ends)

    if not stuck and (wires is not None or worth(times)[1] <= least_sum_of_ends(todo)):
        return times, stuck
    steps_max, share = (EXACT_STEPS_MAX, EXACT_SHARE) if stuck else (BETTER_STEPS_MAX, BETTER_SHARE)
    if len(dependent_steps(todo)) > steps_max:
        return times, stuck
    # Imported late: CP-SAT costs more time and memory than most schedules do.
    from lucos.placement.solver.exact.cpsat import Effort
    from lucos.placement.solver.planner.timing import best_times

    goal = Objective.MAKESPAN if last else Objective.SUM_OF_ENDS
    found = best_times(todo, wires, goal, Effort(work=share * work, seed=seed), times)
    if found is None or found.missing(todo):
        return times, stuck
    return (found, []) if stuck or worth(found) < worth(times) else (times, stuck)


def _by_detours(
    arrays: Arrays, target: Target, stuck: list[int], todo: Work, wires: Wires | None, work: float
) -> Plan | Deadlock | None:
    """A plan in which some VMs take a detour; or the proof that no sequence of actions leads there."""
    path = None
    pairs = len(arrays.vms) * len(arrays.nodes)
    if pairs <= SEARCHED_PAIRS_MAX:
        states_max = int(PLACES_PER_WORK * min(work, 1.0)) // pairs
        found = shortest_sequence(arrays, target, wires, states_max)
        if found.hops is None and found.exhausted:
            return Deadlock.of(todo, stuck, proved=found.exact)
        path = found.hops
    if path is None:
        order = [step.vm for step in todo.steps if step.vm != NOWHERE and not step.ongoing]
        path = Detours(arrays, target, wires).run(order)
    made = planned(arrays, target, path, wires) if path is not None else None
    return plan_of(*made, target.why) if made is not None else None
