"""The status of each VM before, during and after each action, as the checker derives it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from typing import get_args

import msgspec

from lucos.model import (
    VM_LIFE,
    Allocate,
    AnyAction,
    Boot,
    BootNode,
    Constraint,
    Kill,
    Migrate,
    Plan,
    PlannedAction,
    Resume,
    ShutdownNode,
    Suspend,
    VmState,
)
from lucos.model.lifecycle import HOLDING
from lucos.placement.cluster import Quantities, Vm
from lucos.placement.problem import Problem

ON_NODES = (BootNode, ShutdownNode)
PLACES = {
    kind: tuple(field for field in kind.__struct_fields__ if field in ("node", "source", "destination"))
    for kind in get_args(AnyAction)
}
"""The fields of each kind of action that name hosts."""


class Fault(msgspec.Struct, frozen=True):
    """A fault of a plan: its time, the broken rule (None: the cluster itself), and its hosts and VMs."""

    at_s: float
    text: str
    constraint: Constraint | None = None
    nodes: tuple[str, ...] = ()
    vms: tuple[str, ...] = ()

    def __str__(self) -> str:
        rule = f"{self.constraint}: " if self.constraint is not None else ""
        return f"at {self.at_s:.10g} s: {rule}{self.text}"


class VmStatus(msgspec.Struct, frozen=True, gc=False):
    """A VM's state, its allocation, the amounts it holds on hosts, and the host with its saved memory."""

    state: VmState
    amounts: Quantities
    held: tuple[tuple[str, Quantities], ...] = ()
    image: str = ""

    @classmethod
    def of(cls, vm: Vm) -> VmStatus:
        """The initial status of a VM."""
        place = vm.node or ""
        if vm.state in HOLDING:
            return cls(vm.state, vm.demand, ((place, vm.demand),))
        return cls(vm.state, vm.demand, image=place if vm.state is VmState.SLEEPING else "")

    @property
    def place(self) -> str:
        """The host that runs the VM between actions, or stores its saved memory; "" if there is none."""
        return self.held[0][0] if self.held else self.image


class Step(msgspec.Struct, frozen=True, gc=False):
    """A valid action, with its VM's status before, during and after it.

    An action on a host has `node` and no status. Times are rounded to microseconds, so that consecutive
    actions do not seem to overlap. An `ongoing` action started before the plan.
    """

    planned: PlannedAction
    start_s: float
    end_s: float
    ongoing: bool
    node: str = ""
    before: VmStatus | None = None
    during: VmStatus | None = None
    after: VmStatus | None = None

    @property
    def vm(self) -> str:
        return self.planned.action.vm

    @property
    def boots(self) -> bool:
        """Whether this step boots a host."""
        return isinstance(self.planned.action, BootNode)


def kind_of(action: AnyAction) -> str:
    """The action's tag: `migrate`, `boot_node`, ..."""
    return str(type(action).__struct_config__.tag)


def outcome(action: AnyAction, now: VmStatus) -> tuple[VmStatus, VmStatus] | str:
    """The VM's status during and after `action`, or a message if the action is impossible."""
    kind, vm = kind_of(action), action.vm
    if isinstance(action, Allocate):
        state = now.state if now.state in HOLDING else None
    else:
        state = VM_LIFE.get((now.state, kind))
    if state is None:
        return f"{vm} is {now.state}, it cannot be the subject of {kind}"
    place, expected = now.place, _expected_host(action, now)
    if expected != place:
        return f"{vm} is on {place or 'no node'}, not on {expected or 'none'}"
    amounts = now.amounts
    if isinstance(action, (Boot, Resume, Migrate, Allocate)) and action.amounts:
        amounts = amounts | dict(action.amounts)
    match action:
        case Migrate(destination=there):
            if there == place:
                return f"{vm} is already on {there}"
            here = (there, amounts)
            return msgspec.structs.replace(now, held=(*now.held, here)), VmStatus(state, amounts, (here,))
        case Allocate():
            most = {name: max(amounts.get(name, 0.0), now.amounts.get(name, 0.0)) for name in amounts}
            return VmStatus(state, most, ((place, most),)), VmStatus(state, amounts, ((place, amounts),))
        case Boot(node=there) | Resume(node=there):
            after = VmStatus(state, amounts, ((there, amounts),))
            return msgspec.structs.replace(after, image=now.image), after
        case Suspend():
            return now, VmStatus(state, amounts, image=place)
        case _:
            return now, VmStatus(state, amounts, now.held if state in HOLDING else ())


def _expected_host(action: AnyAction, now: VmStatus) -> str:
    """The host on which the action expects its VM to be."""
    match action:
        case Boot():
            return ""
        case Migrate(source=source):
            return source
        case Resume(source=source, node=node):
            return source or node
        case Kill(node="") if not now.held:
            return now.place
        case _:
            return action.node


def read(problem: Problem, plan: Plan) -> tuple[list[Step], list[Fault]]:
    """A plan's steps in time order, and the faults that do not depend on loads or rules.

    A malformed plan has no steps. An action that is impossible at its time is reported and omitted.
    """
    faults = malformed(problem, plan)
    return ([], faults) if faults else replay_steps(problem, plan)


def malformed(problem: Problem, plan: Plan, *, by_time: bool = True) -> list[Fault]:
    """Faults for invalid names, numbers, amounts, dependencies and, with `by_time`, times."""
    faults = [fault for step in (*problem.ongoing, *plan.actions) for fault in _action_faults(problem, step)]
    return faults or _dependency_faults(problem, plan, by_time)


