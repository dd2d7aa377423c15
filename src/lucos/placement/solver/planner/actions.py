"""Turns the difference between the current state and a target into steps that take and release capacity.

Free capacity is counted in pools. Pool `node * R + r` is the free amount of resource `r` on a host. Other
pools model rules (`rules.py`), limits and links (`network.py`). All pools work alike: a step takes capacity
when it starts, and releases capacity when it ends.
"""

from __future__ import annotations

import msgspec
import numpy as np

from lucos.model import (
    Allocate,
    AnyAction,
    Boot,
    BootNode,
    Kill,
    Migrate,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
)
from lucos.model.actions import Amounts as NamedAmounts
from lucos.placement.constraints.lowered import usage_now
from lucos.placement.numeric.arrays import KILLED, NOWHERE, READY, RUNNING, SLEEPING, Arrays, Target
from lucos.placement.primitives import Amounts

Room = list[tuple[int, int]]
"""Pairs of pool and amount, amounts > 0."""

_STOPS: dict[int, type[Suspend] | type[Shutdown] | type[Kill]] = {
    SLEEPING: Suspend,
    READY: Shutdown,
    KILLED: Kill,
}


class Step(msgspec.Struct, eq=False):
    """An action to schedule. Its VM enters `node` at the start, and leaves `source` at the end.

    Either is NOWHERE if it does not apply. `image`: the host that releases the VM's saved memory at the end.
    `after`: the positions of steps that must end first. `latest` limits the start, and `deadline` the end
    (ticks). `path`: the pools of the links crossed; the step takes the bandwidth that is free at its start.
    An `ongoing` step started before the plan, as action `number`.
    """

    action: AnyAction
    ticks: int
    vm: int = NOWHERE
    source: int = NOWHERE
    node: int = NOWHERE
    image: int = NOWHERE
    takes: Room = []
    gives: Room = []
    after: list[int] = []
    latest: int | None = None
    deadline: int | None = None
    path: tuple[int, ...] = ()
    ongoing: bool = False
    number: int = NOWHERE


class Work(msgspec.Struct, eq=False):
    """A scheduling problem: steps, each pool's initial free capacity, and sets of steps that start together.

    Pools in `loose` are bandwidth, which concurrent migrations share, so they cause no dependencies. Pools in
    `turns` only limit concurrency. With `ordered`, the VM steps are in a valid sequential order, and a VM may
    have more than one step. `hopeless` explains why some VMs cannot make their step in any order.
    """

    arrays: Arrays
    steps: list[Step]
    free: list[int]
    together: list[list[int]] = []
    loose: set[int] = set()
    turns: set[int] = set()
    hopeless: dict[int, str] = {}
    ordered: bool = False

    def pool(self, available: int, *, loose: bool = False) -> int:
        """Add a pool with this free capacity, and return its index."""
        self.free.append(available)
        if loose:
            self.loose.add(len(self.free) - 1)
        return len(self.free) - 1


def start_together(work: Work, steps: list[int]) -> None:
    """Let these steps start at one instant; sets that share a step become one."""
    merged = set(steps)
    kept = []
    for other in work.together:
        if merged.isdisjoint(other):
            kept.append(other)
        else:
            merged.update(other)
    if len(merged) > 1:
        kept.append(sorted(merged))
    work.together = kept


def free_now(arrays: Arrays) -> Amounts:
    """[N, R] each host's free capacity; 0 on an overloaded host, which may stay so until VMs leave."""
    free = arrays.capacity - usage_now(arrays)[:, :-1]
    return np.maximum(free, 0)


def work_between(arrays: Arrays, target: Target) -> Work:
    """The scheduling problem that leads from the current state to `target`."""
    return work_of(arrays, target, vm_steps(arrays, target))


def work_of(arrays: Arrays, target: Target, steps: list[Step], *, ordered: bool = False) -> Work:
    """A scheduling problem of these VM steps, plus ongoing actions and host boots and shutdowns."""
    work = Work(arrays, steps, free_now(arrays).ravel().tolist(), ordered=ordered)
    _add_ongoing(work)
    _add_node_steps(work, target)
    return work


def vm_steps(arrays: Arrays, target: Target) -> list[Step]:
    """One step for each VM whose state, host or allocation changes. Arrivals come first."""
    runs, runs_now, place = arrays.runs, arrays.runs_now, target.place
    refit = np.any(arrays.need != arrays.use, axis=1)
    comes = runs & (~runs_now | ((place != arrays.host) & (place != NOWHERE)))
    resized = runs & runs_now & ~comes & refit
    stops = ~runs & (arrays.state != arrays.target)
    vms = np.concatenate([np.flatnonzero(mask) for mask in (comes, resized, stops)])
    goes = np.where(comes, place, arrays.host)
    columns = (vms, arrays.state[vms], arrays.host[vms], arrays.target[vms], goes[vms])
    amounts = (arrays.use[vms], arrays.need[vms], refit[vms])
    steps = []
    for vm, was, here, will, there, had, gets, changed in zip(
        *(column.tolist() for column in (*columns, *amounts)), strict=True
    ):
        named = amounts_of(arrays, vm) if changed and will == RUNNING else ()
        steps.append(step_of(arrays, vm, (was, here), (will, there), had, gets, named))
    return steps


