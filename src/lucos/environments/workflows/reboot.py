"""Reboots VMs that have pending changes: shuts them down, and boots them from their record."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import LucError, Refused
from lucos.environments.context import TrackerContext
from lucos.environments.machine_state import cold, on_any_driver, with_machines
from lucos.environments.messages import RebootVms, Surveyed, SwitchVe
from lucos.environments.name_lookup import (
    instances_of,
    resolve_ve,
    without,
)
from lucos.environments.ownership import check_own
from lucos.environments.placement import solution_of, solve_or_wake, wake_problem
from lucos.environments.records.spans import SPANS, check_not_moving
from lucos.environments.records.ves import amend
from lucos.environments.vefile.pending import pending_changes
from lucos.environments.waiting.obstacles import check_no_checkpoint, check_still
from lucos.environments.workflows.make_space import space_plan
from lucos.environments.workflows.restart import Restarter
from lucos.environments.workflows.suspend_resume import execute_plan
from lucos.environments.workflows.terminate import check_ended, end_vms, has_ended
from lucos.model import Instance, Outcome, Shutdown, VeState, VirtualEnvironment, VmSpec, VmState


async def reboot(ctx: TrackerContext, request: RebootVms) -> tuple[Outcome, ...]:
    """A VM that does not boot with its changes boots without them."""
    name, vms = request.ve, request.vms
    async with ctx.lock(name):
        survey = await ctx.survey(name, capacity=True)
        ve, here = resolve_ve(survey, name), _running(survey, name)
        check_own(ctx, ve, name)
        wanted = {vm.id: vm for vm in ve.on if vm.id in here and ve.state is VeState.RUNNING}
        for vm in (vm for vm in vms if vm not in wanted):
            raise Refused(f"{vm} does not run, or is about to stop", hint="luc ps shows its state")
        check_still(survey, name)
        check_no_checkpoint(survey, name)
        if ve.is_part and (span := await SPANS.get(ctx.calls, name)):
            check_not_moving(span.moving)
        await check_capacity(
            ctx, survey, replace(ve, vms=tuple(map(cold, wanted.values()))), vms, request.no_place
        )
        # From here on, the reconciler starts the VMs if this host fails.
        await amend(ctx.calls, name, partial(replace, settled=False, rebooting=vms), f"{name}: ")
        shutdown = partial(Shutdown, keeps_power=True)
        ended = {o.vm: o for o in await end_vms(ctx, survey, name, vms, shutdown, "asked to reboot")}
        outcomes = await boot_again(ctx, name, [vm for vm in vms if has_ended(ended[vm])], {})
        failed = {vm: here[vm].spec for vm, outcome in outcomes.items() if not outcome.ok}
        for vm in outcomes.keys() - failed.keys():
            fields = ", ".join(change.field for change in pending_changes(here[vm].spec, wanted[vm]))
            notes = (ended[vm].note, fields and f"changed {fields}")
            outcomes[vm] = replace(outcomes[vm], note="; ".join(filter(None, notes)))
        for vm, again in (await boot_again(ctx, name, failed, failed)).items():
            then = "it runs without its pending changes" if again.ok else f"retrying until luc stop {vm}"
            outcomes[vm] = replace(again, ok=False, error=f"{outcomes[vm].error}; {then}")
        if all(outcome.state == VmState.RUNNING for outcome in (ended | outcomes).values()):
            await amend(ctx.calls, name, partial(replace, settled=ve.settled, rebooting=UNSET), f"{name}: ")
    return tuple((ended | outcomes).values())


def _running(survey: Surveyed, ve: str) -> dict[str, Instance]:
    return {vm: each for vm, each in instances_of(survey, ve).items() if each.state is VmState.RUNNING}


async def check_capacity(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, vms: Collection[str], why: str = ""
) -> None:
    ve = on_any_driver(ve, vms)
    pose = partial(wake_problem, ve=ve, asleep=(), overload=True)
    posed = await solve_or_wake(ctx.calls, without(survey, vms), pose, ve)
    if survey.partial and posed.failure:
        posed = await solve_or_wake(ctx.calls, without(await ctx.survey(), vms), pose, ve)
    if posed.failure and (await space_plan(ctx, without(survey, vms), ve)).actions:
        return
    try:
        solution_of(*posed, why or f"{ve.name} was not rebooted, as its pending changes cannot be placed")
    except Refused as error:
        error.hint = "free capacity with luc migrate or luc stop, or edit the changes back"
        raise


async def boot_again(
    ctx: TrackerContext, name: str, vms: Collection[str], booted: Mapping[str, VmSpec]
) -> dict[str, Outcome]:
    """Boot VMs, near their disks if they fit there. Those in `booted` get that earlier hardware."""
    if not vms:
        return {}
    try:
        survey = await ctx.survey(name, capacity=True)
        ve, present = with_machines(survey, resolve_ve(survey, name)), instances_of(survey, name)
        missing = [vm for vm in ve.vms if vm.id in vms and vm.id not in present]
        await check_ended(ctx, survey, ve, [vm.id for vm in missing if not vm.leased], f"luc start {name}")
        restarter = Restarter(ctx, ve, survey, _running(survey, name), SwitchVe(0, name, "start"), booted)
        plan = await restarter.plan([vm.id for vm in missing])
        ve = replace(restarter.as_placed(), life=ctx.calls.number())
        outcomes, _ = await execute_plan(ctx, ve, plan, restarter.images, whole=None, booted=booted)
    except LucError as error:
        return {vm: Outcome(vm, False, error=error.message) for vm in vms}
    unplaced = {vm: Outcome(vm, False, error="no host has the capacity for it") for vm in vms}
    return unplaced | {outcome.vm: outcome for outcome in (*outcomes, *restarter.waiting)}
