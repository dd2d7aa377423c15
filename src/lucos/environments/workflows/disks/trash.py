"""Commands that recover or delete volumes in the trash."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.actors.disks import CloneDisk, ImageTask, Verb
from lucos.common.errors import AlreadyExists, LucError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of
from lucos.environments.messages import ManageAside, ManageVms, SwitchVe
from lucos.environments.name_lookup import find_ve, locations, unknown, ve_of
from lucos.environments.protection import check_unprotected
from lucos.environments.records import checkpoints
from lucos.environments.records.disk_claims import create, mark_busy, read_disks, undone
from lucos.environments.records.undo_log import Undo, drop_undo, read_undos
from lucos.environments.workflows.disks.boot_swap import return_boot_disk
from lucos.environments.workflows.disks.sealing import rescue_seals, revertible, upload_before_trash
from lucos.environments.workflows.power import manage
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.suspend_resume import switch
from lucos.environments.workflows.terminate import check_ended
from lucos.model import DataDisk, Outcome, VeState
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, TRASH_SUFFIX, memory_seal, seal_image
from lucos.registry.client import update
from lucos.registry.releases import all_upgraded
from lucos.volumes.clones import clone_volume
from lucos.volumes.lineage import Lineage, Volume, Why, display_name
from lucos.volumes.moves import secure
from lucos.volumes.records import (
    AT_ONCE,
    DISKS,
    change,
    change_image,
    finish_tasks,
    look_up,
    read_lineage,
    read_lineages,
    read_named,
    release_pins,
)
from lucos.volumes.reverts import revert_in_place, wait_reverted
from lucos.volumes.transfers import check, held_disks, local_disk, notify, wait_stored

RENEW_S = 600.0


async def manage_trash(ctx: TrackerContext, request: ManageAside) -> tuple[Outcome, ...]:
    lineages = await read_lineages(ctx.calls)
    kept = {
        v.id: (name, v)
        for name, each in lineages.items()
        for v in each.volumes
        if v.state is not VolumeState.DELETED
    }
    if request.verb == "purge":
        trashed = {name: [v.id for v in each.trash] for name, each in lineages.items()}
        await delete_volumes(ctx, trashed)
        for key in await read_undos(ctx.calls):
            await drop_undo(ctx.calls, key)
        gone = ((n, v) for n, v in kept.values() if v.why and not _is_kept(lineages[n], v, trashed[n]))
        return tuple(Outcome(v.id, True, note=display_name(name)) for name, v in gone)
    if request.id not in kept:
        image = request.id + TRASH_SUFFIX
        if request.verb == "rm" and (await look_up(ctx.calls, [image])).images[image].version:
            await change_image(ctx.calls, ImageTask(Verb.REMOVE, image))  # an earlier cluster's trash
            return (Outcome(request.id, True, note="a disk of an earlier cluster"),)
        error = unknown("disk", request.id, [*await read_disks(ctx), *kept])
        raise UnknownObject(error.message, hint=f"{error.hint}; luc trash ls lists the trash")
    name, volume = kept[request.id]
    if request.verb == "rm":
        if not volume.why:
            await _check_unused(ctx, name)
            await retire(ctx, [name], Why.RM)
        elif owners := lineages[name].dependents(volume):
            first = f"luc trash rm {owners[0].id}" if owners[0].why else "luc checkpoint rm"
            raise Refused(
                f"{volume.id} has checkpoints of {display_name(name)}", hint=f"{first} deletes them"
            )
        else:
            await delete_volumes(ctx, {name: [volume.id]})
        return (Outcome(volume.id, True, note=display_name(name)),)
    if not volume.why:
        raise Refused(f"{volume.id} is {display_name(name)}, and is not in the trash", hint="luc trash ls")
    return (await _recover(ctx, name, volume, request),)


def _is_kept(lineage: Lineage, volume: Volume, going: Collection[str]) -> bool:
    return any(owner.id not in going for owner in lineage.dependents(volume))


async def _check_unused(ctx: TrackerContext, name: str) -> None:
    if memory_seal(name):
        raise Refused(
            f"that is {display_name(name)}", hint="luc checkpoint rm deletes it with its checkpoint"
        )
    if name.endswith(OF_DISK):
        if disk := await read_disks(ctx, name.removesuffix(OF_DISK)):
            raise Refused(f"that is {display_name(name)}", hint=f"luc disk rm {min(disk)}")
        return
    survey = await ctx.survey(ve_of(name))
    ve = find_ve(survey, ve_of(name))
    if name in (*locations(survey), *(vm.id for vm in (ve.vms if ve else ()))):
        raise Refused(f"that is {display_name(name)}", hint=f"luc rm {name} deletes the VM with it")


async def _recover(ctx: TrackerContext, name: str, volume: Volume, request: ManageAside) -> Outcome:
    """Recover a volume as the new data `disk`, or by default under its former name."""
    disk = request.disk or (name.removesuffix(OF_DISK) if name.endswith(OF_DISK) else "")
    vm, started = name, ""
    if disk:
        record = (await read_disks(ctx, disk)).get(disk)
        vm = record.vm if record and disk + OF_DISK == name else ""
    if vm:
        started = await _recover_for_vm(ctx, vm, name, volume, restart=request.restart)
    else:
        await _recover_as_disk(ctx, name, volume, DataDisk(disk))
    await delete_volumes(ctx, {name: [volume.id]}, spare=True)
    if volume.undo and not (await read_lineage(ctx.calls, name)).find(volume.id):
        await drop_undo(ctx.calls, volume.undo)
    now = display_name(disk + OF_DISK if disk else name)
    ctx.world.emit(EventKind.VOLUME_RECOVERED, name, f"{volume.id} is {now} now")
    older = f"; it lacks what was only on {listed(volume.removed)}" if volume.removed else ""
    return Outcome(volume.id, True, note=f"it is {now} now{older}{started}")


async def _recover_for_vm(ctx: TrackerContext, vm: str, name: str, volume: Volume, *, restart: bool) -> str:
    """Recover a volume for `vm`. Returns a note on the VM's state if the VM had to be shut down."""

    async def is_off(*, must: bool) -> bool:
        survey = await ctx.survey(ve_of(vm))
        ve = find_ve(survey, ve_of(vm))
        if ve is None or name not in volumes_of(
            s for s in ve.vms if s.id == vm and not (s.fresh and name == vm)
        ):
            undo = f"luc trash restore ve {ve_of(vm)} brings the VM back; " if volume.undo else ""
            hint = f"{undo}luc trash restore disk {volume.id} --as NAME makes a data disk of it"
            raise Refused(f"there is no VM {vm} that keeps this disk", hint=hint)
        check_unprotected(ve, [vm], "have a disk replaced")
        if vm in ve.off:
            await check_ended(ctx, survey, ve, [vm], "repeat this")
        elif must or ve.state is not VeState.RUNNING:
            raise Refused(f"{vm} is not stopped", hint=f"luc stop {vm}")
        return vm in ve.off

    await is_off(must=not restart)
    await fetch(ctx, {name: volume}, in_place=True)  # the VM keeps running meanwhile
    if volume.boot:
        async with ctx.lock(ve_of(vm)):
            ran = not await is_off(must=not restart)
            await return_boot_disk(ctx, vm, volume.id)
        return await _start(ctx, vm) if ran else ""
    if ran := not await is_off(must=not restart):
        for outcome in await manage(ctx, ManageVms(0, "finish", vm)):
            if not outcome.ok:
                raise Refused(f"{vm} did not stop: {outcome.error}", hint="luc ps shows its state")
    async with ctx.lock(ve_of(vm), patience_s=inf if ran else 0.0):
        await is_off(must=True)
        await recover_volume(ctx, name, volume.id, replaces=True)
    return await _start(ctx, vm) if ran else ""


