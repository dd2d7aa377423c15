"""Pauses, unpauses, stops, removes and migrates VMs."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors.ports import CutPower
from lucos.common.errors import ErrorKind, InputError, LucError, Refused
from lucos.environments.context import ACTION_TIMEOUT_S, LOST, TrackerContext, outcome_of
from lucos.environments.durability import may_roll_back
from lucos.environments.messages import ManageVms, MoveVm, StoreImages, Surveyed
from lucos.environments.name_lookup import (
    check_movable,
    check_move,
    doing,
    find_ve,
    hidden,
    host_of,
    instances_of,
    locations,
    resolve_target,
    resolve_vm,
    ve_of,
    views_of,
)
from lucos.environments.ownership import check_own
from lucos.environments.protection import check_unprotected
from lucos.environments.records.undo_log import Undo, drop_undo, note_undo
from lucos.environments.records.ves import VES, Gone, amend, check_not_midway
from lucos.environments.sleepers import as_awake, check_awake
from lucos.environments.waiting.obstacles import check_arrived, check_no_checkpoint, check_still, hosts_return
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.disks.sealing import upload_before_trash
from lucos.environments.workflows.remove import gather_disks, make_images, remove_from_record, remove_vms
from lucos.environments.workflows.terminate import (
    AGAIN,
    UNCONFIRMED,
    Make,
    check_ended,
    disk_locations,
    end_vms,
    has_ended,
    stop_vms,
    unstored,
)
from lucos.model import (
    Kill,
    Migrate,
    Outcome,
    Pause,
    Shutdown,
    Unpause,
    VeState,
    VirtualEnvironment,
    VmState,
    after_ve_event,
)
from lucos.model.events import EventKind
from lucos.model.migration_cost import move_cost
from lucos.model.vm.durability import HOST
from lucos.resources.repair_problem import holding
from lucos.volumes.lineage import Why
from lucos.volumes.transfers import store_images

# Time for a returning host to drop VMs that other hosts have taken over.
DROPPING_S, RETRY_S = 15.0, 0.5
LONG_MIGRATION_S = 90.0
_VERBS: dict[str, Make | None] = {
    "pause": Pause,
    "unpause": Unpause,
    "shutdown": Shutdown,
    "finish": None,
    "note-off": None,
    "kill": Kill,
    "remove": Kill,
}


async def manage(ctx: TrackerContext, request: ManageVms) -> tuple[Outcome, ...]:
    verb, target = request.verb, request.target
    if verb not in _VERBS:
        raise InputError(f"no such action: {verb}", hint=f"there are: {', '.join(_VERBS)}")
    survey = await ctx.survey(ve_of(target))
    if request.keep and (ve := find_ve(survey, ve_of(target))):
        check_not_midway(ve)
    vms = resolve_target(survey, target, request.tags)
    name = ve_of(vms[0]) if vms else target
    check_own(ctx, find_ve(survey, name), target)
    if verb == "remove" or request.keep:  # before `--keep-disks` stops the VMs
        check_unprotected(find_ve(survey, name), {*vms}, "be deleted")
        if (ve := find_ve(survey, name)) and len(vms) < len(ve.vms):  # its checkpoints stay
            await upload_before_trash(ctx, vms)
    if _VERBS[verb] is Kill and (cut := await _cut_power(ctx, survey, vms)):
        left = locations(survey).keys() & set(vms) - {outcome.vm for outcome in cut}
        if verb == "kill" and not left and not ((ve := find_ve(survey, name)) and ve.rebooting):
            return cut  # the workflow that is stopping them holds the lock, and records their end
    if request.keep and verb == "remove":
        if (ve := find_ve(survey, name)) and {*vms} <= {*ve.off}:
            await gather_disks(ctx, [vm.id for vm in ve.vms if vm.id in vms and not vm.fresh], inf)
    elif verb in ("shutdown", "kill", "remove"):
        await _interrupt_apply(ctx, survey, name, f"asked to {verb} {target}")
    if verb == "kill" and (killed := await _kill_beside_transfer(ctx, survey, name, vms, request)):
        return killed
    async with ctx.lock(name):
        # Survey again: the lock's previous holder may have moved VMs.
        survey = await ctx.survey(name)
        ve = find_ve(survey, name)
        if request.tags or request.keep or (ve and target == name):
            uploaded, vms = vms, resolve_target(survey, target, request.tags)
            if request.keep and verb == "remove" and vms != uploaded:
                raise Occupied(name, f"the VMs of {name} have changed during their upload")
        if verb == "note-off" and not _is_newly_off(survey, ve, target):
            return ()
        if _VERBS[verb] is Kill:
            check_arrived(survey, name, {*vms})
        else:
            check_still(survey, name, {*vms}, stopping=verb != "unpause")
        if verb in ("pause", "unpause"):
            return await _hold(ctx, survey, ve, vms, request)
        if ve and any(vm.adopted for vm in ve.vms):
            if verb == "note-off":  # without a recorded goal, which would remove the VE after a crash
                return await stop_vms(ctx, survey, ve, vms, None, f"asked to {verb}")
            return await _end_adopted(ctx, survey, ve, request)
        if verb == "remove":
            return await _remove(ctx, survey, name, vms, request)
        if ve is None:  # the VM is left over from a removed VE
            return await end_vms(ctx, survey, name, vms, _VERBS[verb], f"asked to {verb}", request.shutdown_s)
        outcomes = await _stop(ctx, survey, ve, vms, request)
    if verb in ("finish", "note-off"):
        return outcomes
    return await _store_stopped(ctx, ve, outcomes, request)


async def _store_stopped(
    ctx: TrackerContext,
    ve: VirtualEnvironment,
    outcomes: tuple[Outcome, ...],
    request: ManageVms,
) -> tuple[Outcome, ...]:
    """Upload the disks that a stop must store, and note where the other disks stay."""
    ended = {outcome.vm for outcome in outcomes if has_ended(outcome)}
    off = [vm for vm in ve.vms if vm.id in ended]
    # A VM that may restart from the store is promised what it had at its last start.
    stored = [vm for vm in off if request.store or (vm.durability == HOST and may_roll_back(ve, vm))]
    # Without the lock: the disks may take hours, and their VMs may start again meanwhile.
    unsafe = await unstored(ctx, stored)
    notes = await disk_locations(ctx, [vm for vm in off if vm not in stored])
    return tuple(
        replace(o, ok=False, error=f"it is off, but {unsafe[o.vm]}")
        if o.vm in unsafe
        else replace(o, note="; ".join(filter(None, (o.note, notes.get(o.vm)))))
        for o in outcomes
    )


def _is_newly_off(survey: Surveyed, ve: VirtualEnvironment | None, vm: str) -> bool:
    """Whether a guest's power-off is unrecorded.

    After `luc stop` it is recorded, and the VM may run again.
    """
    return ve is not None and vm not in (*ve.off, *(ve.rebooting or ())) and vm not in locations(survey)


async def update_images(ctx: TrackerContext, request: StoreImages) -> tuple[Outcome, ...]:
    await store_images(ctx.calls, request.images, ctx.progress, ctx.gone)
    return ()


async def _hold(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment | None, vms: list[str], request: ManageVms
) -> tuple[Outcome, ...]:
    """Pause or unpause VMs."""
    verb, where, off = request.verb, locations(survey), ve.off if ve else ()
    whole = ve is not None and request.target == ve.name
    vms = [vm for vm in vms if not (whole and vm in off)] or vms
    make, state = (Pause, VmState.PAUSED) if verb == "pause" else (Unpause, VmState.RUNNING)
    answers = await ctx.act({vm: make(vm, where[vm]) for vm in vms if vm in where}, where, f"asked to {verb}")
    outcomes = tuple(
        Outcome(vm, True, VmState.READY, note=f"it is stopped; luc start {vm} boots it")
        if vm not in where and vm in off
        else outcome_of(vm, where.get(vm, ""), answers.get(vm), state, hidden(survey, vm))
        for vm in vms
    )

    def after(record: VirtualEnvironment) -> VirtualEnvironment:
        with suppress(LucError):
            record = replace(record, state=after_ve_event(record.state, verb))
        ctx.world.emit(EventKind(f"ve.{record.state}"), record.name, f"after {verb}")
        return record

    is_complete = whole and all(outcome.ok or outcome.state == LOST for outcome in outcomes)
    one_runs = any(outcome.state == VmState.RUNNING for outcome in outcomes)
    if ve and (is_complete or (one_runs and not whole and ve.state is VeState.PAUSED)):
        with suppress(Gone):
            await amend(ctx.calls, ve.name, after, f"{ve.name}: done on its hosts, but ", AGAIN)
    return outcomes


async def _record_goal(
    ctx: TrackerContext, ve: VirtualEnvironment, vms: list[str], state: VeState, field: str
) -> None:
    """Record the `state` of the VE, or that some of its VMs are ending. The reconciler finishes the work."""

    def goal(record: VirtualEnvironment) -> VirtualEnvironment:
        if record.state is VeState.TERMINATED:
            return record
        if {*vms} >= {vm.id for vm in record.vms} and not (record.is_part and state is VeState.TERMINATED):
            return replace(record, state=state, settled=False)
        mine = (vm.id for vm in record.vms if vm.id in vms or vm.id in getattr(record, field))
        return replace(record, **{field: tuple(mine)})

    await amend(ctx.calls, ve.name, goal, f"{ve.name}: ")


async def _give_up_goal(ctx: TrackerContext, ve: VirtualEnvironment, outcomes: tuple[Outcome, ...]) -> bool:
    """If the hosts have refused all that was asked, record the goal that the VE had before."""
    if any(has_ended(outcome) or outcome.state == UNCONFIRMED for outcome in outcomes):
        return False
    before = {field: getattr(ve, field) for field in ("state", "settled", "stopping", "deleting")}
    await amend(ctx.calls, ve.name, partial(replace, **before), f"{ve.name}: ", AGAIN)
    return True


async def _stop(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, vms: list[str], request: ManageVms
) -> tuple[Outcome, ...]:
    await _record_goal(ctx, ve, vms, VeState.STOPPED, "stopping")
    make, cause = _VERBS[request.verb], f"asked to {request.verb}"
    outcomes = await stop_vms(ctx, survey, ve, vms, make, cause, request.shutdown_s)
    await _give_up_goal(ctx, ve, outcomes)
    return outcomes


async def _remove(
    ctx: TrackerContext, survey: Surveyed, name: str, vms: list[str], request: ManageVms
) -> tuple[Outcome, ...]:
    ve, key, images = find_ve(survey, name), "", {}
    check_unprotected(ve, {*vms}, "be deleted")
    if request.keep:
        if running := locations(survey).keys() & {*vms}:
            raise Refused(f"{min(running)} is not stopped", hint=f"luc stop {request.target}")
        kept = [vm.id for vm in ve.vms if vm.id in vms and not vm.fresh] if ve else vms
        if ve:
            await check_ended(ctx, survey, ve, vms, "repeat this")
        for vm, why in (await gather_disks(ctx, kept)).items():
            raise Refused(why, hint=f"wait for that host; luc start {vm} --from-store gives its data up")
        images = await make_images(ctx, ve, kept)
    if ve:
        if ve.state is not VeState.TERMINATED and (new := [vm for vm in vms if vm not in ve.deleting]):
            key = await note_undo(ctx.calls, Undo(Why.RM, ve, tuple(new)))
        await _record_goal(ctx, ve, vms, VeState.TERMINATED, "deleting")
    outcomes = await remove_vms(ctx, survey, name, vms, "asked to remove")
    if ve and await _give_up_goal(ctx, ve, outcomes) and key:
        await drop_undo(ctx.calls, key)
    return tuple(replace(outcome, image=images.get(outcome.vm, "")) for outcome in outcomes)


async def _end_adopted(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, request: ManageVms
) -> tuple[Outcome, ...]:
    """Stop an adopted VM, which removes it from the cluster. libvirt keeps its disks."""
    if request.verb == "remove":
        hint = f"luc release {request.target} leaves it to libvirt"
        raise Refused(f"{request.target} was adopted from libvirt, which has its disks", hint=hint)
    vms, cause = [vm.id for vm in ve.vms], f"asked to {request.verb}"
    await _record_goal(ctx, ve, vms, VeState.TERMINATED, "deleting")
    outcomes = await end_vms(ctx, survey, ve.name, vms, _VERBS[request.verb], cause, request.shutdown_s)
    if not all(map(has_ended, outcomes)):
        await _give_up_goal(ctx, ve, tuple(replace(outcome, state="") for outcome in outcomes))
        return outcomes
    await remove_from_record(ctx, ve, vms)
    note = f"the VE {ve.name} is removed; libvirt keeps the VM, and luc adopt starts it again"
    return tuple(replace(o, note="; ".join(filter(None, (o.note, note)))) for o in outcomes)


async def _cut_power(ctx: TrackerContext, survey: Surveyed, vms: Collection[str]) -> tuple[Outcome, ...]:
    """Power off the VMs that are shutting down. Needs no lock, and lets the VE's lock holder finish."""
    ending = [view.instance.spec.id for view in views_of(survey) if view.doing == "shutdown"]
    orders, where = {vm: partial(CutPower, vm=vm) for vm in ending if vm in vms}, locations(survey)
    answers = await ctx.ask_hosts(orders, where, ACTION_TIMEOUT_S) if orders else {}
    return tuple(Outcome(vm, True, VmState.KILLED, where[vm]) for vm, a in answers.items() if a and a.ok)


