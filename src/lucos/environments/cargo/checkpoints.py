"""Records the checkpoints that another site has sent, and deletes those that another site has recorded."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import count
from math import inf

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Calls
from lucos.common.errors import Refused, Stale
from lucos.common.plain import one_line
from lucos.environments.addresses.ve_networks import with_vms_back
from lucos.environments.backups.inheritance import drop_schedules
from lucos.environments.cargo.messages import CHECKPOINTS_MAX, NUMBER_MAX, DiscardCargo, ReleaseCheckpoints
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of
from lucos.environments.records import checkpoints
from lucos.environments.records.checkpoints import seals_of
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.ves import VES
from lucos.environments.workflows.disks.drain import add_twin
from lucos.environments.workflows.disks.sealing import keeps_seals
from lucos.model import Outcome, VeCheckpoint, VeState, VirtualEnvironment, VmSpec
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.layout import with_slots_of
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, seal_image, sealed
from lucos.registry.client import update
from lucos.volumes.cargo import abandoned, copies_of, secured
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.moves import copy_seal
from lucos.volumes.records import change, finish_tasks, look_up, read_lineage, read_lineages, read_named
from lucos.volumes.seals import change_seals, local_seals, nudge, number_seal, store_seals
from lucos.volumes.transfers import check

FOREIGN_LIFE = -1
"""The `life` of an arrived checkpoint, so that no failover uses it."""
NOTE_CHARS_MAX = 1000
_RESTORED_FIELDS = ("cpu", "cpu_max", "memory_mib", "memory_max_mib", "hardware")
"""A checkpoint has no signature. So it brings no setting that gives access to a LAN, a device or an image."""


def travels(checkpoint: VeCheckpoint) -> bool:
    """A standby copy starts anew, and needs no earlier checkpoint."""
    return not (checkpoint.void or checkpoint.note.startswith(f"{checkpoints.FOR_BACKUP}the site"))


async def lineages_of(calls: Calls, ve: VirtualEnvironment) -> dict[str, Lineage]:
    """Includes the VMs that were removed."""
    data_disks = [disk.kept for vm in ve.vms for disk in vm.disks]
    return await read_lineages(calls, f"{ve.name}.") | await read_named(calls, data_disks)


async def reserve_numbers(ctx: TrackerContext, span: Span, last: int) -> None:
    """A checkpoint that this site makes before the others arrive must be the newest."""
    if last and checkpoints.next_number(await checkpoints.read(ctx.calls, span.ve.name)) <= last:
        ve = replace(span.ve, life=FOREIGN_LIFE)
        await checkpoints.write(ctx.calls, VeCheckpoint(last + CHECKPOINTS_MAX, ve, void=True))


async def arrived_seals(ctx: TrackerContext, name: str) -> dict[str, tuple[str, str]]:
    """By `Seal.copy_of`, the volume and seal that a host or the store confirms now."""
    lineage = await read_lineage(ctx.calls, name)
    answers = (await check(ctx.calls, [lineage], ctx.gone)).values()
    held = {seal for answer in answers if answer for disk in answer.disks for seal in disk.seals}
    images = (await look_up(ctx.calls, [seal_image(it) for it in lineage.seals if it not in held])).images
    return {
        seal.copy_of: (volume.id, seal.id)
        for volume in reversed(lineage.volumes)
        for seal in volume.seals
        if seal.id in held or images[seal_image(seal.id)].version > EMPTY_SEAL_VERSION
    }


async def secure_seals(ctx: TrackerContext, span: Span, peer: str, vm: VmSpec, name: str) -> None:
    calls, arrived = ctx.calls, await arrived_seals(ctx, name)
    ids = [seal for state, (_, seal) in arrived.items() if state.startswith(f"{peer}/")]
    lineage = await change(calls, name, partial(secured, ids))
    current = [it for it in lineage.current.seals if it.id in ids] if lineage.current else []
    for seal in (it for it in current if not it.number):
        await number_seal(calls, name, seal.id, f"from the site {peer}")
    if ids and not keeps_seals(span.ve, vm, upgraded=True):
        await store_seals(calls, [name], ctx.progress, ctx.gone, ids)
        return
    if len((survey := await ctx.survey()).hosts) == 1:
        return
    local = await local_seals(calls, [lineage])
    for seal in (it for it in current if it.id in local):
        if not await copy_seal(ctx.world, calls, name, seal.id, ctx.progress, lambda: ctx.gone):
            await change(calls, name, partial(Lineage.with_uncopied, seal=current[-1].id))
            break
    for volume in copies_of(lineage, span.ve.name, peer):
        await add_twin(ctx, survey, lineage, volume, or_drained=True)  # the source deletes its copies next


async def record(ctx: TrackerContext, span: Span, peer: str, sent: VeCheckpoint) -> None:
    disks, volumes = {}, {}
    for name, state in sent.disks.items():
        if not (arrived := (await arrived_seals(ctx, name)).get(f"{peer}/{state}")):
            raise Stale(f"a checkpoint of {display_name(name)} has not arrived", hint="try again")
        volumes[name], disks[name] = arrived[0], sealed(name, arrived[1])
    ve, note = _as_signed(span.ve, sent), one_line(sent.note)[:NOTE_CHARS_MAX]
    checkpoint = VeCheckpoint(
        sent.number,
        ve,
        sent.time_s,
        note,
        disks,
        volumes=volumes,
        superseded=sent.superseded,
        group=sent.group,
    )
    async with ctx.lock(ve.name, patience_s=inf):
        found = await checkpoints.read(ctx.calls, ve.name)
        valid = [it for it in found if not it.void]
        for part in (it for it in valid if sent.group and it.group == sent.group and not it.memory):
            await update(
                ctx.calls,
                checkpoints.key_of(ve.name, part.number),
                VeCheckpoint,
                partial(_joined, checkpoint),
            )
            return
        if any((it.time_s, it.disks) == (sent.time_s, disks) for it in valid):
            return
        if len(found) >= CHECKPOINTS_MAX or not 0 < sent.number < NUMBER_MAX:
            raise Refused(f"{ve.name} has too many checkpoints", hint="luc checkpoint rm deletes one")
        if not await checkpoints.write(ctx.calls, _among(found, checkpoint, peer)):
            raise Stale(f"another checkpoint of {ve.name} came first", hint="try again")


def _joined(arrived: VeCheckpoint, own: VeCheckpoint | None) -> VeCheckpoint | None:
    """Two parts of one checkpoint of the whole VE. The other site can replace nothing in this site's part."""
    if own is None:
        return None
    vms = [vm for vm in arrived.ve.vms if {*volumes_of([vm])}.isdisjoint(volumes_of(own.ve.vms))]
    off = (*own.ve.off, *(vm.id for vm in vms if vm.id in arrived.ve.off))
    ve = replace(arrived.ve, vms=(*own.ve.vms, *vms), off=off, span=own.ve.span)
    return replace(own, ve=ve, disks=arrived.disks | own.disks, volumes=arrived.volumes | own.volumes)