async def _start(ctx: TrackerContext, vm: str) -> str:
    try:
        outcomes = await switch(ctx, SwitchVe(0, ve_of(vm), "start", restart=(vm,)))
        why = next((outcome.error for outcome in outcomes if outcome.vm == vm and not outcome.ok), "")
    except LucError as error:
        why = error.message
    return f"; {vm} does not run yet: {why}" if why else f"; {vm} runs with it"


async def _recover_as_disk(ctx: TrackerContext, name: str, volume: Volume, disk: DataDisk) -> None:
    record = (await read_disks(ctx, disk.name)).get(disk.name)
    if record and disk.kept != name and record.done != "recover":
        raise AlreadyExists(f"there is a disk {disk.name} already", hint="choose another name")
    order = None if disk.kept == name else await _clone_order(ctx, name, volume, disk)
    if order is None:
        await fetch(ctx, {name: volume}, in_place=disk.kept == name)
    if record is None and not await create(ctx, disk, "recover"):
        raise AlreadyExists(f"there is a disk {disk.name} already", hint="choose another name")
    await mark_busy(ctx, disk.name, "recover")
    if disk.kept == name:
        await recover_volume(ctx, name, volume.id, replaces=True)
    elif order:
        await _clone(ctx, order, disk)
    else:
        await finish_tasks(
            ctx.calls, await change(ctx.calls, disk.kept, lambda it: it.revert(volume.image, Why.REPLACED))
        )
    await DISKS.update(ctx.calls, disk.name, undone)