async def _kill_beside_transfer(
    ctx: TrackerContext, survey: Surveyed, name: str, vms: list[str], request: ManageVms
) -> tuple[Outcome, ...]:
    """Kill VMs without the lock, if a suspend, resume or restore keeps it for a transfer of memory.

    That workflow has recorded its goal, and preserves the record of the kill. The other transfers continue.
    """
    if not doing(survey, name, "suspend", "resume"):
        return ()
    with suppress(Refused):
        async with ctx.lock(name):
            return ()
    survey = await ctx.survey(name)
    ve = find_ve(survey, name)
    is_new = ve is None or (ve.state is VeState.WAITING and not ve.restored)  # a fleet of clones
    if ve is None or is_new or not doing(survey, name, "suspend", "resume"):
        return ()
    return await _store_stopped(ctx, ve, await _stop(ctx, survey, ve, vms, request), request)


async def _interrupt_apply(ctx: TrackerContext, survey: Surveyed, name: str, cause: str) -> None:
    """Abort the migrations of large disks for which `luc apply` holds the VE's lock."""
    ve, here = find_ve(survey, name), instances_of(survey, name)
    long = [vm for vm, node in moves_of(survey).items() if vm in here and move_cost(here[vm], node).large]
    if long and ve and not ve.settled:
        record = await VES.record(ctx.calls, name)
        if record and record.holder:
            await end_moves(ctx, {vm: host_of(survey, vm) for vm in long}, cause)