def _among(found: Sequence[VeCheckpoint], checkpoint: VeCheckpoint, peer: str) -> VeCheckpoint:
    """It keeps its number if that is free. A note keeps it from displacing this site's own checkpoints."""
    taken = {it.number for it in found}
    number = next(it for it in count(checkpoint.number) if it not in taken)
    displaces = any(it.number < number and not it.void and it.ve.life != FOREIGN_LIFE for it in found)
    note = f"checkpoint {checkpoint.number} of the site {peer}" if displaces else ""
    return replace(checkpoint, number=number, note=checkpoint.note or note)


def _as_signed(signed: VirtualEnvironment, sent: VeCheckpoint) -> VirtualEnvironment:
    """This site's record of the VE, with the VMs, sizes and data disks of the checkpoint."""
    specs, disks = {vm.id: vm for vm in signed.vms}, {it.name: it for vm in signed.vms for it in vm.disks}
    then = {vm.id: vm for vm in sent.ve.vms if vm.id in sent.disks or vm.id in specs.keys() & sent.ve.off}
    removed = [VmSpec(vm, signed.name, "", pool=signed.vms[0].pool) for vm in then if vm not in specs]
    ve = with_vms_back(signed, signed, removed) if removed else signed

    def as_then(vm: VmSpec) -> VmSpec:
        own = tuple(disks.pop(it.name) for it in then[vm.id].disks if it.name in disks)
        vm = replace(vm, disks=own, **{field: getattr(then[vm.id], field) for field in _RESTORED_FIELDS})
        return with_slots_of(then[vm.id], vm)

    is_partial = sent.ve.is_part or len(then) < len(sent.ve.vms)
    off = tuple(vm for vm in then if vm in sent.ve.off)
    return replace(
        ve,
        vms=tuple(as_then(vm) for vm in ve.vms if vm.id in then),
        off=off,
        state=VeState.RUNNING if len(off) < len(then) else VeState.STOPPED,
        life=FOREIGN_LIFE,
        span=signed.span if is_partial else UNSET,
    )


async def discard_cargo(ctx: TrackerContext, request: DiscardCargo) -> tuple[Outcome, ...]:
    calls, name = ctx.calls, request.ve
    async with ctx.lock(name):
        span, part = await SPANS.get(calls, name), await VES.get(calls, name)
        if not (span and part):
            return ()
        found = await checkpoints.read(calls, name)
        needed = {seal for it in found for seal in seals_of(it.disks).values()}
        for volume in await lineages_of(calls, span.ve):
            step = partial(abandoned, name, needed, is_own=volume in volumes_of(part.vms))
            nudge(calls, await finish_tasks(calls, await change(calls, volume, step)))
        await checkpoints.forget(calls, [it for it in found if it.void and it.ve.life == FOREIGN_LIFE])
        if not part.vms:
            await drop_schedules(calls, span.ve)
    return ()


async def release_checkpoints(ctx: TrackerContext, request: ReleaseCheckpoints) -> tuple[Outcome, ...]:
    async with ctx.lock(request.ve):
        for checkpoint in await checkpoints.read(ctx.calls, request.ve):
            if checkpoint.number in request.numbers:
                await _keep_detached(ctx.calls, checkpoint)
            if checkpoint.number in request.numbers or not travels(checkpoint):
                await checkpoints.forget(ctx.calls, [checkpoint])
    return ()


async def _keep_detached(calls: Calls, checkpoint: VeCheckpoint) -> None:
    """A data disk that was detached stays in this site, and keeps its state as a snapshot."""
    located = await checkpoints.located(calls, checkpoint)
    staying = {
        name: it
        for name, it in checkpoint.disks.items()
        if located.get(name) == it and name.endswith(OF_DISK)
    }
    seals = seals_of(staying)
    await change_seals(
        calls, seals, lambda it: replace(it, standalone=True) if it.id in seals.values() else it
    )
    rest = {name: it for name, it in checkpoint.disks.items() if name not in staying}
    key = checkpoints.key_of(checkpoint.ve.name, checkpoint.number)
    await update(calls, key, VeCheckpoint, lambda now: now and replace(now, disks=rest))
