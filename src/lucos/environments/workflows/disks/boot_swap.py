"""Replaces the boot disks of VMs: with new ones from their images, or with former ones from the trash.

1. The VMs are recorded as rebooting or stopping, and shut down. After a crash they keep their disks.
2. One write of the VE's record commits: it has the new file, and `boot_swaps`, for which other commands wait.
3. One write of each volume's record puts the old disk in the trash, and gives its name to the other disk.
4. The VE's record drops `boot_swaps`. After a crash, the reconciler repeats 3 and 4.

No step copies data, or touches a data disk. The caller has the VE's lock, and starts the VMs afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.compat.checkpoint_volumes import record_volume_ids
from lucos.environments.context import TrackerContext
from lucos.environments.messages import FinishBootSwaps, Surveyed
from lucos.environments.name_lookup import resolve_ve, ve_of
from lucos.environments.records.spans import SPANS, check_not_moving
from lucos.environments.records.ves import VES, amend
from lucos.environments.vefile.new_image import boot_settings, with_boot_settings
from lucos.environments.waiting.obstacles import check_no_checkpoint, check_still
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.disks.sealing import rescue_seals
from lucos.environments.workflows.terminate import check_ended, end_vms, has_ended, stop_vms
from lucos.model import Kill, Outcome, Shutdown, VeCheckpoint, VeState, VirtualEnvironment, VmSpec
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.boot_disk import BootSettings, BootSwap
from lucos.volumes.lineage import Lineage, Why
from lucos.volumes.records import AT_ONCE, change, finish_tasks, look_up, read_lineage, read_named
from lucos.volumes.reverts import wait_reverted
from lucos.volumes.seals import promote_replica
from lucos.volumes.transfers import held_disks, notify

_CAUSE = "its boot disk is replaced"


async def shut_down(
    ctx: TrackerContext, ve: VirtualEnvironment, vms: Collection[str], *, start_again: bool
) -> None:
    """Step 1."""
    survey = await ctx.survey(ve.name)
    await _check(ctx, survey, ve, vms)
    if not (on := tuple(vm for vm in vms if vm not in ve.off)):
        return
    make = Kill if ve.state is VeState.SLEEPING else Shutdown
    if start_again:
        rebooting = tuple(sorted({*(ve.rebooting or ()), *on}))
        await amend(ctx.calls, ve.name, partial(replace, settled=False, rebooting=rebooting))
        outcomes = await end_vms(ctx, survey, ve.name, on, make, _CAUSE)
    else:
        await amend(ctx.calls, ve.name, partial(replace, stopping=tuple(sorted({*ve.stopping, *on}))))
        outcomes = await stop_vms(ctx, survey, ve, on, make, _CAUSE)
    for failed in (it for it in outcomes if not has_ended(it)):
        why = f"{failed.vm} keeps its boot disk, as it did not stop: {failed.error}"
        raise OperationFailed(why, hint=f"luc kill {failed.vm}, then repeat the command")


async def _check(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, vms: Collection[str]) -> None:
    if ve.state is VeState.RESTORING:
        raise Occupied(ve.name, f"{ve.name} is being restored")
    check_still(survey, ve.name, vms)
    check_no_checkpoint(survey, ve.name)
    if ve.is_part and (span := await SPANS.get(ctx.calls, ve.name)):
        check_not_moving(span.moving)
    await check_ended(ctx, survey, ve, vms, "repeat this")
    await look_up(ctx.calls, vms)  # without the store, they could not start again


async def prepare_swaps(
    ctx: TrackerContext, ve: VirtualEnvironment, returning: Mapping[str, str]
) -> dict[str, BootSwap]:
    """The `boot_swaps` for step 2. `returning` has a volume id for each VM, or "" for a new disk."""

    async def prepare(vm: VmSpec) -> tuple[str, BootSwap]:
        lineage = await finish_tasks(ctx.calls, await change(ctx.calls, vm.id, _tracked))
        await promote_replica(ctx.calls, lineage, ctx.gone)
        assert lineage.current
        return vm.id, BootSwap(lineage.current.id, boot_settings(vm), returning[vm.id])

    await rescue_seals(ctx, dict.fromkeys(returning, ""))
    swaps = dict(await together([partial(prepare, vm) for vm in ve.vms if vm.id in returning], AT_ONCE))
    await record_volume_ids(ctx.calls, ve.name, {vm: swap.old for vm, swap in swaps.items()})
    return swaps


def _tracked(lineage: Lineage) -> Lineage:
    return lineage.claimed() if lineage.current else lineage.claimed().add(VolumeState.UNTRACKED)


async def swap_disks(ctx: TrackerContext, ve: VirtualEnvironment) -> dict[str, str]:
    """Steps 3 and 4. Returns a note for each VM whose disk was replaced."""
    if not (swaps := ve.boot_swaps):
        return {}
    held = await held_disks(ctx.calls, (await read_named(ctx.calls, swaps)).values(), ctx.gone)
    steps = {vm.id: partial(_swapped, swaps[vm.id], vm.image, held) for vm in ve.vms if vm.id in swaps}
    lineages = await together([partial(change, ctx.calls, *each) for each in steps.items()], AT_ONCE)
    new = {it.name: it.current for it in lineages if it.current and it.current.id != swaps[it.name].old}
    settings = {vm: volume.boot for vm, volume in new.items() if volume.boot}

    def done(record: VirtualEnvironment) -> VirtualEnvironment:
        vms = (with_boot_settings(vm, settings[vm.id]) if vm.id in settings else vm for vm in record.vms)
        return replace(record, vms=tuple(vms), boot_swaps=UNSET) if record.boot_swaps == swaps else record

    await amend(ctx.calls, ve.name, done)
    notes = {vm: f"luc trash restore disk {swaps[vm].old} brings its former boot disk back" for vm in new}
    for vm, note in notes.items():
        ctx.world.emit(EventKind.VOLUME_REPLACED, vm, note, id=swaps[vm].old)
    await together([partial(_update_store, ctx, it, notes.get(it.name, "")) for it in lineages], AT_ONCE)
    return notes


async def _update_store(ctx: TrackerContext, lineage: Lineage, way_back: str) -> None:
    try:
        lineage = await finish_tasks(ctx.calls, lineage)
    except UnknownObject as error:  # the image was removed during the shutdown
        raise OperationFailed(f"{lineage.name} has no boot disk: {error.message}", hint=way_back) from None
    except LucError:
        pass  # the next start runs the tasks
    notify(ctx.world, lineage)


def _swapped(swap: BootSwap, image: str, held: Container[str], lineage: Lineage) -> Lineage:
    if not (lineage.current and lineage.current.id == swap.old):
        return lineage
    vacant = lineage.retire(Why.REPLACED, held=held, boot=swap.settings)
    if not swap.returning:
        return vacant.revert(image, Why.REPLACED)
    volume = lineage.find(swap.returning)
    if volume and volume.is_trashed_whole:
        return vacant.recover_in_place(volume, held)
    if volume and volume.stored and not volume.hosts:
        return vacant.recover(volume, Why.REPLACED).with_current(boot=volume.boot)
    return lineage  # it was deleted meanwhile


async def return_boot_disk(ctx: TrackerContext, vm: str, volume_id: str) -> None:
    """All steps, for a former boot disk."""
    ve = resolve_ve(await ctx.survey(ve_of(vm)), ve_of(vm))
    gone = Refused(f"{volume_id} has left the trash meanwhile", hint="luc trash ls")
    if all(each.id != volume_id for each in (await read_lineage(ctx.calls, vm)).trash):
        raise gone
    await shut_down(ctx, ve, [vm], start_again=True)
    swaps = await prepare_swaps(ctx, ve, {vm: volume_id})
    await amend(ctx.calls, ve.name, partial(replace, boot_swaps=swaps))
    if not await swap_disks(ctx, replace(ve, boot_swaps=swaps)):
        raise gone
    lineage = await finish_tasks(ctx.calls, await read_lineage(ctx.calls, vm))
    await wait_reverted(ctx.calls, lineage, ctx.progress)


async def swapped_since(
    ctx: TrackerContext, checkpoint: VeCheckpoint, ve: VirtualEnvironment | None
) -> dict[str, BootSettings]:
    """The present settings of the VMs that had another boot disk at the checkpoint."""
    vms = {vm.id: vm for vm in (ve.vms if ve else ()) if vm.id in checkpoint.volumes}
    had = {vm: it.find(checkpoint.volumes[vm]) for vm, it in (await read_named(ctx.calls, vms)).items()}
    return {vm: boot_settings(vms[vm]) for vm, volume in had.items() if volume and volume.why and volume.boot}


async def retire_for_restore(
    ctx: TrackerContext, swapped: Mapping[str, BootSettings], versions: Mapping[str, str], undo: str
) -> None:
    """A revert would keep the metadata of the present image, such as its firmware."""
    lineages = await read_named(ctx.calls, swapped.keys() & versions.keys())
    held = await held_disks(ctx.calls, lineages.values(), ctx.gone)
    for vm, lineage in lineages.items():
        if lineage.current and lineage.current.origin != versions[vm]:
            step = partial(Lineage.retire, why=Why.RESTORE, undo=undo, held=held, boot=swapped[vm])
            notify(ctx.world, await finish_tasks(ctx.calls, await change(ctx.calls, vm, step)))


async def finish_boot_swaps(ctx: TrackerContext, request: FinishBootSwaps) -> tuple[Outcome, ...]:
    async with ctx.lock(request.ve, finishing=True):
        if ve := await VES.get(ctx.calls, request.ve):
            await swap_disks(ctx, ve)
    return ()
