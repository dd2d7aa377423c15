"""Ownership records of data disks, which keep a disk from being attached to two VMs.

The record names a VM from before its host attaches the disk until after that host has detached it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.environments.context import TrackerContext
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.moves import MOVES
from lucos.environments.records.ves import VES
from lucos.model import DataDisk, VirtualEnvironment, VmSpec
from lucos.volumes.records import DISKS, DiskRecord, read_named


class DiskTaken(Refused):
    def __init__(self, disk: str, vm: str) -> None:
        super().__init__(f"{vm} has the disk {disk}", hint=f"luc disk detach {disk}")
        self.disk, self.vm = disk, vm


async def read_disks(ctx: TrackerContext, name: str = "") -> dict[str, DiskRecord]:
    """All data disks, or the one of that name."""
    found = [await DISKS.get(ctx.calls, name)] if name else await DISKS.values(ctx.calls)
    return {record.disk.name: record for record in found if record}


async def claim(ctx: TrackerContext, ve: VirtualEnvironment) -> list[DataDisk]:
    """Record each VM as the owner of its data disks. Returns the new disks, which get the VE's tags.

    Raises `Refused` when another VM owns one. `let_go` frees the disks taken before that.
    """
    new = []
    try:
        for vm in ve.vms:
            for disk in vm.disks:
                if await _create_missing(ctx, disk, ve.tags or ()):
                    new.append(disk)
                await _take(ctx, disk, vm.id)
    except LucError:
        with suppress(LucError):
            await forget_unused(ctx, ve.name, new)
        raise
    return new


async def forget_unused(ctx: TrackerContext, ve: str, new: Collection[DataDisk]) -> None:
    """Delete the records of the disks that a refused `claim` or start created, unless they have a volume."""

    def forgotten(before: DiskRecord | None) -> DiskRecord | None:
        return None if before and ve_of(before.vm) in ("", ve) and not before.done else before

    lineages = await read_named(ctx.calls, [disk.kept for disk in new]) if new else {}
    for disk in new:
        if not (disk.kept in lineages and lineages[disk.kept].current):
            await DISKS.update(ctx.calls, disk.name, forgotten)


async def claim_unowned(ctx: TrackerContext, vms: Iterable[VmSpec]) -> None:
    """As `claim`, for the disks that are not on record as these VMs' own."""
    for vm in vms:
        for disk in vm.disks:
            record = (await read_disks(ctx, disk.name)).get(disk.name)
            if record is None or record.vm != vm.id:
                await claim_one(ctx, replace(disk, size_gib=0, image="") if record else disk, vm.id)


async def create(
    ctx: TrackerContext,
    disk: DataDisk,
    doing: str = "",
    tags: tuple[str, ...] = (),
    owner: str = "",
    vm: str = "",
) -> bool:
    """Record a new disk. Returns False if the name is taken.

    The disk inherits any data that an earlier cluster left under its name: only `luc disk rm` removes data.
    """
    record = DiskRecord(replace(disk, life=""), vm, done=doing, owner=owner or ctx.owner, tags=tags)
    return await DISKS.put(ctx.calls, disk.name, record)


async def mark_busy(ctx: TrackerContext, name: str, doing: str) -> None:
    """Mark the disk busy, so that no VM can attach it. Raises `Refused` if it is attached or busy."""

    def begun(before: DiskRecord | None) -> DiskRecord:
        if before is None:
            raise UnknownObject(f"the disk {name} was removed meanwhile", hint="luc disk ls shows all")
        if before.vm:
            raise Refused(f"{before.vm} has the disk {name}", hint=f"luc disk detach {name}")
        if before.done not in ("", "create", doing) and doing != "rm":
            raise Refused(
                f"luc disk {before.done} has the disk {name}", hint="if it was interrupted, repeat it"
            )
        return replace(before, done=doing)

    await DISKS.update(ctx.calls, name, begun)


def undone(before: DiskRecord | None) -> DiskRecord | None:
    """Clear the record's busy mark."""
    return before and replace(before, done="")


