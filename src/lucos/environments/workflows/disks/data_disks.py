"""Carries out the `luc disk` commands on data disks."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import UnsetType
from msgspec.structs import replace

from lucos.actors.disks import Revert
from lucos.actors.ports import HYPERVISOR, LAST, Checkpoint, Performed, SetSpec
from lucos.common.errors import (
    AlreadyExists,
    ErrorKind,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    from_wire,
)
from lucos.environments.context import TrackerContext
from lucos.environments.messages import ManageDisk, Surveyed
from lucos.environments.name_lookup import (
    find_ve,
    hidden,
    instances_of,
    locations,
    resolve_vm,
    unknown,
    ve_of,
)
from lucos.environments.ownership import check_own
from lucos.environments.protection import check_unprotected
from lucos.environments.records.checkpoints import leave_out
from lucos.environments.records.disk_claims import (
    check_growth,
    claim_one,
    create,
    let_go,
    mark_busy,
    read_disks,
    undone,
)
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import check_not_moving
from lucos.environments.records.ves import amend
from lucos.environments.waiting.obstacles import check_no_checkpoint, check_still
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.disks.origins import store_new_disks, store_origins
from lucos.environments.workflows.disks.sealing import Sealing, keeps_seals, revertible
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.terminate import check_ended
from lucos.model import DataDisk, Outcome, VirtualEnvironment, VmSpec
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import DISKS_MAX
from lucos.model.vm.layout import with_disks
from lucos.model.vm.slot import Slots
from lucos.model.vm.volume import sealed
from lucos.registry.releases import count_hosts
from lucos.resources.host.orders import SILENCE_S
from lucos.resources.messages import Executed
from lucos.volumes.lineage import Lineage, Why
from lucos.volumes.moves import secure
from lucos.volumes.records import DISKS, DiskRecord, change, finish_tasks, read_lineage, read_named
from lucos.volumes.records import look_up as look_up_images
from lucos.volumes.reverts import refuse_damaged, revert_in_place
from lucos.volumes.safety import store_hint
from lucos.volumes.seals import delete_seals, find_seals, park_seals, seal_stopped
from lucos.volumes.transfers import store_images, wait_stored

SET_SPEC_S = 40.0
STORE_S = 60.0
UNSURE = (ErrorKind.OPERATION_FAILED, ErrorKind.UNREACHABLE)
"""Kinds of error after which the host may still have carried out the order."""

Verb = Callable[[TrackerContext, ManageDisk, DiskRecord], Coroutine[Any, Any, Outcome]]


async def manage_disk(ctx: TrackerContext, request: ManageDisk) -> tuple[Outcome, ...]:
    name = request.disk.name
    if request.verb == "create":
        if not await create(ctx, request.disk, tags=request.tags):
            raise AlreadyExists(f"there is a disk {name} already", hint="luc disk ls shows all")
        return (Outcome(name, True, note=await _left_over(ctx, request.disk)),)
    if request.verb not in _VERBS:
        raise InputError(f"no such action: {request.verb}", hint=f"there are: create, {', '.join(_VERBS)}")
    record = (await read_disks(ctx, name)).get(name)
    if record is None:
        error = unknown("disk", name, await read_disks(ctx))
        if request.verb == "resize":
            error.hint = f"{error.hint}; luc set VM --disk SIZE enlarges a boot disk".removeprefix("; ")
        raise error
    return (await _VERBS[request.verb](ctx, request, record),)


async def _left_over(ctx: TrackerContext, disk: DataDisk) -> str:
    """A note if a new disk is not empty."""
    with suppress(LucError):
        lineage = (await read_named(ctx.calls, [disk.kept])).get(disk.kept)
        if lineage:
            has_data = lineage.current is not None
        else:
            has_data = bool((await look_up_images(ctx.calls, [disk.kept])).images[disk.kept].version)
        if has_data:
            return f"it has the data that an earlier cluster left; luc disk rm {disk.name} removes that"
    return ""


# --- Commands that involve a VM -------------------------------------------------------------------------


async def _attach(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:
    name = record.disk.name
    survey = await ctx.survey(ve_of(request.vm))
    vm = resolve_vm(survey, request.vm)
    check_own(ctx, find_ve(survey, ve_of(vm)), request.vm)
    if vm in locations(survey):
        await store_origins(ctx, {record.disk.kept: record.disk.image})
    takers = [replace(it, disks=(record.disk,)) for ve in survey.ves for it in ve.vms if it.id == vm]
    await store_new_disks(ctx, [] if record.vm else takers)
    async with ctx.lock(ve_of(vm)):
        survey, ve, spec = await look_up(ctx, vm)
        if spec.adopted:
            raise Refused(f"{vm} was adopted from libvirt, which looks after its disks")
        if sum(each.name != name for each in spec.disks) == DISKS_MAX:
            raise Refused(f"{vm} has the maximum of {DISKS_MAX} data disks", hint="luc disk detach frees one")
        for copy in (each.name for each in spec.disks if each.serial == name):
            raise Refused(
                f"the guest of {vm} knows its disk {copy} as {name}", hint=f"luc disk detach {copy}"
            )
        disk = replace(await claim_one(ctx, record.disk, vm), serial=_serial_in(spec, record))
        disks = (*(each for each in spec.disks if each.name != name), disk)
        await record_change(ctx, ve, vm, disks=disks, slots=_slots_for(survey, spec, disks))
        if request.from_store:
            disks = (*disks[:-1], replace(disk, life=LAST))
        node, answer = await _set_disks(ctx, survey, ve, spec, disks)
        if answer and not answer.ok:
            if answer.kind in UNSURE:
                raise _unconfirmed(answer, f"{vm} got the disk {name}", f"attach {name} {vm}")
            await record_change(ctx, ve, vm, disks=spec.disks, slots=spec.slots)
            await let_go(ctx, ve.name, ve.vms)
            raise from_wire(answer.kind, f"{vm} did not get the disk {name}: {answer.error}")
    ctx.world.emit(EventKind.VM_DISK, vm, f"has the disk {name}")
    return Outcome(name, True, node=node, note=f"{vm} has it")


def _unconfirmed(answer: Executed, change: str, command: str) -> LucError:
    """The disk stays on record for the VM, so no other VM gets it."""
    message = f"it is unknown whether {change}: {answer.error}"
    return from_wire(answer.kind, message, f"repeat luc disk {command}")


def _serial_in(spec: VmSpec, record: DiskRecord) -> str:
    """A copy that returns to its VM gets the name by which the guest mounts it, if that is still free."""
    uuid, serial = record.former_serial or ("", "")
    if uuid != spec.uuid or any(disk.seen_as == serial for disk in spec.disks):
        serial = ""
    return next((disk.serial for disk in spec.disks if disk.name == record.disk.name), serial)


async def _detach(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:  # noqa: ARG001
    name, vm = record.disk.name, record.vm
    if not vm:
        raise Refused(f"nobody has the disk {name}", hint=f"luc disk attach {name} VM")
    async with ctx.lock(ve_of(vm)):
        survey = await ctx.survey(ve_of(vm))
        ve, node = find_ve(survey, ve_of(vm)), ""
        spec = next((each for each in ve.vms if each.id == vm), None) if ve else None
        if ve and spec:
            check_unprotected(ve, [vm], f"lose its disk {name}")
            check_still(survey, ve.name, [vm])
            if ve.is_part and (move := await MOVES.get(ctx.calls, vm)) and move.owner is None:
                check_not_moving({vm: move.peer})  # the disk could change and return after its transfer
            check_no_checkpoint(survey, ve.name, [vm])  # closing the disk would abort its upload
            if serial := _serial_in(spec, record):
                former = spec.uuid, serial
                await DISKS.update(ctx.calls, name, lambda it: it and replace(it, former_serial=former))
            disks = tuple(disk for disk in spec.disks if disk.name != name)
            node, answer = await _set_disks(ctx, survey, ve, spec, disks)
            if answer and not answer.ok:
                if answer.kind in UNSURE:
                    raise _unconfirmed(answer, f"{vm} gave up the disk {name}", f"detach {name}")
                raise from_wire(answer.kind, f"{vm} still has the disk {name}: {answer.error}")
            await record_change(ctx, ve, vm, disks=disks, slots=_slots_for(survey, spec, disks))
            spec = replace(spec, disks=disks)
        others = (each for each in (ve.vms if ve else ()) if each.id != vm)
        await let_go(ctx, ve_of(vm), (*others, *([spec] if spec else [])))
    ctx.world.emit(EventKind.VM_DISK, vm, f"gave up the disk {name}")
    try:
        await _secure(ctx, record.disk, in_store=spec is not None and spec.needs_store)
    except (Refused, OperationFailed) as error:
        hint = f"its host keeps trying, as luc disk ls shows; {store_hint(record.disk.kept)}"
        raise OperationFailed(f"{vm} gave the disk up, but {error.message}", hint=hint) from None
    return Outcome(name, True, node=node, note=f"{vm} gave it up")


async def _secure(ctx: TrackerContext, disk: DataDisk, *, in_store: bool) -> None:
    def tell(_name: str, progress: str) -> None:
        ctx.progress(disk.name, progress)

    async def is_alone() -> bool:
        return await count_hosts(ctx.calls, (await ctx.survey()).hosts) <= 1

    volume = (await read_lineage(ctx.calls, disk.kept)).current
    if volume and volume.replicated and not (volume.replica or in_store) and await is_alone():
        return  # it has no host to wait for
    is_secured = await secure(ctx.world, ctx.calls, disk.kept, tell, ctx.gone, in_store=in_store)
    if not (is_secured or await is_alone()):
        raise OperationFailed("it has only one copy: no other host answers")


async def _resize(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:
    name, vm, size_gib = record.disk.name, record.vm, request.disk.size_gib
    if not size_gib:
        raise InputError(f"no size was given for the disk {name}", hint=f"luc disk resize {name} GIB")
    check_growth(record.disk, size_gib)

    def larger(before: DiskRecord | None) -> DiskRecord | None:
        return before and replace(before, disk=replace(before.disk, size_gib=size_gib))

    if not vm:
        await DISKS.update(ctx.calls, name, larger)
        return Outcome(name, True, note="it grows when a VM gets it")
    async with ctx.lock(ve_of(vm)):
        survey, ve, spec = await look_up(ctx, vm)
        check_no_checkpoint(survey, ve.name)  # reopening the disk would abort its upload
        await DISKS.update(ctx.calls, name, larger)
        disks = tuple(replace(disk, size_gib=size_gib) if disk.name == name else disk for disk in spec.disks)
        await record_change(ctx, ve, vm, disks=disks)
        node, answer = await _set_disks(ctx, survey, ve, spec, disks)
        if answer and not answer.ok:
            raise from_wire(answer.kind, f"the disk {name} has not grown yet: {answer.error}")
    return Outcome(name, True, node=node, note="" if node else f"it grows when {vm} starts")


async def _snapshot(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:
    """Seal the disk where a checkpoint would, and else upload it."""
    disk, vm = record.disk, record.vm
    node, note, in_pools = "", "", True
    if vm:
        survey = await ctx.survey(ve_of(vm))
        check_still(survey, ve_of(vm), [vm], beside_crossing=True)
        check_no_checkpoint(survey, ve_of(vm), [vm])
        node, ve = locations(survey).get(vm, ""), find_ve(survey, ve_of(vm))
        if not node and ve and vm not in ve.off and (why := hidden(survey, vm)):
            hint = "try again when luc host ls shows its host as alive"
            raise Refused(f"no snapshot of the disk {disk.name}, which {vm} has: {why}", hint=hint)
        specs = [it for it in ve.vms if it.id == vm] if ve else []
        in_pools = all(ve and keeps_seals(ve, it, upgraded=True) for it in specs)
    async with Sealing(ctx, request.note, temporary=False) as sealing:
        pooled = sealing if in_pools and sealing.upgraded and not request.store else None
        if node:
            order = Checkpoint(0, vm, request.note, disk=disk.name, by=ctx.by)
            image, note = await _snapshot_running(ctx, disk, node, order, pooled)
        elif not (image := await _seal_unused(ctx, disk, pooled) if pooled else ""):
            await _check_stored(ctx, disk)
            image = f"{disk.kept}@{(await _in_store(ctx, partial(Revert, image=disk.kept))).version}"
        sealing.warn(disk.name)
    return Outcome(disk.name, True, node=node, image=image.replace(disk.kept, disk.name), note=note)


async def _snapshot_running(
    ctx: TrackerContext, disk: DataDisk, node: str, order: Checkpoint, sealing: Sealing | None
) -> tuple[str, str]:
    """Returns the version and a note. The host uploads a disk that it does not seal."""
    answers: list[Executed] = []

    async def make(seal: str) -> bool:
        keep = replace(order, seals={disk.kept: seal}, degraded=True) if seal else order
        answers.append(await ctx.ask_host(order.vm, node, lambda id_: replace(keep, call_id=id_), SILENCE_S))
        if answers[0].kind == ErrorKind.UNKNOWN_OBJECT:
            await _check_attached(ctx, disk.name, order.vm)
        if not answers[0].ok:
            raise OperationFailed(f"no snapshot of the disk {disk.name}: {answers[0].error}")
        return sealed(disk.kept, seal) in answers[0].images

    image = await sealing.snapshot(disk.kept, node, make) if sealing else ""
    if not answers:
        await make("")
    return image or f"{disk.kept}@{answers[0].version}", answers[0].note


async def _check_attached(ctx: TrackerContext, name: str, vm: str) -> None:
    """Raise `Occupied` if another command may be detaching the disk, or has detached it."""
    await ctx.check_unlocked(ve_of(vm))
    if not (record := (await read_disks(ctx, name)).get(name)) or record.vm != vm:
        raise Occupied(vm, f"another command has detached the disk {name}")


async def _seal_unused(ctx: TrackerContext, disk: DataDisk, sealing: Sealing) -> str:
    """Returns "" if the disk is in the store, or cannot be sealed."""
    if await wait_stored(ctx.calls, [disk.kept], ctx.progress, ctx.gone, or_closed=True):
        return ""
    volume = (lineage := await read_lineage(ctx.calls, disk.kept)).current
    if not (volume and volume.is_closed) or lineage.busy:
        return ""
    return await sealing.snapshot(
        disk.kept, volume.hosts[0], partial(seal_stopped, ctx.calls, volume, degraded=True)
    )


async def _forget(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:
    await delete_seals(ctx.calls, [record.disk.kept], [str(request.version)])
    return Outcome(record.disk.name, True)


async def look_up(ctx: TrackerContext, vm: str) -> tuple[Surveyed, VirtualEnvironment, VmSpec]:
    name = ve_of(vm)
    survey = await ctx.survey(name)
    ve = find_ve(survey, name)
    spec = next((each for each in ve.vms if each.id == vm), None) if ve else None
    if ve is None or spec is None:
        raise Refused(f"{vm} belongs to no VE on record", hint="disks and CDs of jobs do not change")
    check_still(survey, name, [vm])
    return survey, ve, spec


async def record_change(ctx: TrackerContext, ve: VirtualEnvironment, vm: str, **fields: object) -> None:
    """Record the disks or CDs with which the VM starts."""

    def changed(record: VirtualEnvironment) -> VirtualEnvironment:
        vms = (replace(each, **fields) if each.id == vm else each for each in record.vms)
        return replace(record, vms=tuple(vms))

    await amend(ctx.calls, ve.name, changed, f"{vm}: ")


def _slots_for(survey: Surveyed, spec: VmSpec, disks: tuple[DataDisk, ...]) -> Slots | UnsetType:
    running = instances_of(survey, spec.ve).get(spec.id)
    return with_disks(spec, disks, running.spec if running else None).slots


async def _set_disks(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, spec: VmSpec, disks: tuple[DataDisk, ...]
) -> tuple[str, Executed | None]:
    """Ask the VM's host to set these disks. Returns the host ("" if the VM is off) and its answer."""
    vm, where = spec.id, locations(survey)
    if vm not in where and vm in ve.off:
        return "", None
    if vm not in where:
        await check_ended(ctx, survey, ve, [vm], "repeat this", ended="lost")
        return "", None
    now = replace(instances_of(survey)[vm].spec, disks=disks, slots=_slots_for(survey, spec, disks))
    return where[vm], await ctx.ask_host(vm, where[vm], partial(SetSpec, spec=now), SET_SPEC_S)


