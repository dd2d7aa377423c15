"""Starts a new VE: all of its VMs, or none."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.common.errors import (
    AlreadyExists,
    ErrorKind,
    LucError,
    OperationFailed,
    Refused,
    Unreachable,
    from_wire,
)
from lucos.common.plain import counted
from lucos.environments.addresses.ve_networks import check_range, give_addresses
from lucos.environments.context import TrackerContext
from lucos.environments.durability import with_durability
from lucos.environments.machine_state import keep_sizes, keep_slots, with_boards
from lucos.environments.messages import RunVe, Surveyed, SwitchVe
from lucos.environments.name_lookup import check_placeable, find_ve, locations
from lucos.environments.ownership import with_owner
from lucos.environments.placement import solution_of, solve_or_wake, start_problem, with_rules
from lucos.environments.protection import check_same_protection
from lucos.environments.publishing.ports import publish, unpublish
from lucos.environments.records.disk_claims import claim, forget_unused, has_disks, let_go
from lucos.environments.records.ves import VES, amend, check_not_midway, check_same_vms, overwrite
from lucos.environments.vefile.diff import check_sizes
from lucos.environments.vefile.new_image import check_confirmed, reimaged_vms
from lucos.environments.workflows.disks.origins import origins_of, store_new_disks, store_origins
from lucos.environments.workflows.make_space import make_space
from lucos.environments.workflows.remove import only, retire
from lucos.environments.workflows.suspend_resume import switch
from lucos.model import (
    Boot,
    DataDisk,
    Kill,
    Outcome,
    Plan,
    PlannedAction,
    VeState,
    VirtualEnvironment,
    VmState,
)
from lucos.model.events import EventKind
from lucos.resources import ownership
from lucos.resources.messages import Executed, Snapshot
from lucos.volumes.lineage import Why
from lucos.volumes.records import look_up, read_named

PLACEMENTS_MAX = 3


async def run(ctx: TrackerContext, request: RunVe) -> tuple[Outcome, ...]:
    await store_origins(ctx, origins_of(request.ve.vms))
    await store_new_disks(ctx, request.ve.vms)
    survey = await _look_for(ctx, request.ve)
    ve = replace(with_rules(request.ve), life=ctx.calls.number())
    ve = with_boards(survey, with_durability(survey, keep_sizes(survey, ve)), ve.life)
    known = find_ve(survey, ve.name)
    ve = with_owner(ctx, ve, known)
    if known:
        if known.state in (VeState.STOPPED, VeState.TERMINATED):
            await ctx.check_unlocked(ve.name)
        check_not_ending(known)
        if known.state is VeState.STOPPED:
            return await _start_again(ctx, survey, known, ve)
        hint = "luc apply makes it what the file says; or choose another name"
        raise AlreadyExists(f"a VE called {ve.name} exists already", hint=hint)
    check_placeable(survey, ve)
    if survey.asleep:  # wake hosts before anything is recorded
        await solve_or_wake(ctx.calls, survey, partial(start_problem, ve=ve, overload=True), ve)
    ve = await give_addresses(ctx, survey, ve)
    async with ctx.lock(ve.name, new=ve):
        ctx.world.emit(EventKind.VE_SUBMITTED, ve.name, counted(len(ve.vms), "VM"))
        where: dict[str, str] = {}
        new: list[str] = []
        disks: list[DataDisk] = []
        try:
            new = await _reserve_new(ctx, ve)
            disks = await claim(ctx, ve)
            await _place_and_boot(ctx, ve, survey, where)
            await amend(ctx.calls, ve.name, running, f"{ve.name} was started, but ", created=ve)
        except LucError as error:
            error.hint = await undo(ctx, ve.name, where, error.message, new, disks) or error.hint
            raise
        ctx.world.emit(EventKind.VE_RUNNING, ve.name, f"{counted(len(ve.vms), 'VM')} running")
    return tuple(Outcome(vm, True, VmState.RUNNING, node) for vm, node in where.items())


def check_not_ending(ve: VirtualEnvironment) -> None:
    """Raise `Refused` while VMs of the VE wait to be deleted, or the whole VE to stop."""
    check_not_midway(ve)
    if ve.state is VeState.TERMINATED or ve.deleting or (ve.state is VeState.STOPPED and not ve.settled):
        what = "stopped" if ve.state is VeState.STOPPED and not ve.deleting else "deleted"
        hint = "luc doctor names that host: wait for it, or remove it if it is off permanently"
        name = min(ve.deleting, default=ve.name)
        raise Refused(f"{name} is being {what}, and a host has yet to confirm that", hint=hint)


async def new_volumes(ctx: TrackerContext, ve: VirtualEnvironment) -> list[str]:
    """The VMs of a new VE that have no leftover volume under their names, such as from an earlier cluster."""
    names, taken = [vm.id for vm in ve.vms], set[str]()

    async def recorded() -> None:
        taken.update(name for name, each in (await read_named(ctx.calls, names)).items() if each.current)

    async def stored() -> None:
        try:
            taken.update(
                name for name, each in (await look_up(ctx.calls, names)).images.items() if each.version
            )
        except Unreachable:
            taken.update(names)

    await together([recorded, stored], 2)
    return [name for name in names if name not in taken]


async def _reserve_new(ctx: TrackerContext, ve: VirtualEnvironment) -> list[str]:
    """The first steps of `reserve`, and `new_volumes`, at once. After a failure, `undo` releases all."""
    new: list[str] = []

    async def find() -> None:
        new.extend(await new_volumes(ctx, ve))

    await together([lambda: _free_names(ctx, ve, None), lambda: publish(ctx, ve), find], 3)
    return new


async def _look_for(ctx: TrackerContext, ve: VirtualEnvironment) -> Surveyed:
    """Survey the nearby hosts, or all hosts if the VE cannot be placed on the nearby ones."""
    has_addresses = ve.network is not None or any(vm.links for vm in ve.vms)
    survey = await ctx.survey_for(ve, namesakes=not has_addresses)
    if survey.partial:
        try:
            check_placeable(survey, ve)
        except LucError:
            return await ctx.survey()
    return survey


async def _start_again(
    ctx: TrackerContext, survey: Surveyed, known: VirtualEnvironment, ve: VirtualEnvironment
) -> tuple[Outcome, ...]:
    """Restart a stopped VE with its existing disks and the settings in its current file."""
    if left := {vm.id for vm in known.vms} - {vm.id for vm in ve.vms}:
        hint = f"luc apply removes it, and keeps its disk as an image; luc start {ve.name} starts all VMs"
        raise Refused(f"{ve.name} has the VM {min(left)}, which the file does not describe", hint=hint)
    check_confirmed(reimaged_vms(known, ve, {}, ()), ())
    check_sizes(known, ve)
    check_placeable(survey, ve)
    ve = keep_slots(survey, await give_addresses(ctx, survey, ve))
    await check_range(ctx, survey, ve)
    async with ctx.lock(ve.name):
        check_same_protection(known, await VES.get(ctx.calls, ve.name))
        await check_same_vms(ctx.calls, known)
        await reserve(ctx, ve, known)
        await overwrite(ctx.calls, replace(ve, state=known.state, off=known.off, life=known.life))
        if has_disks(known):
            await let_go(ctx, ve.name, ve.vms)
    outcomes = await switch(ctx, SwitchVe(0, ve.name, "start"))
    if failed := [outcome for outcome in outcomes if not outcome.ok]:
        hint = f"it is tried again until luc stop {ve.name}"
        raise OperationFailed(f"{failed[0].vm}: {failed[0].error}", hint=hint)
    return outcomes


async def reserve(
    ctx: TrackerContext, ve: VirtualEnvironment, before: VirtualEnvironment | None = None
) -> list[DataDisk]:
    """Reserve the VE's published ports and data disks, as `claim`. A refusal restores those of `before`."""
    await _free_names(ctx, ve, before)
    await publish(ctx, ve)
    try:
        return await claim(ctx, ve)
    except LucError:
        if before:
            await let_go(ctx, ve.name, before.vms)
            await publish(ctx, before)
        raise


