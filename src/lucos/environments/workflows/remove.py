"""Removes VMs from their VE. Their volumes move to the trash."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import Refused
from lucos.compat.checkpoint_volumes import record_volume_ids
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, ve_of
from lucos.environments.publishing.ports import unpublish
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.disk_claims import has_disks, let_go
from lucos.environments.records.locks import COPY_S
from lucos.environments.records.spans import SPANS
from lucos.environments.records.undo_log import park_checkpoints, undo_key_of
from lucos.environments.records.ves import Gone, amend
from lucos.environments.workflows.disks.sealing import rescue_seals
from lucos.environments.workflows.restart import WAITING
from lucos.environments.workflows.terminate import AGAIN, end_vms, has_ended, stop_vms
from lucos.model import Kill, Outcome, VeState, VirtualEnvironment
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.volumes.lineage import Lineage, Why, display_name
from lucos.volumes.records import AT_ONCE, DISKS, change, change_image, finish_tasks, look_up, read_named
from lucos.volumes.seals import park_seals, promote_replica
from lucos.volumes.transfers import StillCopying, held_disks, notify, wait_stored


async def retire(ctx: TrackerContext, names: Collection[str], why: Why, undo: str = "") -> None:
    """Move volumes to the trash, which frees their names. No VM may be using them."""
    calls = ctx.calls
    lineages = await read_named(calls, names)
    await together([partial(finish_tasks, calls, each) for each in lineages.values() if each.busy], AT_ONCE)
    current = {name: each.current for name, each in lineages.items() if each.current}
    unsure = [name for name in names if name not in current or current[name].fresh]
    images = (await look_up(calls, unsure)).images if unsure else {}
    empty = {
        name for name, image in images.items() if not image.version and (name in current or not image.open)
    }

    if any([await promote_replica(calls, each, ctx.gone) for each in lineages.values()]):
        lineages = await read_named(calls, names)
    held = await held_disks(calls, lineages.values(), ctx.gone)

    async def identify(name: str) -> tuple[str, str]:
        """Create the record of a volume that an earlier release left untracked. Returns name and id."""
        lineage = await change(calls, name, lambda it: it if it.current else it.add(VolumeState.UNTRACKED))
        return name, lineage.current.id if lineage.current else ""

    async def one(name: str) -> None:
        step = partial(Lineage.retire, why=why, undo=undo, held=held)
        if name in empty:
            step = partial(_without_current, written=bool(images[name].writer))
        lineage = await change(calls, name, step)
        notify(ctx.world, lineage)
        await finish_tasks(calls, lineage)

    ids = {name: volume.id for name, volume in current.items()}
    ids |= await together([partial(identify, name) for name in images if name not in {*empty, *ids}], AT_ONCE)
    for ve in sorted({ve_of(name) for name in ids if not name.endswith(OF_DISK)}):
        await record_volume_ids(calls, ve, {name: ids[name] for name in ids.keys() - empty})
    await together([partial(one, name) for name in ids], AT_ONCE)


def _without_current(lineage: Lineage, *, written: bool) -> Lineage:
    """Drop an empty volume. With `written`, also clear the stale writer that a store outage left behind."""
    lineage = replace(lineage, current=None)
    return lineage.queue(Verb.FORGET, lineage.name) if written else lineage


async def gather_disks(
    ctx: TrackerContext, vms: Collection[str], patience_s: float = COPY_S
) -> dict[str, str]:
    """Wait until the store has the disks of ended VMs. Returns why some are out of reach.

    Raises `StillCopying` after `patience_s`. The default suits a caller that has the VE's lock.
    """

    obstacles = await wait_stored(ctx.calls, vms, ctx.progress, ctx.gone, patience_s=patience_s)
    for obstacle in obstacles.values():
        if not obstacle.silent:
            raise Refused(obstacle.text, hint="luc doctor says what is wrong")
    missing = {vm: obstacle.text for vm, obstacle in obstacles.items()}
    for vm, lineage in (await read_named(ctx.calls, vms)).items():
        if lineage.busy:
            await finish_tasks(ctx.calls, lineage)
        if lineage.current and lineage.current.state is VolumeState.LOST:
            missing[vm] = f"the newest data of {display_name(vm)} was on a host that is gone"
    return missing


async def make_images(
    ctx: TrackerContext, ve: VirtualEnvironment | None, vms: Collection[str]
) -> dict[str, str]:
    """Publish uploaded disks as images that belong to the VE's owner. Returns the image names by VM."""
    owner = ve.owner if ve else ""
    account = await ACCOUNTS.record(ctx.calls, owner) if owner else None
    if ve and account and ve.name not in ACCOUNTS.value(account).names:
        owner = ""  # an unrelated account has this name, and would get the images
    made = [await change_image(ctx.calls, ImageTask(Verb.PUBLISH, source=vm, owner=owner)) for vm in vms]
    return {vm: "".join(answer.images) for vm, answer in zip(vms, made, strict=True)}


