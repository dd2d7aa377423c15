"""Replanning: the problem that is left when a plan is partly carried out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from lucos.common.errors import InputError, UnknownObject
from lucos.model import BootNode, Plan, PlannedAction, ShutdownNode
from lucos.placement.cluster import Vm
from lucos.placement.problem import Problem
from lucos.placement.verification.timeline import VmStatus, outcome


def remaining(
    problem: Problem, plan: Plan, ended: Iterable[int], failed: Iterable[int], running: Mapping[int, float]
) -> Problem:
    """The problem that remains partway through a plan, with the same rules, objective and horizon.

    Actions are given by number, including the `ongoing` actions of `problem`. The `ended` actions are applied
    to the cluster; `failed` and unstarted actions are not. The `running` actions (number -> remaining
    seconds) become `ongoing`: their VMs keep their earlier state, and also count on their destinations.

    Raises `UnknownObject` for an unknown number. Raises `InputError` for a conflicting or missing action
    status, a negative time, or an ended action that was impossible for its VM.
    """
    actions = {step.number: step for step in (*problem.ongoing, *plan.actions)}
    done, lost = set(ended), set(failed)
    for number in (*done, *lost, *running):
        if number not in actions:
            raise UnknownObject(f"there is no action {number} in the plan")
        if (number in done) + (number in lost) + (number in running) > 1:
            raise InputError(f"action {number} cannot have ended, have failed and be running at once")
        if not running.get(number, 0.0) >= 0:
            raise InputError(f"action {number} cannot end in {running[number]:g} s")
    for step in problem.ongoing:
        if step.number not in done | lost | running.keys():
            raise InputError(
                f"action {step.number} was under way, and nothing is said of it",
                hint="say whether it ended, failed or is still running",
            )
    nodes, vms = dict(problem.cluster.nodes), dict(problem.cluster.vms)
    for step in sorted((actions[number] for number in done), key=lambda step: (step.start_s, step.end_s)):
        action = step.action
        if isinstance(action, (BootNode, ShutdownNode)):
            nodes[action.node] = replace(nodes[action.node], online=isinstance(action, BootNode))
        else:
            vms[action.vm] = _after(step, vms[action.vm])
    ongoing = tuple(
        replace(actions[number], depends_on=(), start_s=0.0, end_s=to_go_s)
        for number, to_go_s in sorted(running.items())
    )
    cluster = replace(problem.cluster, nodes=nodes, vms=vms)
    return replace(problem, cluster=cluster, ongoing=ongoing)


def _after(step: PlannedAction, vm: Vm) -> Vm:
    then = outcome(step.action, VmStatus.of(vm))
    if isinstance(then, str):
        raise InputError(f"action {step.number} cannot have ended: {then}")
    status = then[1]
    return replace(vm, state=status.state, node=status.place or None, demand=status.amounts)