async def _clone_order(ctx: TrackerContext, name: str, volume: Volume, disk: DataDisk) -> CloneDisk | None:
    """None unless one host has all data of the volume in the trash."""
    await _want(ctx, {name: volume})
    lineage = await read_lineage(ctx.calls, name)
    holder = lineage.current if volume.snapshot else volume
    if not (holder and holder.hosts and holder.hosts[-1] not in ctx.gone and await all_upgraded(ctx.calls)):
        return None
    found = await local_disk(ctx.calls, lineage, holder)
    if found and volume.snapshot in found.seals:
        return CloneDisk(0, disk.kept, name, volume.snapshot)
    if found and found.is_at_rest and not (volume.snapshot or volume.reverting):
        return CloneDisk(0, disk.kept, name, former=found.disk)
    return None


async def _clone(ctx: TrackerContext, order: CloneDisk, disk: DataDisk) -> None:
    await retire(ctx, [disk.kept], Why.REPLACED)  # what an interrupted attempt has left
    try:
        await clone_volume(ctx.calls, order, ctx.gone)
        await secure(ctx.world, ctx.calls, disk.kept, ctx.progress, ctx.gone)  # the original goes next
    except LucError:
        await retire(ctx, [disk.kept], Why.RM)
        await DISKS.update(ctx.calls, disk.name, lambda _: None)
        raise


async def fetch(ctx: TrackerContext, volumes: Mapping[str, Volume], *, in_place: bool = False) -> None:
    """Wait until these volumes in the trash are uploaded to the store. Raises `Refused` if one cannot be.

    With `in_place`, those that `recover_volume` can recover on their hosts stay there.
    """

    uploads = dict(volumes)
    for name, lineage in (await read_named(ctx.calls, volumes)).items():
        await finish_tasks(ctx.calls, lineage)
        if in_place and await _is_in_pool(ctx, lineage, volumes[name].id):
            del uploads[name]
    seals = {name: volume.snapshot for name, volume in volumes.items() if in_place and volume.snapshot}
    for name in await revertible(ctx, seals):
        del uploads[name]
    ids = {volume.id for volume in uploads.values()}

    async def renew() -> None:
        with suppress(LucError):
            await _want(ctx, volumes)

    await _want(ctx, volumes)
    with ctx.repeating(RENEW_S, renew):
        snapshots = [it.snapshot for it in uploads.values() if it.snapshot]
        missing = await upload_before_trash(ctx, uploads, snapshots)
        obstacles = await wait_stored(ctx.calls, uploads, ctx.progress, ctx.gone, ids)
    unsealed = filter(None, (missing.get(volume.snapshot) for volume in uploads.values()))
    for why in (*(obstacle.text for obstacle in obstacles.values()), *unsealed):
        raise Refused(why, hint="try again when luc doctor finds nothing wrong with that host")
    for name, volume in uploads.items():
        lineage = await change(ctx.calls, name, partial(_with_image, volume.id))
        found = _stored(await finish_tasks(ctx.calls, lineage) if volume.snapshot else lineage, volume.id)
        if (await look_up(ctx.calls, [found.image])).images[found.image].empty:
            raise _lost(lineage, volume.id)


async def _is_in_pool(ctx: TrackerContext, lineage: Lineage, volume_id: str) -> bool:
    """Whether a volume in the trash can be recovered where its disk lies."""
    volume = lineage.find(volume_id)
    if not (volume and volume.hosts and volume.hosts[-1] not in ctx.gone and await all_upgraded(ctx.calls)):
        return False
    disk = await local_disk(ctx.calls, lineage, volume)
    if not (disk and disk.is_at_rest):
        return False
    lineage = await read_lineage(ctx.calls, lineage.name)
    return (volume := lineage.find(volume_id)) is not None and lineage.can_recover_in_place(volume)


def _with_image(volume_id: str, lineage: Lineage) -> Lineage:
    """Give a volume whose `snapshot` is uploaded its own image."""
    if not ((volume := lineage.find(volume_id)) and volume.snapshot):
        return lineage
    return lineage.queue(Verb.COPY, volume.image, f"{seal_image(volume.snapshot)}@{EMPTY_SEAL_VERSION + 1}")


