"""Operations on VMs: listing, power state and live migration."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

import msgspec

from lucos.access.orders import managed, placed, switch
from lucos.access.owners import growth
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.actors.ports import CutPower, Reboot
from lucos.api import requests
from lucos.api.answers import Outcome, VmRow
from lucos.backups.control.health import troubles_of
from lucos.common.errors import UnknownObject, Unreachable
from lucos.control.arguments.selection import for_each
from lucos.control.context import Context, Permission
from lucos.control.image_checks import check_cd
from lucos.control.orders import ABORT_RETRY_S, abort_moves, ask_hosts, until_abort
from lucos.control.queries.data_at_risk import stopped_redundancy
from lucos.control.queries.listings import vm_rows
from lucos.control.queries.trackers import best_effort_survey, documents_of, survey_of
from lucos.control.queries.vjobs import check_name, vjobs_of
from lucos.control.table import operation
from lucos.environments.machine_state import pending_in
from lucos.environments.messages import (
    AdoptVm,
    ChangeCd,
    ManageVms,
    MoveVm,
    RebootVms,
    ReleaseVm,
    Surveyed,
    SwitchVe,
)
from lucos.environments.name_lookup import (
    doing,
    find_ve,
    instances_of,
    locations,
    resolve_target,
    resolve_vm,
    unknown,
    ve_of,
)
from lucos.environments.ownership import select
from lucos.environments.protection import check_unprotected
from lucos.environments.records.ves import VES
from lucos.environments.workflows.adopt import ve_name
from lucos.environments.workflows.power import moves_of
from lucos.model import VeState, VmState
from lucos.model.vm.data_disk import OF_DISK
from lucos.resources.host.orders import SILENCE_S
from lucos.sites.handover.command import between_sites, own_host
from lucos.sites.spans.coordinator import is_local, span_of
from lucos.sites.spans.removal import note_deleted, remove
from lucos.volumes.handover import check_not_given
from lucos.volumes.records import VOLUMES


@operation(requests.Ps, needs=Permission.LOOK, owners=rule("stopped quick tags", ve=Scope.spelling))
async def ps(context: Context, request: requests.Ps) -> list[VmRow]:
    ve = request.ve
    survey = await best_effort_survey(context.agent, context.emit, quick=request.quick)
    rows = [] if request.stopped else vm_rows(survey, ve)
    if request.stopped or (not request.quick and any(row.state == "lost" for row in rows)):
        shown, health = {row.id for row in rows}, await stopped_redundancy(context.agent, survey, ve)
        rows = [row for row in vm_rows(survey, ve, stopped=health) if request.stopped or row.id in shown]
    if ve and not rows and not survey.error and find_ve(survey, ve) is None:
        vjobs = await vjobs_of(context)
        if ve not in vjobs:
            raise unknown("VE", ve, [*vjobs, *(v.name for v in survey.ves)])
    if (
        rows
        and not (survey.error or request.quick)
        and (late := await troubles_of(context.agent, survey.ves))
    ):
        rows = [msgspec.structs.replace(row, backup=late.get(row.ve, "")) for row in rows]
    if request.tags:
        if survey.error:
            raise Unreachable(
                "the registry has the tags, and it does not answer", hint="luc ps lists all VMs"
            )
        names = {each.name for each in select(survey.ves, request.tags)}
        return [row for row in rows if row.ve in names]
    return rows


async def _manage(
    context: Context,
    verb: str,
    tags: tuple[str, ...],
    target: str,
    *,
    keep: bool = False,
    shutdown_s: float = 0.0,
    store: bool = False,
) -> list[Outcome]:
    about = {target, f"{target}.*", f"*.{target}"}
    return await managed(context, lambda c: ManageVms(c, verb, target, keep, shutdown_s, store, tags), about)


@operation(requests.Pause, needs=Permission.OPERATE, owners=rule("tags", target=Scope.target))
async def pause(context: Context, request: requests.Pause) -> list[Outcome]:
    act = partial(_manage, context, "pause", request.tags)
    return await for_each(context, request.target, request.tags, act)


@operation(requests.Resume, needs=Permission.OPERATE, owners=rule("tags", target=Scope.target))
async def resume(context: Context, request: requests.Resume) -> list[Outcome]:
    act = partial(_resume, context, request.tags)
    return await for_each(context, request.target, request.tags, act)


async def _resume(context: Context, tags: tuple[str, ...], target: str) -> list[Outcome]:
    """Resume a suspended VE, or unpause VMs."""
    ve = find_ve(await survey_of(context.agent, ve_of(target)), target)
    if ve is not None and ve.state is VeState.SLEEPING:
        return await switch(context, "resume", target)
    return await _manage(context, "unpause", tags, target)


@operation(requests.Stop, needs=Permission.OPERATE, owners=rule("tags timeout_s store", target=Scope.target))
async def stop(context: Context, request: requests.Stop) -> list[Outcome]:
    act = partial(
        _manage, context, "shutdown", request.tags, shutdown_s=request.timeout_s, store=request.store
    )
    return await for_each(context, request.target, request.tags, act)


@operation(requests.Kill, needs=Permission.OPERATE, owners=rule("tags confirmed", target=Scope.target))
async def kill(context: Context, request: requests.Kill) -> list[Outcome]:
    act = partial(_manage, context, "kill", request.tags)
    return await for_each(context, request.target, request.tags, act, request.confirmed)


@operation(
    requests.Start,
    needs=Permission.OPERATE,
    owners=rule("tags from_store", growth.start, target=Scope.target),
)
async def start(context: Context, request: requests.Start) -> list[Outcome]:
    act = partial(_start, context, request)
    return await for_each(context, request.target, request.tags, act)


async def _start(context: Context, request: requests.Start, target: str) -> list[Outcome]:
    """Start stopped or failed VMs with their disks."""
    found = await documents_of(context.agent, VES, ve_of(target), exact=True)
    owner = context.caller.confined_to
    recorded = Surveyed(0, {}, (), tuple(each for each in found if not owner or each.owner == owner))
    try:
        vms = resolve_target(recorded, target, request.tags)
    except UnknownObject:  # a VM's short name, or a mistake that needs a hint
        vms = resolve_target(await survey_of(context.agent, ve_of(target)), target, request.tags)
    if not vms:  # an empty part
        return []
    ve = ve_of(vms[0])
    question = partial(
        SwitchVe, ve=ve, event="start", restart=tuple(vms), lost=tuple(vms) if request.from_store else ()
    )
    return await placed(context, question, {ve, *vms})


@operation(
    requests.Delete,
    needs=Permission.OPERATE,
    owners=rule("tags confirmed keep_disks", growth.delete, target=Scope.target),
)
async def delete(context: Context, request: requests.Delete) -> list[Outcome]:
    act = partial(_delete, context, request)
    return await for_each(context, request.target, request.tags, act, request.confirmed)


async def _delete(context: Context, request: requests.Delete, target: str) -> list[Outcome]:
    if (span := await span_of(context, target)) and (not context.one_site or await is_local(context, span)):
        return await remove(context, span, requests.Delete(target, request.keep_disks))
    outcomes = await _delete_here(context, request, target)
    for outcome in outcomes:
        if outcome.ok and (span or ve_of(outcome.vm) != target):
            await note_deleted(context, outcome.vm)
    return outcomes


async def _delete_here(context: Context, request: requests.Delete, target: str) -> list[Outcome]:
    if not request.keep_disks:
        return await _manage(context, "remove", request.tags, target)
    survey = await survey_of(context.agent, ve_of(target))
    vms, is_ve = {*resolve_target(survey, target, request.tags)}, bool(find_ve(survey, target))
    ve = ve_of(min(vms, default=target))
    check_unprotected(find_ve(survey, ve), vms, "be deleted")
    volumes = {volume for volume, vm in (await _volume_names(context, f"{ve}.")).items() if vm in vms}
    stopped = await _manage(context, "shutdown", request.tags, target, keep=True)
    if not all(outcome.ok for outcome in stopped):
        return stopped
    while True:
        try:
            return await _manage(context, "remove", request.tags, target, keep=True)
        except UnknownObject:  # the upload does not lock the VE, so it may have been renamed
            renamed = {vm for volume, vm in (await _volume_names(context)).items() if volume in volumes}
            if renamed <= vms or any(name.endswith(OF_DISK) for name in renamed):
                raise
            vms, target = renamed, ve_of(min(renamed)) if is_ve else min(renamed)


async def _volume_names(context: Context, prefix: str = "") -> dict[str, str]:
    """The names of the current volumes, by id."""
    lineages = await VOLUMES.values(context.whole_agent, prefix)
    return {each.current.id: each.name for each in lineages if each.current}


@operation(requests.Reboot, needs=Permission.OPERATE, owners=rule("tags confirmed hard", target=Scope.target))
async def reboot(context: Context, request: requests.Reboot) -> list[Outcome]:
    act = partial(_reboot, context, request)
    return await for_each(context, request.target, request.tags, act, request.confirmed)


async def _reboot(context: Context, request: requests.Reboot, target: str) -> list[Outcome]:
    survey = await survey_of(context.agent, ve_of(target))
    hosts, named = locations(survey), resolve_target(survey, target, request.tags)
    vms = [vm for vm in named if vm in hosts] or named
    ve = ve_of(vms[0]) if vms else target
    record, pending = find_ve(survey, ve), pending_in(survey, ve)
    if record and all(vm in record.off and vm not in hosts for vm in vms):
        return [Outcome(vm, False, error=f"it is stopped; luc start {vm} boots it") for vm in vms]

    # Some VMs need a cold start.
    if request.hard:
        # A reboot that waits for these guests' shutdown boots them once their power is cut.
        rebooting = (record and record.rebooting) or ()
        cold = [vm for vm in doing(survey, ve, "shutdown") if vm in vms and vm in rebooting]
        outcomes = await ask_hosts(context, cold, hosts, CutPower, SILENCE_S) if cold else []
    else:
        # Pending changes need one, but it would delete a fresh disk.
        instances = instances_of(survey, ve)
        cold = [vm for vm in vms if vm in pending and not instances[vm].spec.fresh]
        outcomes = await placed(context, partial(RebootVms, ve=ve, vms=(*cold,)), {*cold}) if cold else []

    # The others reboot inside their running process, which applies no pending change.
    order = partial(Reboot, hard=request.hard, by=context.caller.name)
    warm = await ask_hosts(context, [vm for vm in vms if vm not in cold], hosts, order, SILENCE_S)
    return outcomes + [_after_warm_reboot(each, each.vm in pending, request.hard) for each in warm]


def _after_warm_reboot(outcome: Outcome, has_pending: bool, hard: bool) -> Outcome:
    notes = [outcome.note] if outcome.note else []
    if has_pending:
        command = "luc reboot" if hard else "luc stop, which deletes its fresh disk"
        notes.append(f"changes stay pending until {command}")
    return msgspec.structs.replace(
        outcome, state=VmState.RUNNING if outcome.ok else "", note="; ".join(notes)
    )


@operation(requests.Adopt, needs=Permission.GOVERN)
async def adopt(context: Context, request: requests.Adopt) -> Outcome:
    vm, ve, node = request.vm, request.ve, request.node
    await check_name(context, ve_name(vm, ve))
    return (await managed(context, lambda c: AdoptVm(c, vm, ve, node), {vm}))[0]


@operation(requests.Release, needs=Permission.GOVERN)
async def release(context: Context, request: requests.Release) -> Outcome:
    return (await managed(context, lambda c: ReleaseVm(c, request.vm), {request.vm}))[0]


@operation(requests.Migrate, needs=Permission.OPERATE)
async def migrate(context: Context, request: requests.Migrate) -> Outcome:
    if request.force:
        context.require(Permission.GOVERN, "a forced migration")
    if migration := await between_sites(context, request):
        return await migration.run()
    survey = await survey_of(context.agent, request.vm.rpartition(".")[0])
    full = resolve_vm(survey, request.vm)
    node = await own_host(context, survey, full, request.node)
    question = partial(MoveVm, vm=full, node=node, force=request.force)
    source = locations(survey).get(full, "")
    moving = asyncio.create_task(placed(context, question, {full}))
    try:
        if not await until_abort(context, moving):
            outcome = (await moving)[0]
            if node == source and context.agent.sites.federated:  # too late to abort a move to another site
                lineage = await VOLUMES.get(context.agent, f"{full}/")
                check_not_given(full, lineage.handover if lineage else None)
            return outcome
        await asyncio.wait({moving}, timeout=ABORT_RETRY_S)  # a queued request ends at once
        while not moving.done():  # the migration may not have started yet
            going = ""
            with suppress(Unreachable):
                survey = await survey_of(context.agent, ve_of(full))
                if going := moves_of(survey).get(full, ""):
                    source = locations(survey)[full]  # the request may have waited for another migration
            await abort_moves(context, source, [full] if going and node in ("", going) else [])
        (outcome,) = await moving
    finally:
        moving.cancel()
    if outcome.ok:
        context.cancellation.outcome = f"too late to cancel: {full} runs on {outcome.node}"
        return outcome
    survey = await survey_of(context.agent, ve_of(full))
    if locations(survey).get(full) != source or full in moves_of(survey):
        return outcome
    context.cancellation.outcome = f"{full} stays on {source}"
    raise asyncio.CancelledError


@operation(
    requests.Cdrom, needs=Permission.OPERATE, owners=rule("drive", vm=Scope.vm, image=Scope.base_image)
)
async def cdrom(context: Context, request: requests.Cdrom) -> Outcome:
    await check_cd(context.agent, request.image)
    question = partial(ChangeCd, vm=request.vm, image=request.image, drive=request.drive)
    return (await managed(context, question, {request.vm}))[0]