def moves_of(survey: Surveyed) -> dict[str, str]:
    """The migrating VMs, with their destinations."""
    return {view.instance.spec.id: view.migrating_to for view in views_of(survey) if view.migrating_to}


async def end_moves(ctx: TrackerContext, where: Mapping[str, str], cause: str) -> None:
    """Abort these VMs' migrations, by ordering a migration to their current hosts."""
    await ctx.act({vm: Migrate(vm, node, node) for vm, node in where.items()}, where, cause)


async def _check_idle(ctx: TrackerContext, survey: Surveyed, vm: str) -> None:
    """A migration takes no lock. It starts right after this check, so the next lock holder sees it."""
    check_no_checkpoint(survey, ve_of(vm), [vm])
    check_still(survey, ve_of(vm), [vm])
    await ctx.check_unlocked(ve_of(vm))


def _check_unmoved(survey: Surveyed, vm: str, source: str) -> None:
    """Repeat a request that another migration has overtaken."""
    check_arrived(survey, ve_of(vm), [vm])
    if (node := locations(survey).get(vm, source)) != source:
        raise Occupied(vm, f"{vm} has just migrated to {node}")


async def _after_failure(
    ctx: TrackerContext, request: MoveVm, action: Migrate, outcome: Outcome, began_s: float
) -> tuple[Outcome]:
    """Resume a long migration when its hosts return from an outage."""
    is_long = ctx.world.now_s() >= began_s + LONG_MIGRATION_S
    if is_long and await hosts_return(ctx, action.vm, (action.source, action.destination), began_s):
        return await ctx.in_turn(partial(move, ctx, replace(request, node=action.destination)))
    return (replace(outcome, node=action.source),)