async def _free_names(ctx: TrackerContext, ve: VirtualEnvironment, before: VirtualEnvironment | None) -> None:
    """Free stale ownership records: a dead host may still own a removed VM of the same name."""
    new = {vm.id for vm in ve.vms if vm.leased} - {vm.id for vm in (before.vms if before else ())}
    for record in await ownership.VMS.records(ctx.calls, f"{ve.name}.") if new else ():
        if (vm := ownership.VMS.name(record.key)) in new:
            with suppress(Refused):  # if the old owner keeps it, the boot is refused later
                await ownership.free(ctx.calls, vm)


async def _place_and_boot(
    ctx: TrackerContext, ve: VirtualEnvironment, survey: Surveyed, where: dict[str, str]
) -> None:
    """Place and boot the VMs. Fills `where` as `boot` does, even when this raises."""
    cut_off: set[str] = set()
    for placement in range(1, PLACEMENTS_MAX + 1):
        seen = locations(survey)
        if lost := [vm for vm in where if vm not in seen]:
            raise OperationFailed(f"{lost[0]} was lost on {where[lost[0]]}", hint="luc events says why")
        posed = await ctx.placer.start(survey, ve)
        if survey.partial and posed.failure:
            survey = await ctx.survey()
            posed = await ctx.placer.start(survey, ve)
        if posed.failure and await make_space(ctx, survey, ve):
            survey = await ctx.survey()
            posed = await ctx.placer.start(survey, ve)
        solution = solution_of(*posed, f"{ve.name} cannot be placed")
        boots = [step.action for step in solution.plan.actions if isinstance(step.action, Boot)]
        steps = (PlannedAction(number, action, reason="asked to run") for number, action in enumerate(boots))
        answers = await boot(ctx, ve, Plan(tuple(steps)), where)
        failed = {boots[n]: answer for n, answer in sorted(answers.items()) if not (answer and answer.ok)}
        if not failed:
            return
        refused = all(answer is not None and answer.kind == ErrorKind.REFUSED for answer in failed.values())
        if placement == PLACEMENTS_MAX or not refused:
            action, answer = next(iter(failed.items()))
            if answer and answer.kind:
                raise from_wire(answer.kind, f"{action.vm}: {answer.error}")
            hint = "luc host ls shows whether it is alive"
            raise OperationFailed(f"{action.vm}: {action.node} did not answer", hint=hint)
        # Other VMs have taken a host's capacity meanwhile: survey again and place the rest.
        survey = await ctx.survey_for(ve)
        cut_off |= {action.node for action, answer in failed.items() if answer and answer.lacks_registry}
        if others := {node: each for node, each in survey.snapshots.items() if node not in cut_off}:
            closed = {node: _closed(survey.snapshots[node]) for node in cut_off & survey.snapshots.keys()}
            survey = replace(survey, snapshots=others | closed)


