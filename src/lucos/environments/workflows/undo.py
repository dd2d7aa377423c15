"""`luc trash restore ve`: takes back the last removal of VMs, or `luc checkpoint restore`, of a VE.

The volumes come back first, then the VE's record, with all of its VMs off. So an interrupted command starts
no VM with the wrong disk, and can be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.environments.addresses.lans import check_still_free
from lucos.environments.addresses.ve_networks import check_range, with_vms_back
from lucos.environments.cluster_rules.followers import renewed
from lucos.environments.context import TrackerContext
from lucos.environments.machine_state import cold
from lucos.environments.messages import Surveyed, SwitchVe, UndoVe
from lucos.environments.name_lookup import find_ve, ve_of
from lucos.environments.ownership import owned_as
from lucos.environments.placement import with_rules
from lucos.environments.protection import check_unprotected
from lucos.environments.records.disk_claims import DiskTaken, let_go, read_disks
from lucos.environments.records.spans import check_rollback
from lucos.environments.records.undo_log import Undo, drop_undo, read_undos, unpark_checkpoints
from lucos.environments.records.ves import amend, create, overwrite
from lucos.environments.waiting.obstacles import check_still
from lucos.environments.workflows.disks.sealing import copy_reverted
from lucos.environments.workflows.disks.trash import delete_volumes, fetch, recover_volume
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.start import reserve
from lucos.environments.workflows.suspend_resume import switch
from lucos.environments.workflows.terminate import check_ended, has_ended, stop_vms
from lucos.model import Kill, Outcome, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.layout import with_disks
from lucos.volumes.lineage import Volume, Why, display_name
from lucos.volumes.records import DiskRecord, read_named

_BY_HAND = "luc trash ls lists its disks, and luc trash restore disk brings one back"


async def undo_command(ctx: TrackerContext, request: UndoVe) -> tuple[Outcome, ...]:
    name = ve_of(request.ve)
    async with ctx.lock(name) as lock:
        # Everything is checked before the upload, and again after it.
        *_, fetched = await _prepare(ctx, name)
        await lock.during_copy(fetch(ctx, fetched, in_place=True))
        survey, ve, back, key, undo, volumes = await _prepare(ctx, name)
        if {each.id for each in volumes.values()} != {each.id for each in fetched.values()}:
            raise Refused(f"{name} was changed while its disks were fetched", hint="luc events shows how")
        now = find_ve(survey, name)
        if now and undo.command is Why.RESTORE:
            await _switch_off(ctx, survey, now)
            await retire(ctx, sorted({vm.id for vm in now.vms} - {vm.id for vm in ve.vms}), Why.REPLACED)
        for volume_name, volume in volumes.items():
            await recover_volume(ctx, volume_name, volume.id, replaces=undo.command is Why.RESTORE)
        await unpark_checkpoints(ctx.calls, key)
        await (overwrite if now else create)(ctx.calls, ve)
        await drop_undo(ctx.calls, key)
        await delete_volumes(ctx, {n: [volume.id] for n, volume in volumes.items()}, spare=True)
        await _reserve_free(ctx, ve, now)
        ctx.world.emit(EventKind.VE_UNDONE, name, f"the last {undo.command} is undone")
    ran = () if undo.ve.state is VeState.STOPPED else tuple(vm for vm in back if vm not in undo.ve.off)
    started = await switch(ctx, SwitchVe(0, name, "start", ran)) if ran else ()
    await copy_reverted(ctx, volumes)
    return (*started, *(Outcome(vm, True, VmState.READY) for vm in back if vm not in ran))


async def _reserve_free(ctx: TrackerContext, ve: VirtualEnvironment, now: VirtualEnvironment | None) -> None:
    """As `reserve`. The VE gives up the data disks that other VEs have taken since the check."""
    await let_go(ctx, ve.name, ve.vms)  # a disk may return to another of its VMs
    try:
        await reserve(ctx, ve, now)
    except DiskTaken as taken:
        vms = [with_disks(vm, [it for it in vm.disks if it.name != taken.disk]) for vm in ve.vms]
        await overwrite(ctx.calls, ve := replace(ve, vms=tuple(vms)))
        ctx.world.emit(EventKind.WARNING, ve.name, f"it returns without a data disk: {taken.message}")
        await _reserve_free(ctx, ve, now)


async def _prepare(
    ctx: TrackerContext, name: str
) -> tuple[Surveyed, VirtualEnvironment, list[str], str, Undo, dict[str, Volume]]:
    """Check that the undo is possible. Returns a survey, and the results of `_as_it_was` and `_last`."""
    survey = await ctx.survey()
    now = find_ve(survey, name)
    key, undo, volumes = await _last(ctx, name, now)
    disks = await read_disks(ctx)
    ve, back = _as_it_was(undo, now, disks)
    await _check(ctx, survey, undo, now, disks, volumes)
    ve = await renewed(ctx, ve)
    await check_range(ctx, survey, ve)
    check_still_free(survey, ve)
    return survey, ve, back, key, undo, volumes


async def _last(
    ctx: TrackerContext, name: str, now: VirtualEnvironment | None
) -> tuple[str, Undo, dict[str, Volume]]:
    """The undo record of the last effective command, with the volumes that it moved to the trash."""
    if now and (now.state in (VeState.TERMINATED, VeState.RESTORING) or now.deleting or now.leaving):
        raise Refused(
            f"the last command on {name} has not ended yet", hint="luc events says what it waits for"
        )
    undos = await read_undos(ctx.calls, name)
    for key, undo in reversed(undos.items()):
        lineages = await read_named(ctx.calls, undo.volumes)
        volumes = {n: volume for n, each in lineages.items() for volume in each.trash if volume.undo == key}
        untouched = now and {vm.id for vm in now.vms} >= {vm.id for vm in undo.ve.vms}
        if volumes or not untouched:
            return key, undo, volumes
        await drop_undo(ctx.calls, key)
        if len(undos) > 1:
            why = f"the last {undo.command} of {name} has left nothing to take back"
            raise Refused(why, hint=f"luc trash restore ve {name} once more takes back the command before it")
    raise UnknownObject(f"{name} has no luc rm or luc checkpoint restore to take back", hint=_BY_HAND)


def _as_it_was(
    undo: Undo, now: VirtualEnvironment | None, disks: Mapping[str, DiskRecord]
) -> tuple[VirtualEnvironment, list[str]]:
    """The VE's record after the undo, and the recovered VMs, which the record marks as off."""
    was = undo.ve

    def fitted(vm: VmSpec) -> VmSpec:
        """The spec without data disks that have since been deleted or attached to other VMs."""
        mine = (disks[d.name] for d in vm.disks if d.name in disks)
        free = (
            each.disk for each in mine if each.vm in ("", vm.id) or (whole and ve_of(each.vm) == was.name)
        )
        serials = {disk.name: disk.serial for disk in vm.disks}
        return with_disks(cold(vm), (replace(disk, serial=serials[disk.name]) for disk in free))

    whole = undo.command is Why.RESTORE
    back = tuple(
        fitted(vm) for vm in was.vms if (vm.id in undo.volumes or whole) and vm.id not in was.leaving
    )
    ids = [vm.id for vm in back]
    if now and not (whole or now.is_part) and (undo.by_apply or now.source != was.source):
        return with_rules(with_vms_back(replace(now, off=(*now.off, *ids)), was, back)), ids
    if now and not whole:
        return replace(now, vms=(*now.vms, *back), off=(*now.off, *ids)), ids
    ve = replace(was, vms=back, state=VeState.STOPPED, settled=True, off=tuple(ids), sleep=0)
    return owned_as(now, replace(ve, stopping=(), deleting=(), leaving=())), ids