def replay_steps(problem: Problem, plan: Plan, *, by_time: bool = True) -> tuple[list[Step], list[Fault]]:
    """The steps of a well-formed plan, ongoing actions first, and faults for its impossible actions.

    Steps are ordered by time, or else by dependencies. An action is impossible, and omitted, if its VM or
    host is in the wrong place or state, or is busy with another action.
    """
    ongoing = [Step(step, 0.0, round(step.end_s, 6), True) for step in problem.ongoing]
    planned = [Step(step, round(step.start_s, 6), round(step.end_s, 6), False) for step in plan.actions]
    if by_time:
        planned.sort(key=lambda due: (due.start_s, due.end_s))
    else:
        numbered = {due.planned.number: due for due in planned}
        planned = [numbered[number] for number in TopologicalSorter(needs_of(plan)).static_order()]
    return _replay(problem, [*ongoing, *planned], by_time)


def needs_of(plan: Plan) -> dict[int, list[int]]:
    """For each action of the plan, the actions of the plan that it waits for."""
    numbers = {step.number for step in plan.actions}
    return {step.number: [n for n in step.depends_on if n in numbers] for step in plan.actions}


def _action_faults(problem: Problem, step: PlannedAction) -> Iterator[Fault]:
    """What is wrong with an action by itself."""
    action, cluster, wrong = step.action, problem.cluster, []
    if action.vm not in cluster.vms and not isinstance(action, ON_NODES):
        wrong.append(f"there is no VM {action.vm!r}")
    for field in PLACES[type(action)]:
        name = getattr(action, field)
        if name not in cluster.nodes and (name or not isinstance(action, (Kill, Resume))):
            wrong.append(f"there is no node {name!r}")
    for what, amount in getattr(action, "amounts", ()):
        if not 0 <= amount < math.inf:
            wrong.append(f"{amount} is no amount of {what}")
    if isinstance(action, Migrate) and not 0 <= action.bandwidth_mibps < math.inf:
        wrong.append(f"{action.bandwidth_mibps} is no bandwidth")
    if not (math.isfinite(step.start_s) and math.isfinite(step.end_s)):
        wrong.append("its start or end time is not finite")
    elif step.end_s < step.start_s:
        wrong.append(f"it ends at {step.end_s:g} s, before it starts")
    elif step.start_s < 0 and step not in problem.ongoing:
        wrong.append("it starts before the plan does")
    at_s = step.start_s if math.isfinite(step.start_s) else 0.0
    who = f"action {step.number} ({kind_of(action)})"
    for text in wrong:
        yield Fault(at_s, f"{who}: {text}", vms=(action.vm,) if action.vm else ())


def _dependency_faults(problem: Problem, plan: Plan, by_time: bool) -> list[Fault]:
    """What is wrong with numbers, dependencies and the times they are to have."""
    faults = []
    ends_s = {step.number: step.end_s for step in problem.ongoing}
    seen: set[int] = set()
    for step in plan.actions:
        if step.number in seen:
            faults.append(Fault(step.start_s, f"two actions have the number {step.number}"))
        seen.add(step.number)
        ends_s[step.number] = step.end_s
    for step in plan.actions:
        for number in step.depends_on:
            if number not in ends_s:
                text = f"action {step.number} depends on {number}, which is not in the plan"
                faults.append(Fault(step.start_s, text))
            elif by_time and round(step.start_s - ends_s[number], 6) < 0:
                text = f"action {step.number} starts before action {number}, on which it depends, has ended"
                faults.append(Fault(step.start_s, text, vms=(step.action.vm,)))
        if by_time and round(step.end_s - problem.horizon_s, 6) > 0:
            text = (
                f"action {step.number} ends at {step.end_s:g} s, after the horizon ({problem.horizon_s:g} s)"
            )
            faults.append(Fault(step.end_s, text, vms=(step.action.vm,)))
    order = {step.number: place for place, step in enumerate(plan.actions)}
    if any(order.get(n, -1) >= order[step.number] for step in plan.actions for n in step.depends_on):
        try:
            TopologicalSorter(needs_of(plan)).prepare()
        except CycleError as error:
            circle = " -> ".join(str(number) for number in reversed(error.args[1]))
            faults.append(Fault(0.0, f"actions wait for each other: {circle}"))
    return faults


def _replay(problem: Problem, due: list[Step], by_time: bool) -> tuple[list[Step], list[Fault]]:
    """Apply the actions in order, tracking the status of each VM and host."""
    steps: list[Step] = []
    faults: list[Fault] = []
    statuses: dict[str, VmStatus] = {}
    online: dict[str, bool] = {}
    busy_until_s: dict[tuple[str, str], float] = {}
    for one in due:
        action = one.planned.action
        node = action.node if isinstance(action, ON_NODES) else ""
        why, now, during = "", None, None
        if by_time and busy_until_s.get((action.vm, node), 0.0) > one.start_s:
            why = f"another action on {node or action.vm} is still under way"
        elif node:
            boots = isinstance(action, BootNode)
            if online.get(node, problem.cluster.nodes[node].online) == boots:
                why = f"{node} is already {'online' if boots else 'offline'}"
            online[node] = boots
        else:
            now = statuses.get(action.vm) or VmStatus.of(problem.cluster.vms[action.vm])
            then = outcome(action, now)
            if isinstance(then, str):
                why = then
            else:
                during, statuses[action.vm] = then
        if why:
            text = f"action {one.planned.number}: {why}"
            vms = (action.vm,) if action.vm else ()
            faults.append(Fault(one.start_s, text, nodes=(node,) if node else (), vms=vms))
            continue
        busy_until_s[action.vm, node] = one.end_s
        after = statuses.get(action.vm)
        steps.append(Step(one.planned, one.start_s, one.end_s, one.ongoing, node, now, during, after))
    return steps, faults
