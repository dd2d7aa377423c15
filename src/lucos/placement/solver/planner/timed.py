"""Placement and schedule in one CP-SAT model. It proves optimality among plans with one action per VM.

The placement constraints are those of `exact`, unchanged. `timeline` and `instants` add the timing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import gcd
from operator import mul

import numpy as np

from lucos.model import BootNode, Pause, Plan, ShutdownNode, Unpause
from lucos.placement.numeric.arrays import NOWHERE, RUNNING, Arrays, Target
from lucos.placement.primitives import Amounts, Mask, Timing
from lucos.placement.problem import Objective, Status
from lucos.placement.solver.exact.choices import Choices, Scope, choices_of
from lucos.placement.solver.exact.cpsat import Effort, negated
from lucos.placement.solver.exact.goals import Goals, Sum, action_ticks
from lucos.placement.solver.exact.model import PlaceResult, node_states, solve_stages
from lucos.placement.solver.exact.rules import Encoder
from lucos.placement.solver.planner.actions import vm_ticks, work_between
from lucos.placement.solver.planner.instants import bind_instants
from lucos.placement.solver.planner.list_scheduler import Times, drop_ample_pools
from lucos.placement.solver.planner.network import Wires
from lucos.placement.solver.planner.plans import plan_of
from lucos.placement.solver.planner.rules import bind_rules
from lucos.placement.solver.planner.timeline import Timeline
from lucos.placement.solver.planner.timing import TimedModel
from lucos.placement.solver.planner.vjobs import vjob_transitions


class TimedResult(PlaceResult, frozen=True):
    """The joint model's result. The status refers only to plans with one action per VM.

    With a network, the model ignores bandwidth contention, so it gives bounds but no plan.
    """

    plan: Plan | None = None


def solve_timed(
    arrays: Arrays,
    objective: Sequence[Objective],
    *,
    hint: Target | None = None,
    effort: Effort = Effort(),  # noqa: B008
    explain: Callable[[Target], None] = lambda _: None,
) -> TimedResult:
    """The best plan; the sum of ends decides among equals. `explain` fills the reasons of its target."""
    choices = choices_of(arrays, None, None, None, Scope(arrays))
    if (np.diff(choices.first) == 0).any():
        return TimedResult(Status.INFEASIBLE)
    pair_ticks, carried = _pair_ticks(arrays, choices)
    unit, horizon = _scale(arrays, pair_ticks)
    model = TimedModel(unit, horizon)
    model.booleans(len(choices.node))
    online = node_states(arrays, choices, model, set(objective))
    if (online[arrays.image_nodes] == Encoder.OFF).any():
        return TimedResult(Status.INFEASIBLE)
    encoder = Encoder(arrays, choices, model, online)
    for row in range(len(choices.vms)):
        model.exactly_one(choices.pairs(row))
    if not carried.all():
        model.all_of([negated(p) for p in np.flatnonzero(~carried).tolist()], ())
    encoder.capacities()
    for primitive in arrays.primitives:
        if not isinstance(primitive, Timing) and (not primitive.weight or Objective.PENALTY in objective):
            encoder.add(primitive)
    timeline = Timeline(encoder, model, pair_ticks.tolist())
    bind_instants(timeline)
    stages = [_stage(timeline, Goals(encoder), name) for name in objective]
    if Objective.SUM_OF_ENDS not in objective:
        stages.append(_stage(timeline, Goals(encoder), Objective.SUM_OF_ENDS))
    if hint is not None:
        at = hint.place[choices.vm] == choices.node
        model.hint(range(len(at)), at.astype(int).tolist())
    found, variables = solve_stages(encoder, stages, len(objective), effort)
    if found.target is None:
        return TimedResult(found.status, work=found.work)
    explain(found.target)
    factors = [model.unit if o in (Objective.SUM_OF_ENDS, Objective.MAKESPAN) else 1 for o in objective]
    values, bounds = tuple(map(mul, found.values, factors)), tuple(map(mul, found.bounds, factors))
    if arrays.problem.cluster.network is not None:
        return TimedResult(Status.FEASIBLE, found.target, (), bounds, found.work)
    plan = _plan(timeline, found.target, variables)
    return TimedResult(found.status, found.target, values, bounds, found.work, plan)


def _pair_ticks(arrays: Arrays, choices: Choices) -> tuple[Amounts, Mask]:
    """How long the action of each pair takes at least (0: there is none), and whether it can be done."""
    vms, nodes = choices.vm, choices.node
    state, stays = arrays.state[vms], arrays.host[vms] == nodes
    ticks = action_ticks(arrays, vms, nodes)
    carried = np.ones(len(ticks), dtype=np.bool_)
    if arrays.problem.cluster.network is not None:
        wires = Wires(arrays, arrays.problem.cluster.network)
        for pair in np.flatnonzero((state == RUNNING) & ~stays).tolist():
            vm, names = int(vms[pair]), arrays.nodes
            fastest = wires.fastest(vm, names[arrays.host[vm]], names[nodes[pair]])
            carried[pair] = fastest is not None
            ticks[pair] = fastest or ticks[pair]
    return ticks, carried


def _scale(arrays: Arrays, pair_ticks: Amounts) -> tuple[int, int]:
    """The model's time unit, and an upper bound on the makespan of a schedule without needless waits."""
    stops = arrays.change_ticks[~arrays.runs & (arrays.target != arrays.state)].tolist()
    switches = arrays.node_ticks[~arrays.online | (arrays.node_target != 1)].tolist()
    paused = [
        vm_ticks(arrays, kind, vm)
        for groups in vjob_transitions(arrays)
        for vms in groups
        for vm in vms
        for kind in ("pause", "unpause")
    ]
    under_way = [arrays.ticks(step.end_s) for step in arrays.problem.ongoing]
    longest = int(pair_ticks.max(initial=0)) * len(arrays.vms)
    length = longest + sum(stops) + sum(switches) + sum(paused) + max(under_way, default=0)
    unit = gcd(*pair_ticks.tolist(), *stops, *switches, *paused, *under_way)
    return unit, min(arrays.horizon, length)