def _closed(snapshot: Snapshot) -> Snapshot:
    """Exclude a host from placement. A host that cannot reach the registry cannot record volumes."""
    return replace(snapshot, node=replace(snapshot.node, draining=True))


async def boot(
    ctx: TrackerContext, ve: VirtualEnvironment, plan: Plan, where: dict[str, str]
) -> dict[int, Executed | None]:
    """Carry out the plan of a new VE. `where` gets the VMs that run or may do so, for `undo`."""
    answers = await ctx.carry_out(plan, {vm.id: vm for vm in ve.vms}, boot_at_once=True)
    begun = {number for number, answer in answers.items() if answer is None or answer.ok or answer.unsure}
    actions = (step.action for step in plan.actions if step.number in begun)
    where |= {action.vm: action.node for action in actions if isinstance(action, Boot)}
    return answers


async def undo(
    ctx: TrackerContext,
    name: str,
    where: Mapping[str, str],
    why: str,
    new: Collection[str] = (),
    new_disks: Collection[DataDisk] = (),
) -> str:
    """Roll back a failed start: kill the VMs that may have booted; remove the record and `new` volumes.

    VMs that may still run stay on record, to be deleted: their kill failed, or their host does not answer.
    Returns a hint that says so.
    """
    kills = {vm: Kill(vm, node, discard=True) for vm, node in where.items()}
    answers = await ctx.act(kills, where, f"{name} failed to start")
    silent = {where[vm] for vm, answer in answers.items() if answer is None}
    left = {vm for vm, answer in answers.items() if not (answer and answer.gone)}
    ctx.world.emit(EventKind.VE_REFUSED, name, why)
    with suppress(LucError):
        with suppress(LucError):  # they then stay without a VM, and luc disk ls shows them
            await retire(ctx, [vm for vm in new if vm not in left], Why.RM)
        await amend(
            ctx.calls, name, lambda ve: only(replace(ve, state=VeState.TERMINATED, settled=False), left)
        )
        if not left:
            await unpublish(ctx, name)
            await forget_unused(ctx, name, new_disks)
            await let_go(ctx, name)
    when = f"once {', '.join(sorted(silent))} answers" if silent else "once its last VM has ended"
    return f"{name} is removed {when}; luc ve ls shows it until then" if left else ""


def running(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The record once its VMs have started."""
    return replace(ve, state=VeState.RUNNING) if ve.state is VeState.WAITING else ve