def step_of(
    arrays: Arrays,
    vm: int,
    before: tuple[int, int],
    after: tuple[int, int],
    had: list[int],
    gets: list[int],
    amounts: NamedAmounts,
) -> Step:
    """The step that changes a VM's (state, host), and its allocation from `had` to `gets`.

    `amounts` is the new allocation as the action records it.
    """
    (was, here), (will, there), name, nodes = before, after, arrays.vms[vm], arrays.nodes
    if will != RUNNING:
        return _stop(arrays, vm, before, will, had)
    if was == RUNNING and here == there:
        step = Step(Allocate(name, nodes[here], amounts), int(arrays.allocate_ticks[vm]), vm)
        step.takes = pool_amounts(arrays, here, [g - h for g, h in zip(gets, had, strict=True)])
        step.gives = pool_amounts(arrays, here, [h - g for g, h in zip(gets, had, strict=True)])
        return step
    if was == RUNNING:
        migrate = Migrate(name, nodes[here], nodes[there], amounts)
        step = Step(migrate, int(arrays.migrate_ticks[vm]), vm, here, there)
        step.gives = pool_amounts(arrays, here, had)
    elif was == READY:
        step = Step(Boot(name, nodes[there], amounts), int(arrays.change_ticks[vm]), vm, NOWHERE, there)
    else:
        local = here in (there, NOWHERE)
        ticks = arrays.resume_local_ticks if local else arrays.resume_remote_ticks
        resume = Resume(name, nodes[there], "" if local else nodes[here], amounts)
        step = Step(resume, int(ticks[vm]), vm, NOWHERE, there, here)
    step.takes = pool_amounts(arrays, there, gets)
    return step


def _stop(arrays: Arrays, vm: int, before: tuple[int, int], will: int, had: list[int]) -> Step:
    """A suspend, shutdown or kill."""
    was, here = before
    action = _STOPS[will](arrays.vms[vm], arrays.nodes[here] if here != NOWHERE else "")
    ticks = vm_ticks(arrays, "suspend", vm) if will == SLEEPING else int(arrays.change_ticks[vm])
    if was == RUNNING:
        return Step(action, ticks, vm, here, gives=pool_amounts(arrays, here, had))
    return Step(action, ticks, vm, image=here)


def vm_ticks(arrays: Arrays, kind: str, vm: int) -> int:
    """How long an action takes that the VM's target does not ask for: `pause`, `suspend` on a detour."""
    problem = arrays.problem
    seconds = problem.durations.of_vm(kind, problem.cluster.vms[arrays.vms[vm]])
    # Explicit dependencies order pauses, so a pause may take zero ticks.
    return arrays.lasts(seconds) if kind == "suspend" else arrays.ticks(seconds)


def amounts_of(arrays: Arrays, vm: int) -> NamedAmounts:
    """What the VM gets of each resource whose allocation changes, in the problem's units."""
    changed = np.flatnonzero(arrays.need[vm] != arrays.use[vm]).tolist()
    return tuple((arrays.resources[r], arrays.shown(int(arrays.need[vm, r]), r)) for r in changed)


def pool_amounts(arrays: Arrays, node: int, amounts: list[int]) -> Room:
    """Convert a host's amounts, one per resource, to (pool, amount) pairs. Only positive amounts are kept."""
    first = node * len(arrays.resources)
    return [(first + r, amount) for r, amount in enumerate(amounts) if amount > 0]


def _add_ongoing(work: Work) -> None:
    """Add ongoing actions. Each still occupies its source host, and its VM's other steps wait for it."""
    arrays = work.arrays
    left = {vm: node for node, vm, _ in arrays.leaving}
    for planned in arrays.problem.ongoing:
        vm = arrays.vm_index.get(planned.action.vm, NOWHERE)
        step = Step(planned.action, arrays.ticks(planned.end_s), vm, ongoing=True, number=planned.number)
        if vm in left:
            step.source = left[vm]
            step.gives = pool_amounts(arrays, left[vm], arrays.use[vm].tolist())
        for other in work.steps:
            if other.vm == vm != NOWHERE:
                other.after = [*other.after, len(work.steps)]
        work.steps.append(step)


def _add_node_steps(work: Work, target: Target) -> None:
    """Boot hosts before any VM enters, and shut them down after all VMs and saved memory have left."""
    arrays = work.arrays
    turned = {
        arrays.node_index[step.action.node]: i
        for i, step in enumerate(work.steps)
        if isinstance(step.action, BootNode | ShutdownNode)
    }
    for node in np.flatnonzero(arrays.online != target.online).tolist():
        if node not in turned:
            kind = BootNode if target.online[node] else ShutdownNode
            turned[node] = len(work.steps)
            work.steps.append(Step(kind(node=arrays.nodes[node]), int(arrays.node_ticks[node])))
    if not turned:
        return
    for i, step in enumerate(work.steps):
        if step.vm == NOWHERE:
            continue
        used = {step.node, step.source, step.image}
        if step.ongoing:
            used = {arrays.node_index[name] for name in step.action.nodes}
        # A detour both enters and leaves a host, so the host's target decides the order.
        for node in sorted(used & turned.keys()):
            switch = work.steps[turned[node]]
            first, then = (turned[node], step) if target.online[node] else (i, switch)
            if not then.ongoing:
                then.after = [*then.after, first]
