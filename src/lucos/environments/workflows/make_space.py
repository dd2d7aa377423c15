"""Migrates ordinary VMs off the hosts that have the counted resources which starting VMs need."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import instances_of
from lucos.environments.placement import ask_solver, change_problem
from lucos.model import Boot, Migrate, Plan, VirtualEnvironment


async def space_plan(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> Plan:
    """The migrations after which the missing VMs of `ve` fit. Empty unless they need counted resources."""
    present = instances_of(survey, ve.name)
    if not any(vm.counted for vm in ve.vms if vm.id not in present):
        return Plan()
    ve = replace(ve, vms=tuple(present[vm.id].spec if vm.id in present else vm for vm in ve.vms))
    pose = partial(change_problem, ve=ve, removed=())
    answer, _ = await ask_solver(ctx.calls, survey, pose, ve, overload=partial(pose, overload=True))
    steps = answer.solution.plan.actions if answer and answer.solution and answer.solution.solved else ()
    moves = {step.number: step for step in steps if not isinstance(step.action, Boot)}
    if not all(isinstance(it.action, Migrate) and {*it.depends_on} <= moves.keys() for it in moves.values()):
        return Plan()
    return Plan(tuple(replace(step, reason=f"it makes space for {ve.name}") for step in moves.values()))


async def make_space(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> bool:
    """Carry out the `space_plan`. Returns whether a VM has moved, which outdates the survey."""
    if not (plan := await space_plan(ctx, survey, ve)).actions:
        return False
    for step in plan.actions:
        ctx.progress(ve.name, f"migrating {step.action.vm} to make space")
    return any(answer and answer.ok for answer in (await ctx.carry_out(plan, {})).values())
