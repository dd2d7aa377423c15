"""Builds a plan from scheduled times: action numbers, dependencies, and reasons for waiting.

An action that enters a contended pool depends on the first departures, in order of end time, that free enough
capacity for it and for all earlier arrivals. So any set of started actions fits, whatever their real order
and duration: the dependencies of the latest arrival cover all the earlier ones.
"""

from __future__ import annotations

from heapq import heappop, heappush

from lucos.common.plain import listed
from lucos.model import (
    Allocate,
    AnyAction,
    BootNode,
    Kill,
    Migrate,
    Plan,
    PlannedAction,
    Shutdown,
    ShutdownNode,
    Suspend,
)
from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.solver.planner.actions import Step, Work
from lucos.placement.solver.planner.list_scheduler import Times
from lucos.placement.solver.planner.network import mibps

SHOWN_MAX = 3


def plan_of(work: Work, times: Times, why: dict[int, str]) -> Plan:
    """Build the plan from fully scheduled steps. `why` has the reason for each VM."""
    steps = work.steps
    planned = [i for i, step in enumerate(steps) if not step.ongoing]
    planned.sort(key=lambda i: (times.start[i], times.end[i], i))
    taken = [step.number for step in steps if step.ongoing]
    first = max(taken, default=-1) + 1
    number = {i: position for position, i in enumerate(planned, start=first)}
    number |= {i: step.number for i, step in enumerate(steps) if step.ongoing}
    waits = dependencies(work, times, planned)
    turns = _shared(work, times, _turns(work, times, planned))
    seconds = work.arrays.seconds
    actions = []
    for i in planned:
        step = steps[i]
        before = sorted(number[b] for b in {*waits[i], *turns[i]})
        actions.append(
            PlannedAction(
                number[i],
                _with_rate(step.action, times.rate[i]),
                tuple(before),
                _reason(work, times, i, waits[i], why),
                seconds(times.start[i]),
                seconds(times.end[i]),
            )
        )
    return Plan(tuple(actions))


def _with_rate(action: AnyAction, rate_bps: int) -> AnyAction:
    if not rate_bps or not isinstance(action, Migrate):
        return action
    return Migrate(action.vm, action.source, action.destination, action.amounts, round(mibps(rate_bps), 6))


def dependencies(work: Work, times: Times, order: list[int]) -> dict[int, list[int]]:
    """For each step (in `order` of their starts) the steps that must end before it starts."""
    # Relocations add stricter precedences than their rule needs, which the schedule may not keep.
    waits = {i: [b for b in work.steps[i].after if times.end[b] <= times.start[i]] for i in order}
    enters: dict[int, list[tuple[int, int]]] = {}
    for i in order:
        for pool, amount in work.steps[i].takes:
            if pool not in work.loose | work.turns:
                enters.setdefault(pool, []).append((i, amount))
    leaves: dict[int, list[tuple[int, int]]] = {pool: [] for pool in enters}
    for i, step in enumerate(work.steps):
        for pool, amount in step.gives:
            if pool in leaves:
                leaves[pool].append((i, amount))
    for pool, entering in enters.items():
        leaving = sorted(leaves[pool], key=lambda entry: (times.end[entry[0]], entry[0]))
        available, passed = work.free[pool], 0
        for i, amount in entering:
            available -= amount
            while available < 0 and passed < len(leaving):
                available += leaving[passed][1]
                passed += 1
            waits[i] += [b for b, _ in leaving[:passed] if b != i]
    return _shared(work, times, waits)


def _shared(work: Work, times: Times, waits: dict[int, list[int]]) -> dict[int, list[int]]:
    """Give steps that start together the same dependencies, and remove duplicates."""
    for members in work.together:
        for at in {times.start[i]: None for i in members}:
            same = [i for i in members if times.start[i] == at]
            shared = [b for i in same for b in waits[i]]
            waits.update(dict.fromkeys(same, shared))
    return {i: list(dict.fromkeys(before)) for i, before in waits.items()}


def _turns(work: Work, times: Times, order: list[int]) -> dict[int, list[int]]:
    """For each step, the steps whose slot it takes over under a concurrency limit."""
    waits: dict[int, list[int]] = {i: [] for i in order}
    running: dict[int, list[tuple[int, int]]] = {pool: [] for pool in work.turns}
    ongoing = [i for i, step in enumerate(work.steps) if step.ongoing]
    for i in (*ongoing, *order):
        for pool in (pool for pool, _ in work.steps[i].takes if pool in running):
            while len(running[pool]) >= work.free[pool] and i in waits:
                waits[i].append(heappop(running[pool])[1])
            heappush(running[pool], (times.end[i], i))
    return waits


def _reason(work: Work, times: Times, i: int, waits: list[int], why: dict[int, str]) -> str:
    step = work.steps[i]
    given = why.get(step.vm, "") if step.vm >= 0 else ""
    start = times.start[i]
    if not work.arrays.seconds(start):
        return given
    last = [b for b in waits if times.end[b] == start]
    if last:
        text = f"waits until {listed((_event(work.steps[b], step.vm) for b in last), SHOWN_MAX)}"
    elif step.path:
        text = "waits for bandwidth"
    else:
        text = "waits for another action"
    return f"{given}; {text}" if given else text


def _event(step: Step, for_vm: int) -> str:
    """What the end of a step means to the VM (or host) that waits for it."""
    if step.vm == for_vm != NOWHERE:
        return "its action before has ended"
    match step.action:
        case Migrate(vm=vm, source=source):
            return f"{vm} has left {source}"
        case Allocate(vm=vm, node=node):
            return f"{vm} takes less of {node}"
        case Suspend(vm=vm, node=node) | Shutdown(vm=vm, node=node) | Kill(vm=vm, node=node) if node:
            return f"{vm} has left {node}"
        case BootNode(node=node):
            return f"{node} is on"
        case ShutdownNode(node=node):
            return f"{node} is off"
        case other:
            return f"{other.vm} is done"