async def _check(
    ctx: TrackerContext,
    survey: Surveyed,
    undo: Undo,
    now: VirtualEnvironment | None,
    disks: Mapping[str, DiskRecord],
    volumes: Mapping[str, Volume],
) -> None:
    name = undo.ve.name
    for volume_name, volume in volumes.items():
        if volume.removed:
            hosts = listed(volume.removed)
            why = f"the newest data of {display_name(volume_name)} is on {hosts}, which was removed"
            raise Refused(why, hint=f"let {hosts} join again; for older data, {_BY_HAND}")
    if undo.command is Why.RM and (now.span != undo.ve.span if now else undo.ve.is_part):
        raise Refused(f"{name} was changed since luc rm, and other sites may have its VMs", hint=_BY_HAND)
    if undo.command is Why.RM and now:
        ended = undo.ended_ve and not now.is_part
        again = {vm.id for vm in now.vms} & {*undo.volumes} or ended
        edited = now.source != undo.ve.source and now.is_part
        if again or edited or now.state not in (VeState.RUNNING, VeState.STOPPED):
            raise Refused(f"{name} was changed or started again since luc rm", hint=_BY_HAND)
    if undo.command is Why.RESTORE:
        check_unprotected(now, None, "be rolled back")
        await check_rollback(ctx.calls, now, undo.ve)
        for disk in (n.removesuffix(OF_DISK) for n in volumes if n.endswith(OF_DISK)):
            if disk not in disks or ve_of(disks[disk].vm) not in ("", name):
                raise Refused(f"the disk {disk} was deleted, or another VE has it", hint=_BY_HAND)
        check_still(survey, name)
        if now:
            await check_ended(ctx, survey, now, [vm.id for vm in now.vms], f"luc trash restore ve {name}")


async def _switch_off(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> None:
    await amend(ctx.calls, ve.name, lambda record: replace(record, state=VeState.STOPPED, settled=False))
    for outcome in await stop_vms(
        ctx, survey, ve, [vm.id for vm in ve.vms], Kill, "its restore is taken back"
    ):
        if not has_ended(outcome):
            raise OperationFailed(
                f"{outcome.vm}: {outcome.error}", hint=f"luc trash restore ve {ve.name} continues from here"
            )