# --- Commands on detached disks -------------------------------------------------------------------------


async def _revert(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:
    disk = record.disk
    image = f"{disk.kept}@{request.version}"
    await mark_busy(ctx, disk.name, "revert")
    try:
        if not await _revert_in_pool(ctx, disk, image, force=request.force):
            await _check_stored(ctx, disk)
            await store_images(ctx.calls, [image], ctx.progress, ctx.gone)
            await change(ctx.calls, disk.kept, Lineage.without_version)
            await _in_store(ctx, partial(Revert, image=image))
    except LucError:  # not `finally`: a conversation that is closed with its actor must not await
        await DISKS.update(ctx.calls, disk.name, undone)
        raise
    await DISKS.update(ctx.calls, disk.name, undone)
    return Outcome(disk.name, True)


async def _revert_in_pool(ctx: TrackerContext, disk: DataDisk, image: str, *, force: bool) -> bool:
    """The replaced data stays a snapshot, as in the store."""
    seal = min(await find_seals(ctx.calls, [image]), default="")
    async with Sealing(ctx, "before a restore", temporary=False) as sealing:
        is_local = seal and sealing.upgraded and await revertible(ctx, {disk.kept: seal}, must_fit=True)
        if is_local and not force:
            refuse_damaged(await read_named(ctx.calls, [disk.kept]), {disk.kept: seal})
        if not (is_local and await _seal_unused(ctx, disk, sealing)):
            return False
    return await revert_in_place(ctx.world, ctx.calls, disk.kept, seal, Why.RESTORE)


async def _remove(ctx: TrackerContext, request: ManageDisk, record: DiskRecord) -> Outcome:  # noqa: ARG001
    disk = record.disk
    await mark_busy(ctx, disk.name, "rm")
    await leave_out(ctx.calls, disk.kept)
    await park_seals(ctx.calls, [disk.kept])
    await retire(ctx, [disk.kept], Why.RM)
    await DISKS.update(ctx.calls, disk.name, lambda _: None)
    return Outcome(disk.name, True)


async def _check_stored(ctx: TrackerContext, disk: DataDisk) -> None:
    """Wait until an unused disk is uploaded to the store. Raises `Refused` if the upload is impossible."""

    def tell(_name: str, progress: str) -> None:
        ctx.progress(disk.name, progress)

    for obstacle in (await wait_stored(ctx.calls, [disk.kept], tell, ctx.gone)).values():
        raise Refused(obstacle.text, hint="try again when luc doctor finds nothing wrong with that host")
    await finish_tasks(ctx.calls, await read_lineage(ctx.calls, disk.kept))


async def _in_store(ctx: TrackerContext, question: Callable[[int], Any]) -> Performed:
    answer: Performed | None = await ctx.calls.reply(HYPERVISOR, question, STORE_S)
    if answer is None:
        raise from_wire(ErrorKind.UNREACHABLE, "no answer in time")
    if not answer.ok:
        raise from_wire(answer.kind, answer.error)
    return answer


_VERBS: dict[str, Verb] = {
    "attach": _attach,
    "detach": _detach,
    "resize": _resize,
    "snapshot": _snapshot,
    "forget": _forget,
    "revert": _revert,
    "rm": _remove,
}