async def _want(ctx: TrackerContext, volumes: Mapping[str, Volume]) -> None:
    """Restart the retention of these volumes, so that they do not expire during the upload."""

    def wanted(lineage: Lineage) -> Lineage:
        volume = lineage.find(volumes[lineage.name].id)
        if volume is None or not volume.why:
            return lineage
        return lineage.put(replace(volume, kept_s=0.0, warned=False, wanted=True))

    for name in volumes:
        await change(ctx.calls, name, wanted)
    for key in sorted({volume.undo for volume in volumes.values() if volume.undo}):
        await update(ctx.calls, key, Undo, lambda undo: undo and replace(undo, kept_s=0.0))


def _stored(lineage: Lineage, volume_id: str) -> Volume:
    volume = lineage.find(volume_id)
    if volume and volume.why and volume.stored and not volume.hosts:
        return volume
    raise _lost(lineage, volume_id)


def _lost(lineage: Lineage, volume_id: str) -> Refused:
    volume = lineage.find(volume_id)
    why = (
        f"was only on {listed(volume.removed)}, which was removed" if volume and volume.removed else "is gone"
    )
    return Refused(f"{volume_id}, once {display_name(lineage.name)}, {why}", hint="luc trash ls")


async def recover_volume(ctx: TrackerContext, name: str, volume_id: str, *, replaces: bool) -> None:
    """Recover a volume from the trash under its name. If it `replaces` a volume, no VM may be using that."""

    def step(lineage: Lineage) -> Lineage:
        if lineage.current and not replaces:
            raise Refused(
                f"there is {display_name(name)} again", hint=f"luc trash restore disk {volume_id} replaces it"
            )
        if (volume := lineage.find(volume_id)) and volume.boot and lineage.current:
            # The image of the current volume has the metadata of another system.
            lineage = lineage.retire(Why.REPLACED, held=held, boot=lineage.current.boot)
        if in_pool and (volume := lineage.find(volume_id)) and lineage.can_recover_in_place(volume):
            if volume_id in needed:  # checkpoints name it by its id
                lineage = lineage.retire(Why.REPLACED, held=held)
            return lineage.recover_in_place(volume, held)
        return lineage.recover(_stored(lineage, volume_id), Why.REPLACED, held)

    lineage = await read_lineage(ctx.calls, name)
    if (volume := lineage.find(volume_id)) and (seal := volume.snapshot):
        local = replaces and await revertible(ctx, {name: seal})
        if local and await revert_in_place(ctx.world, ctx.calls, name, seal, Why.REPLACED):
            return
    in_pool = await _is_in_pool(ctx, lineage, volume_id)
    if volume and (volume.snapshot or volume.hosts) and not in_pool:
        await fetch(ctx, {name: volume})
    if replaces:
        await rescue_seals(ctx, {name: ""})
    needed = await checkpoints.needed_volumes(ctx.calls) if in_pool else {}
    held = await held_disks(ctx.calls, (await read_named(ctx.calls, [name])).values(), ctx.gone)
    lineage = await change(ctx.calls, name, step)
    notify(ctx.world, lineage)
    await wait_reverted(ctx.calls, await finish_tasks(ctx.calls, lineage), ctx.progress)


async def delete_volumes(
    ctx: TrackerContext, to_delete: Mapping[str, Collection[str]], *, spare: bool = False
) -> None:
    """Delete volumes from the trash, given by name and ids.

    With `spare`, keep the volumes that checkpoints need or that have more data on a removed host.
    """
    needed = await checkpoints.needed_volumes(ctx.calls) if spare else {}
    lineages = await read_named(ctx.calls, to_delete)

    def goes(name: str, volume: Volume) -> bool:
        spared, ids = spare and (volume.id in needed or volume.removed), to_delete[name]
        return volume.id in ids and not (spared or _is_kept(lineages[name], volume, ids))

    going = {name: {v.id: v for v in it.trash if goes(name, v)} for name, it in lineages.items()}
    volumes = [volume for by_id in going.values() for volume in by_id.values()]
    for key in sorted({volume.undo for volume in volumes if volume.undo}):
        await drop_undo(ctx.calls, key)

    def deleted(lineage: Lineage) -> Lineage:
        for volume in lineage.trash:
            if volume.id in going[lineage.name] and volume.state is not VolumeState.DELETED:
                lineage = lineage.delete(volume)
        return lineage

    async def one(name: str) -> Lineage:
        return await finish_tasks(ctx.calls, await change(ctx.calls, name, deleted))

    left = await together(
        [partial(one, name) for name in going if going[name] or lineages[name].tasks], AT_ONCE
    )
    await check(ctx.calls, left, ctx.gone)
    if any(volume.removed for volume in volumes):
        with suppress(LucError):  # `Expiry` does it later
            await release_pins(ctx.calls)