def _stage(timeline: Timeline, goals: Goals, objective: Objective) -> Sum:
    """The objective over the variables; times in units of the model."""
    ends = [act.end for act in timeline.acts.values()]
    ends += [switch.end for node, switch in timeline.switches.items() if node not in timeline.booting]
    ends += [end for _, end in timeline.pauses.values()]
    if objective is Objective.SUM_OF_ENDS:
        return Sum(ends, [1] * len(ends))
    if objective is not Objective.MAKESPAN:
        return goals.of(objective)
    last = timeline.model.time()
    for instant in ends:
        timeline.model.after(last, instant)
    return Sum([last], [1])


def _plan(timeline: Timeline, target: Target, variables: Sequence[int]) -> Plan:
    """The plan to `target` with the times that the model found."""
    arrays, model = timeline.arrays, timeline.model
    work = work_between(arrays, target)
    bind_rules(work)
    drop_ample_pools(work)
    start = []
    for step in work.steps:
        if step.ongoing:
            at = 0
        elif isinstance(step.action, Pause | Unpause):
            kind = "pause" if isinstance(step.action, Pause) else "unpause"
            at = variables[timeline.pauses[step.vm, kind][0]]
        elif step.vm != NOWHERE:
            at = variables[timeline.acts[step.vm].start]
        else:
            assert isinstance(step.action, BootNode | ShutdownNode)
            at = variables[timeline.switches[arrays.node_index[step.action.node]].start]
        start.append(at * model.unit)
    end = [at + step.ticks for at, step in zip(start, work.steps, strict=True)]
    times = Times(start, end, [0] * len(start))
    return plan_of(work, times, target.why)
