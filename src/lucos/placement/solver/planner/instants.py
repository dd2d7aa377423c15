"""Encodes rules over a timeline: waits for departures, group relocations, orderings and limits."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from lucos.model import Allocate
from lucos.placement.primitives import (
    Allow,
    AnyPrimitive,
    Apart,
    Distinct,
    Margin,
    Near,
    Online,
    Timing,
    Together,
    Total,
    When,
)
from lucos.placement.problem import Limits
from lucos.placement.solver.exact.cpsat import negated
from lucos.placement.solver.planner.rules import conflict, standing
from lucos.placement.solver.planner.timeline import Act, Timeline
from lucos.placement.solver.planner.timing import Span
from lucos.placement.solver.planner.vjobs import is_paused, vjob_transitions


def bind_instants(timeline: Timeline) -> None:
    """Add all continuous rules, capacities and timing constraints to the model."""
    arrays = timeline.arrays
    always = standing(arrays)
    timeline.bind_capacity([rule for rule in always if isinstance(rule, Total)])
    for rule in always:
        match rule:
            case Online():
                timeline.bind_online(rule)
            case Together(relocate=True):
                _relocate(timeline, rule)
            case Apart() | Together() | Distinct() | Near():
                _keep_out(timeline, rule)
            case Allow() | Total() | Margin() | Timing():
                pass
    for timing in arrays.primitives:
        if isinstance(timing, Timing):
            _timing(timeline, timing)
    _limits(timeline)
    _vjobs(timeline)


def _held_now(timeline: Timeline, vms: list[int]) -> Iterator[tuple[int, int, int]]:
    """(VM, host, variable for the departure time) for each host that these VMs occupy initially."""
    known = set(vms)
    for vm in vms:
        act = timeline.acts.get(vm)
        if act is not None and act.host >= 0:
            yield vm, act.host, act.end
    for node, vm, ticks in timeline.arrays.leaving:
        if vm in known:
            yield vm, node, timeline.model.fixed(ticks)


def _keep_out(timeline: Timeline, rule: AnyPrimitive) -> None:
    """A VM arrives only after the VMs that conflict with it have left."""
    model, clash = timeline.model, conflict(rule)
    vms = rule.members
    held: dict[int, list[tuple[int, int, int]]] = {}
    for place in _held_now(timeline, vms):
        held.setdefault(place[1], []).append(place)
    for vm in vms:
        act = timeline.acts.get(vm)
        for literal, node in act.comes if act is not None else ():
            for there in [node] if isinstance(rule, Apart) else held:
                for other, _, until in held.get(there, ()):
                    if act is None or not clash((vm, node), (other, there)):
                        continue
                    if other == vm and act.host == there:
                        model.all_of((negated(literal),), ())
                    else:
                        model.after(act.start, until, (literal,))


def _relocate(timeline: Timeline, rule: Together) -> None:
    """Start all migrations to another group together.

    VMs that stop in the old group do so before these end.
    """
    model, group_of = timeline.model, rule.group_of
    acts = [timeline.acts[vm] for vm in rule.members if vm in timeline.acts]
    away: list[tuple[Act, int]] = []
    for act in acts:
        if act.migrates:
            literals = [p for p, node in act.comes if group_of[node] != group_of[act.host]]
            if literals:
                away.append((act, timeline.encoder.any_of(literals)))
    start = model.time()
    moved = timeline.encoder.any_of([literal for _, literal in away]) if away else None
    if moved is not None and len(away) > 1:
        model.at_least_one((negated(moved), *(literal for _, literal in away)))
    for act, literal in away:
        model.linear((act.start, start), (1, -1), low=0, high=0, given=(literal,))
    stopped = [act for act in acts if act.host >= 0 and act.stays is None and not act.comes]
    for act in stopped:
        _gone_in_time(timeline, act, away, moved)
    now = {int(group_of[act.host]) for act in acts if act.host >= 0}
    for act in acts:
        for literal, node in act.comes if act.host < 0 else ():
            if not now or int(group_of[node]) in now:
                continue
            if moved is not None:
                model.after(act.start, start, (literal, moved))
            alone = () if moved is None else (negated(moved),)
            for other in stopped:
                model.after(act.start, other.end, (literal, *alone))


def _gone_in_time(timeline: Timeline, act: Act, away: list[tuple[Act, int]], moved: int | None) -> None:
    """When the group moves, `act` ends before the last of its migrations does."""
    if moved is None:
        return
    model = timeline.model
    witnesses = model.booleans(len(away))
    for witness, (mover, literal) in zip(witnesses, away, strict=True):
        model.at_least_one((negated(witness), literal))
        model.after(mover.end, act.end, (witness,))
    model.at_least_one((negated(moved), *witnesses))


def _timing(timeline: Timeline, rule: Timing) -> None:
    model = timeline.model
    acts = [timeline.acts[vm] for vm in rule.vms.tolist() if vm in timeline.acts]
    if rule.when in (When.SEQUENCE, When.SERIALIZE):
        members = {timeline.arrays.vms[vm] for vm in rule.vms.tolist()}
        for step in timeline.arrays.problem.ongoing:
            if step.action.vm in members and not isinstance(step.action, Allocate):
                end = model.units_up(timeline.arrays.ticks(step.end_s))
                for act in acts:
                    model.linear((act.start,), (1,), low=end, given=act.leaves)
    match rule.when:
        case When.SEQUENCE:
            for first, then in combinations(acts, 2):
                model.after(then.start, first.end, (*first.leaves, *then.leaves))
        case When.SYNC:
            for a, b in combinations(acts, 2):
                model.linear((a.start, b.start), (1, -1), low=0, high=0, given=(*a.leaves, *b.leaves))
        case When.SERIALIZE:
            model.cumulative([(model.between(act.start, act.end, act.leaves), 1) for act in acts], 1)
        case When.NO_DELAY:
            for act in acts:
                model.linear((act.start,), (1,), high=model.units_down(timeline.arrays.latest(0.0)))
        case When.DEADLINE:
            for act in acts:
                model.linear((act.end,), (1,), high=model.units_down(rule.at), given=act.leaves)


def _vjobs(timeline: Timeline) -> None:
    """Pause a vjob's VMs together before any is saved, and unpause them together after all are resumed."""
    model, arrays = timeline.model, timeline.arrays
    asleep, awake = vjob_transitions(arrays)
    for vms in asleep:
        paused = [timeline.pause(vm, "pause") for vm in vms if not is_paused(arrays, vm)]
        for start, end in paused:
            model.linear((start, paused[0][0]), (1, -1), low=0, high=0)
            for vm in vms:
                model.after(timeline.acts[vm].start, end)
    for vms in awake:
        paused = [timeline.pause(vm, "pause") for vm in vms]
        unpaused = [timeline.pause(vm, "unpause") for vm in vms]
        for vm, (start, end) in zip(vms, paused, strict=True):
            model.after(start, timeline.acts[vm].end)
            model.after(unpaused[0][0], end)
        for start, _ in unpaused:
            model.linear((start, unpaused[0][0]), (1, -1), low=0, high=0)


def _limits(timeline: Timeline) -> None:
    """Limit concurrent migrations: in total, per source host and per destination."""
    limits, model = timeline.arrays.problem.limits, timeline.model
    if limits == Limits():
        return
    everywhere, out, into = list[Span](), dict[int, list[Span]](), dict[int, list[Span]]()
    for act in timeline.acts.values():
        if not act.migrates or not act.comes:
            continue
        span = (model.between(act.start, act.end, act.leaves), 1)
        everywhere.append(span)
        out.setdefault(act.host, []).append(span)
        if limits.in_per_node is not None:
            for literal, node in act.comes:
                into.setdefault(node, []).append((model.between(act.start, act.end, (literal,)), 1))
    for node, vm, ticks in timeline.arrays.leaving:
        span = (model.until(model.fixed(ticks)), 1)
        everywhere.append(span)
        out.setdefault(node, []).append(span)
        into.setdefault(int(timeline.arrays.host[vm]), []).append(span)
    for available, groups in (
        (limits.migrations, [everywhere]),
        (limits.out_per_node, list(out.values())),
        (limits.in_per_node, list(into.values())),
    ):
        for spans in groups:
            if available is not None and len(spans) > available:
                model.cumulative(spans, available)
