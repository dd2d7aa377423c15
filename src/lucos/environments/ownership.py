"""The owners and tags of VEs and data disks, and the selection of VEs by their tags."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from lucos.common.errors import UnknownObject
from lucos.common.plain import listed
from lucos.environments.backups.schedules import with_schedule_of
from lucos.environments.context import TrackerContext
from lucos.environments.messages import ChangeOwner, TagDisk, TagVe
from lucos.environments.name_lookup import resolve_ve, unknown
from lucos.environments.records.disk_claims import read_disks
from lucos.environments.records.ves import amend
from lucos.model import Outcome, VirtualEnvironment
from lucos.model.events import EventKind
from lucos.model.tags import changed_tags, checked_tags, has_tags
from lucos.volumes.records import DISKS, DiskRecord


def check_own(ctx: TrackerContext, ve: VirtualEnvironment | None, name: str) -> None:
    """Check a confined user's ownership again: the name may have been reused since the API's check."""
    if ctx.confined and (ve is None or ve.owner != ctx.owner):
        raise UnknownObject(f"{name} is not of a VE of {ctx.owner}", hint="luc ve ls lists your VEs")


async def change_owner(ctx: TrackerContext, request: ChangeOwner) -> tuple[Outcome, ...]:
    if request.ve:
        async with ctx.lock(request.ve):
            await amend(ctx.calls, request.ve, lambda ve: replace(ve, owner=request.owner), f"{request.ve}: ")
    for name in request.disks:
        await DISKS.update(ctx.calls, name, lambda it: it and replace(it, owner=request.owner))
    return ()


def with_owner(
    ctx: TrackerContext, ve: VirtualEnvironment, known: VirtualEnvironment | None
) -> VirtualEnvironment:
    """Set the owner of a parsed VE. An existing VE keeps its owner, and its tags unless the file sets any."""
    if known:
        check_own(ctx, known, ve.name)
    tags = known.tags if known and ve.tags is None else ve.tags
    return replace(ve, owner=(known and known.owner) or ctx.owner, tags=tags)


def owned_as(now: VirtualEnvironment | None, earlier: VirtualEnvironment) -> VirtualEnvironment:
    """A restore keeps the owner, tags, notes, protection, pools, `after`, [backup] and standby site."""
    if now is None:
        return earlier
    tags = earlier.tags if now.tags is None else now.tags
    labels = {vm.id: {"notes": vm.notes, "protected": vm.protected, "pool": vm.pool} for vm in now.vms}
    earlier = replace(earlier, vms=tuple(replace(vm, **labels.get(vm.id, {})) for vm in earlier.vms))
    source = with_schedule_of(now.source, earlier.source)
    earlier = replace(earlier, reliability=replace(earlier.reliability, standby=now.reliability.standby))
    earlier = replace(earlier, span=now.span, network=now.network if now.span else earlier.network)
    return replace(earlier, owner=now.owner or earlier.owner, tags=tags, after=now.after, source=source)


def select(ves: Sequence[VirtualEnvironment], tags: Iterable[str]) -> list[VirtualEnvironment]:
    """The VEs that have all the tags. Raises `UnknownObject` if there is none."""
    wanted = checked_tags(tags)
    if found := [ve for ve in ves if has_tags(ve.tags or (), wanted)]:
        return found
    raise none_tagged("VE", wanted, (tag for ve in ves for tag in ve.tags or ()))


def none_tagged(what: str, wanted: Sequence[str], used: Iterable[str]) -> UnknownObject:
    tags = f"the tag {wanted[0]}" if len(wanted) == 1 else f"all of the tags {', '.join(wanted)}"
    known = sorted({*used})
    hint = f"{what}s have the tags {listed(known, 8)}" if known else f"luc {what.lower()} tag adds tags"
    return UnknownObject(f"no {what} has {tags}", hint=hint)


async def tag_ve(ctx: TrackerContext, request: TagVe) -> tuple[Outcome, ...]:
    name, tags = request.ve, tuple[str, ...]()
    resolve_ve(await ctx.survey(name), name)

    def tagged(ve: VirtualEnvironment) -> VirtualEnvironment:
        nonlocal tags
        tags = changed_tags(ve.tags or (), request.add, request.remove)
        return replace(ve, tags=tags)

    # Lock, because another lock holder could overwrite the whole record with its older copy.
    async with ctx.lock(name):
        await amend(ctx.calls, name, tagged, f"{name}: ")
    ctx.world.emit(EventKind.VE_TAGGED, name, _format(tags))
    return (Outcome(name, True, note=_format(tags)),)


async def tag_disk(ctx: TrackerContext, request: TagDisk) -> tuple[Outcome, ...]:
    name = request.disk

    def tagged(disk: DiskRecord | None) -> DiskRecord | None:
        return disk and replace(disk, tags=changed_tags(disk.tags, request.add, request.remove))

    record = await DISKS.update(ctx.calls, name, tagged)
    if record is None:
        raise unknown("disk", name, await read_disks(ctx))
    ctx.world.emit(EventKind.VOLUME_TAGGED, name, _format(record.tags))
    return (Outcome(name, True, note=_format(record.tags)),)


def _format(tags: Sequence[str]) -> str:
    return f"has the tag{'s' if len(tags) > 1 else ''} {', '.join(tags)}" if tags else "has no tags"