async def claim_one(ctx: TrackerContext, disk: DataDisk, vm: str) -> DataDisk:
    """As `claim`, for one disk. Returns the disk as recorded."""
    await _create_missing(ctx, disk)
    return await _take(ctx, disk, vm)


async def _create_missing(ctx: TrackerContext, disk: DataDisk, tags: tuple[str, ...] = ()) -> bool:
    is_missing = bool(disk.size_gib or disk.image) and not await read_disks(ctx, disk.name)
    return is_missing and await create(ctx, disk, tags=tags)


async def _take(ctx: TrackerContext, disk: DataDisk, vm: str) -> DataDisk:
    claimed = partial(_claimed, disk, vm)
    try:
        record = await DISKS.update(ctx.calls, disk.name, claimed)
    except DiskTaken as taken:
        if await _exists(ctx, taken.vm):
            raise
        # The host that removed that VM failed before it freed the disks.
        await DISKS.update(ctx.calls, disk.name, partial(_freed, taken.vm))
        record = await DISKS.update(ctx.calls, disk.name, claimed)
    assert record is not None
    return record.disk


async def let_go(ctx: TrackerContext, ve: str, kept: Iterable[VmSpec] = ()) -> None:
    """Free the data disks of a VE, except those that the `kept` VMs have."""
    has = {(disk.name, vm.id) for vm in kept for disk in vm.disks}
    for name, record in (await read_disks(ctx)).items():
        if ve_of(record.vm) == ve and (name, record.vm) not in has:
            await DISKS.update(ctx.calls, name, partial(_freed, record.vm))


def has_disks(ve: VirtualEnvironment | None) -> bool:
    return ve is not None and any(vm.disks for vm in ve.vms)


def _claimed(disk: DataDisk, vm: str, before: DiskRecord | None) -> DiskRecord:
    if before is None:
        hint = f"luc disk create {disk.name} --size GIB makes it; luc disk ls lists all disks"
        raise UnknownObject(f"there is no disk {disk.name}", hint=hint)
    if before.vm not in ("", vm):
        raise DiskTaken(disk.name, before.vm)
    if before.done:
        again = "rm" if before.done == "create" else before.done
        hint = f"if that failed: luc disk {again} {disk.name}"
        raise Refused(f"the disk {disk.name} is busy with luc disk {before.done}", hint=hint)
    check_usable(before.disk, disk)
    size_gib = max(before.disk.size_gib, disk.size_gib)
    return replace(before, disk=replace(before.disk, size_gib=size_gib, pool=disk.pool), vm=vm)


def check_usable(known: DataDisk, wanted: DataDisk) -> None:
    """Raise `Refused` if an existing disk cannot be the disk that a VE file describes."""
    if wanted.image not in ("", known.image):
        began = f"with {known.image}" if known.image else "empty"
        raise Refused(
            f"there is a disk {wanted.name} already, which began {began}; the file says {wanted.image}",
            hint="give the [[disk]] another name for a new disk, or leave out its image to use this one",
        )
    check_growth(known, wanted.size_gib)


def check_growth(disk: DataDisk, size_gib: int) -> None:
    """Raise `Refused` if `size_gib` would shrink the disk."""
    if 0 < size_gib < disk.size_gib:
        raise Refused(f"the disk {disk.name} has {disk.size_gib} GiB, not {size_gib}: disks only grow")


def _freed(vm: str, before: DiskRecord | None) -> DiskRecord | None:
    return replace(before, vm="") if before and before.vm == vm else before


async def _exists(ctx: TrackerContext, vm: str) -> bool:
    """Whether the VM is on record or arrives from another site, or its VE is locked."""
    record = await VES.record(ctx.calls, ve_of(vm))
    if record is None:
        return False
    ve = VES.value(record)
    if record.holder or ve.renaming or any(each.id == vm for each in ve.vms):
        return True
    return ve.is_part and await MOVES.record(ctx.calls, vm) is not None