async def _move_anywhere(ctx: TrackerContext, request: MoveVm) -> tuple[Outcome]:
    """Migrate a VM to any host, preferring the least disk copying. Each host checks capacity and rules."""
    survey = await ctx.survey(ve_of(request.vm), capacity=True)
    vm = resolve_vm(survey, request.vm)
    await _check_idle(ctx, survey, vm)
    here, instance = host_of(survey, vm), instances_of(survey)[vm]
    check_movable(instance.spec)
    if survey.partial and instance.replica and instance.replica not in survey.snapshots:
        survey = await ctx.survey(ve_of(vm), (instance.replica,), capacity=True)

    def rank(name: str) -> tuple[int, bool, float]:
        there = survey.snapshots[name]
        load_pct = (holding(there.instances) + there.reserved + instance.demand).cpu_pct
        share = load_pct / max(there.node.capacity.cpu_pct, 1.0)
        return move_cost(instance, name).disk_mib, name != instance.replica, share

    refusals: dict[str, None] = {}
    for node in sorted(sorted(survey.snapshots.keys() - {here}), key=rank):
        try:
            check_move(survey, vm, node)
        except Refused as lack:
            refusals[lack.message] = None
            continue
        action, began_s = {vm: Migrate(vm, here, node)}, ctx.world.now_s()
        answer = (await ctx.act(action, {vm: here}, "asked to migrate", force=request.force))[vm]
        if answer is None or answer.ok or answer.kind != ErrorKind.REFUSED:
            outcome = outcome_of(vm, node, answer, VmState.RUNNING)
            return (
                (outcome,) if outcome.ok else await _after_failure(ctx, request, action[vm], outcome, began_s)
            )
        refusals[answer.error] = None
    _check_unmoved(await ctx.poll(ve_of(vm)), vm, here)
    why = "; ".join([*refusals][:3]) or "no other host answers"
    raise Refused(f"no host takes {vm}: {why}", hint=f"luc migrate {vm} HOST also takes one that lacks CPU")