async def remove_vms(
    ctx: TrackerContext, survey: Surveyed, name: str, vms: Collection[str], cause: str, *, keep: bool = False
) -> tuple[Outcome, ...]:
    """Kill VMs and remove them from the record. The caller has the VE's lock, and has recorded the goal.

    With `keep`, their disks become images. An unreachable disk stays in the trash until a user deletes it.
    """
    ve = find_ve(survey, name)
    outcomes = await end_vms(ctx, survey, name, vms, Kill, cause)
    ended = [outcome.vm for outcome in outcomes if has_ended(outcome)]
    images: dict[str, str] = {}
    orphans: Collection[str] = ()
    if keep and ve:
        kept = [vm.id for vm in ve.vms if vm.id in ended and not vm.fresh]
        try:
            orphans = await gather_disks(ctx, kept)
        except StillCopying as wait:
            return tuple(
                Outcome(o.vm, False, WAITING, error=wait.message) if o.vm in kept else o for o in outcomes
            )
        images = await make_images(ctx, ve, [vm for vm in kept if vm not in orphans])
    keys = await undo_key_of(ctx.calls, name, ended) if ended else {}
    ends_history = ve and len(ended) == len(ve.vms) and not await _has_checkpoints_of_departed(ctx, ve)
    if ends_history:
        await park_seals(ctx.calls, ended)
    else:
        await rescue_seals(ctx, {vm: keys.get(vm, "") for vm in ended if vm not in orphans})
    for key in sorted({keys.get(vm, "") for vm in ended}):
        await retire(ctx, [vm for vm in ended if keys.get(vm, "") == key and vm not in orphans], Why.RM, key)
    await retire(ctx, orphans, Why.ORPHAN)
    if ve and ended:
        if ve.state is VeState.TERMINATED:
            await _remove_unfinished_disks(ctx, ve)
        if ends_history:
            await park_checkpoints(ctx.calls, name, max(keys.values(), default=""))
        await remove_from_record(ctx, ve, ended)
    return tuple(_with_disks(ve, images, o) if o.ok and ve else o for o in outcomes)


async def _has_checkpoints_of_departed(ctx: TrackerContext, part: VirtualEnvironment) -> bool:
    """A VM that has migrated alone still has its checkpoints in this site."""
    if not (part.is_part and (span := await SPANS.get(ctx.calls, part.name))):
        return False
    elsewhere = {vm.id for vm in span.ve.vms} - {*span.deleted, *(vm.id for vm in part.vms)}
    found = await CHECKPOINTS.values(ctx.calls, f"{part.name}/")
    return any(vm.id in elsewhere for each in found if not each.void for vm in each.ve.vms)


async def _remove_unfinished_disks(ctx: TrackerContext, ve: VirtualEnvironment) -> None:
    """Move the data disks of an interrupted clone or restore to the trash. No VM has used them."""
    for vm, disk in ((spec.id, disk) for spec in ve.vms for disk in spec.disks if disk.serial):
        record = await DISKS.get(ctx.calls, disk.name)
        if record and (record.vm, record.done) == (vm, "create"):
            await retire(ctx, [disk.kept], Why.RM)
            await DISKS.update(ctx.calls, disk.name, lambda _: None)


async def remove_from_record(ctx: TrackerContext, ve: VirtualEnvironment, vms: Collection[str]) -> None:
    """Remove ended VMs from the record. Removing the last one ends the VE."""

    def without(record: VirtualEnvironment) -> VirtualEnvironment | None:
        left = only(record, {vm.id for vm in record.vms} - {*vms})
        if left is None:
            whole = record.state is VeState.TERMINATED
            ctx.world.emit(EventKind.VE_TERMINATED, ve.name, "after remove" if whole else "its last VM ended")
        return left

    with suppress(Gone):
        await amend(ctx.calls, ve.name, without, f"{ve.name}: done on its hosts, but ", AGAIN)
    left = [vm for vm in ve.vms if vm.id not in vms]
    if ve.published and not (left or ve.is_part):
        await unpublish(ctx, ve.name)
    if has_disks(ve):
        await let_go(ctx, ve.name, left)


def only(ve: VirtualEnvironment, kept: Collection[str]) -> VirtualEnvironment | None:
    """The VE with only these VMs; None when none is left, unless the VE is a part."""
    lists = {field: tuple(vm for vm in getattr(ve, field) if vm in kept) for field in _LISTS}
    left = tuple(vm for vm in ve.vms if vm.id in kept)
    return replace(ve, vms=left, **lists) if left or ve.is_part else None


_LISTS = ("off", "stopping", "deleting", "leaving")


def _with_disks(ve: VirtualEnvironment, images: Mapping[str, str], outcome: Outcome) -> Outcome:
    """Add a removed VM's image and remaining data disks to its outcome."""
    names = [disk.name for vm in ve.vms if vm.id == outcome.vm for disk in vm.disks]
    note = f"data disks stay: {', '.join(names)}" if names else outcome.note
    return replace(outcome, note=note, image=images.get(outcome.vm, ""))


async def finish_endings(ctx: TrackerContext, name: str) -> tuple[Outcome, ...]:
    """Finish the pending stops and removals in the VE's record. The caller holds the VE's lock."""
    outcomes: tuple[Outcome, ...] = ()
    for field in ("deleting", "leaving", "stopping"):
        survey = await ctx.survey(name)
        ve = find_ve(survey, name)
        if ve is None or not ve.ending:
            break
        if field == "stopping" and ve.stopping:
            outcomes += await stop_vms(ctx, survey, ve, ve.stopping, None, "asked to shutdown")
        elif vms := getattr(ve, field):
            outcomes += await remove_vms(
                ctx, survey, name, vms, f"{name} no longer includes it", keep=field == "leaving"
            )
    return tuple(replace(o, ok=True, error="") if has_ended(o) else o for o in outcomes)