async def move(ctx: TrackerContext, request: MoveVm) -> tuple[Outcome]:
    if not request.node:
        return await _move_anywhere(ctx, request)
    survey = await ctx.survey(ve_of(request.vm), (request.node,))
    vm, node = resolve_vm(survey, request.vm), request.node
    where = locations(survey)
    if where.get(vm) == node and vm in moves_of(survey):
        await end_moves(ctx, {vm: node}, "asked to stay")
        survey = await ctx.poll(ve_of(vm), (node,))
        where = locations(survey)
        if going := moves_of(survey).get(vm):
            hint = f"luc events says why; luc host undrain {node} if that host is drained"
            raise Refused(f"{vm} is still migrating to {going}", hint=hint)
    if where.get(vm) == node:
        return (Outcome(vm, True, VmState.RUNNING, node),)
    check_arrived(survey, ve_of(vm), [vm])
    check_move(as_awake(survey), vm, node)
    check_awake(survey, vm, [node])
    await _check_idle(ctx, survey, vm)
    action = {vm: Migrate(vm, where[vm], node)}
    began_s = ctx.world.now_s()
    while True:
        answers = await ctx.act(action, where, "asked to migrate", force=request.force, overbook=True)
        outcome = outcome_of(vm, node, answers[vm], VmState.RUNNING)
        if outcome.ok:
            return (outcome,)
        survey = await ctx.poll(ve_of(vm), (node,))
        if (answer := answers[vm]) and answer.kind == ErrorKind.REFUSED:
            _check_unmoved(survey, vm, where[vm])
        if vm not in survey.dropped.get(node, ()) or ctx.world.now_s() > began_s + DROPPING_S:
            return await _after_failure(ctx, request, action[vm], outcome, began_s)
        # The destination still has a stale copy from before it was lost, and will drop it soon.
        await ctx.calls.pause(RETRY_S)
