"""The registry's records of checkpoints. A checkpoint exists only if it has a record."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from lucos.actors import Calls, perform
from lucos.actors.disks import Forget
from lucos.actors.ports import HYPERVISOR
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.model import VeCheckpoint, VeState, VirtualEnvironment, VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import memory_volume, seal_of
from lucos.registry.client import Caller, put, retry_conflicts, update
from lucos.registry.table import Owner, Secret, Table
from lucos.volumes.lineage import Lineage
from lucos.volumes.memories import delete_memories
from lucos.volumes.records import finish_tasks, read_named
from lucos.volumes.seals import FOR_CLONE, change_seals, delete_seals

CHECKPOINTS = Table("checkpoint/", VeCheckpoint, owner=Owner.VE, secrets=(Secret.GUESTS,))
FORGET_TIMEOUT_S = 60.0
FOR_BACKUP = "for the backup to "
"""Stored prefix of the note of a checkpoint made by a backup. The backup target's name follows."""
_BOOT_ONLY_KEPT = 2
"""The checkpoint of a rollout's latest change, and that of a change which may still be withdrawn."""
_CLONES_MAX = 8
"""So many later checkpoints delete the checkpoint of an interrupted clone."""


async def read(calls: Calls, ve: str) -> tuple[VeCheckpoint, ...]:
    """The VE's checkpoint records, oldest first."""
    return tuple(await CHECKPOINTS.values(calls, f"{ve}/"))


async def write(calls: Calls, checkpoint: VeCheckpoint) -> bool:
    """Record the checkpoint. Returns False if its number is taken."""
    return await put(calls, key_of(checkpoint.ve.name, checkpoint.number), checkpoint)


def key_of(ve: str, number: int) -> str:
    return CHECKPOINTS.key(f"{ve}/{number:08d}")


def choose(found: Sequence[VeCheckpoint], ve: str, number: int = 0) -> VeCheckpoint:
    """The checkpoint `number` (0: the newest). Raises `UnknownObject`, which lists the valid numbers."""
    counted = {checkpoint.number: checkpoint for checkpoint in found if not checkpoint.void}
    if not counted:
        raise UnknownObject(
            f"{ve} has no checkpoint",
            hint=f"luc checkpoint create {ve} makes one; luc backup ls lists its backups",
        )
    whole = [n for n, it in counted.items() if not it.boot_only]
    if not (number or whole):
        hint = f"luc checkpoint restore {ve} {max(counted)} restores those; luc backup ls lists its backups"
        raise Refused(f"the checkpoints of {ve} are a rollout's, and have only boot disks", hint=hint)
    # Prefer a checkpoint that the user made before a change to the one made by last night's backup.
    own = [n for n in whole if not counted[n].note.startswith(FOR_BACKUP)]
    number = number or max(own or whole)
    if number not in counted:
        raise UnknownObject(
            f"{ve} has no checkpoint {number}", hint=f"there are: {', '.join(map(str, counted))}"
        )
    return counted[number]


async def supersede(caller: Caller, newer: VeCheckpoint) -> None:
    """Mark the checkpoints before the snapshot of a backup."""
    for each in await CHECKPOINTS.values(caller, f"{newer.ve.name}/"):
        if each.number < newer.number and not (each.void or each.superseded):
            key = key_of(each.ve.name, each.number)
            await update(caller, key, VeCheckpoint, lambda now: now and replace(now, superseded=True))


def next_number(found: tuple[VeCheckpoint, ...]) -> int:
    return found[-1].number + 1 if found else 1


def locate(checkpoint: VeCheckpoint, lineages: Mapping[str, Lineage]) -> dict[str, str]:
    """The checkpoint's `disks` as the store names them now. Those of deleted volumes are left out."""
    found = {}
    for name, version in checkpoint.disks.items():
        if name not in checkpoint.volumes:
            found[name] = version
            continue
        volume = lineages[name].find(checkpoint.volumes[name]) if name in lineages else None
        if volume and volume.state is not VolumeState.DELETED:
            found[name] = f"{lineages[name].image_of(volume)}@{version.partition('@')[2]}"
    return found


async def located(calls: Calls, checkpoint: VeCheckpoint) -> dict[str, str]:
    """As `locate`, after the store has finished the volumes' pending tasks."""
    lineages = await read_named(calls, checkpoint.volumes)
    return locate(checkpoint, {name: await finish_tasks(calls, each) for name, each in lineages.items()})


def seals_of(disks: Mapping[str, str]) -> dict[str, str]:
    """The ids of the seals among a checkpoint's `disks`, by volume."""
    return {name: seal for name, version in disks.items() if (seal := seal_of(version))}


def memories_of(checkpoint: VeCheckpoint) -> list[str]:
    """The volumes that may have its memory."""
    saved = checkpoint.memory or checkpoint.ve.state is VeState.SLEEPING
    return [*filter(None, map(memory_volume, checkpoint.disks.values()))] if saved else []


async def forget_sleep(calls: Calls, ve: VirtualEnvironment) -> None:
    """Delete the memory of a suspension that has ended."""
    slept = (it for it in await read(calls, ve.name) if of_sleep(it, ve) and not it.memory)
    await delete_memories(calls, [name for it in slept for name in memories_of(it)])


def is_garbage(checkpoint: VeCheckpoint) -> bool:
    """Whether the record is void, and no backup reads its disks."""
    return checkpoint.void and not checkpoint.note.startswith(FOR_BACKUP)


async def with_ids(calls: Calls, checkpoint: VeCheckpoint) -> VeCheckpoint:
    """Fill in the checkpoint's missing volume ids from the volumes that currently have those names."""
    lineages = await read_named(calls, checkpoint.disks.keys() - checkpoint.volumes.keys())
    return fill_ids({name: it.current.id for name, it in lineages.items() if it.current}, checkpoint)


def fill_ids(ids: Mapping[str, str], checkpoint: VeCheckpoint) -> VeCheckpoint:
    return replace(checkpoint, volumes={n: ids[n] for n in checkpoint.disks if n in ids} | checkpoint.volumes)


async def needed_volumes(calls: Calls) -> dict[str, VeCheckpoint]:
    return naming(await CHECKPOINTS.values(calls))


def naming(found: Iterable[VeCheckpoint]) -> dict[str, VeCheckpoint]:
    """The ids of the volumes that checkpoints need, each with the last checkpoint that needs it."""
    counted = (each for each in found if not each.void)
    return {each.volumes[name]: each for each in counted for name in each.disks if name in each.volumes}


class Origins(NamedTuple):
    """The image from which each VM restarts. VMs in `memory` resume from saved memory.

    VMs in `asleep` were suspended and have not run since. `data` has the versions of the data disks. `saved`
    has each VM's spec at the time of its checkpoint.
    """

    images: dict[str, str]
    memory: frozenset[str] = frozenset()
    asleep: frozenset[str] = frozenset()
    data: Mapping[str, str] = {}
    saved: Mapping[str, VmSpec] = {}


def last_with_each(
    found: Sequence[VeCheckpoint], ve: VirtualEnvironment, lost: frozenset[str] = frozenset()
) -> dict[str, VeCheckpoint]:
    """The newest checkpoint that contains each VM, in a seal that is not `lost`.

    Only checkpoints of the current `life` of `ve` count, plus the one it was restored from. A checkpoint does
    not count for a VM whose image or size differs: that VM is taken to have restarted since from its image.
    A suspended VM has not restarted: its size differs by a pending change.
    """
    counted = [c for c in found if not c.void and (c.ve.life == ve.life or c.number == ve.restored)]
    counted = [c for c in counted if not c.boot_only or c.number == ve.restored]
    now = _machines(ve)
    return {
        vm: checkpoint
        for checkpoint in counted
        for vm, machine in _machines(checkpoint.ve).items()
        if vm in checkpoint.disks and (now.get(vm, machine) == machine or of_sleep(checkpoint, ve))
        if not lost or checkpoint.number == ve.restored or lost.isdisjoint(_seals_of_vm(checkpoint, vm))
    }


def _seals_of_vm(checkpoint: VeCheckpoint, vm: str) -> list[str]:
    data = (disk.kept for it in checkpoint.ve.vms if it.id == vm for disk in it.disks)
    return [seal_of(checkpoint.disks.get(name, "")) for name in (vm, *data)]


def _machines(ve: VirtualEnvironment) -> dict[str, tuple[str, int, int]]:
    """Each VM's image, CPUs and memory, which must match for a checkpoint to apply."""
    return {vm.id: (vm.image, vm.cpu, vm.memory_mib) for vm in ve.vms}


async def newest(calls: Calls, ve: VirtualEnvironment, absent: Container[str] = ()) -> Origins:
    """Choose the images from which VMs of `ve` restart, as `last_with_each` does.

    VMs without a checkpoint are left out. This takes the next checkpoint number, so a checkpoint in progress
    fails: it would hold the state from before the restart. A seal that only `absent` hosts got is skipped.
    """
    found: tuple[VeCheckpoint, ...] = ()

    async def take_number() -> bool:
        nonlocal found
        found = await read(calls, ve.name)
        return await write(calls, VeCheckpoint(next_number(found), ve, void=True))

    if not await retry_conflicts(take_number):
        raise Unreachable(f"other checkpoints of {ve.name} keep getting in the way", hint="try again")
    perform(_drop(calls, [each for each in found if is_garbage(each)]))
    uncopied = await _uncopied(calls, found)
    lost = frozenset(seal for seal, hosts in uncopied.items() if all(host in absent for host in hosts))
    last = last_with_each(found, ve, lost)
    lineages = await read_named(calls, {name for each in last.values() for name in each.volumes})
    now = {each.number: locate(each, lineages) for each in {c.number: c for c in last.values()}.values()}
    # A VM that was removed and added again has another volume.
    last = {vm: each for vm, each in last.items() if now[each.number].get(vm) == each.disks[vm]}
    images = {vm: checkpoint.disks[vm] for vm, checkpoint in last.items()}
    whole = {vm.id: last[vm.id] for vm in ve.vms if vm.id in last and can_resume(last[vm.id], vm)}
    memory = frozenset(vm for vm, checkpoint in whole.items() if checkpoint.memory)
    asleep = frozenset(vm for vm, checkpoint in whole.items() if of_sleep(checkpoint, ve))
    had = ((disk.kept, now[last[vm.id].number]) for vm in ve.vms if vm.id in last for disk in vm.disks)
    data = {image: versions[image] for image, versions in had if image in versions}
    saved = {vm.id: vm for each in found for vm in each.as_they_ran.values() if last.get(vm.id) is each}
    return Origins(images, memory | asleep, asleep, data, saved)


def can_resume(checkpoint: VeCheckpoint, vm: VmSpec) -> bool:
    """Whether the VM was on at the checkpoint, with its current data disks except the pending ones."""
    then = {disk.kept for each in checkpoint.ve.vms if each.id == vm.id for disk in each.disks}
    booted = [{disk.kept for disk in each.disks} for each in checkpoint.booted or () if each.id == vm.id]
    attached = booted[0] if booted else then
    same = attached <= {disk.kept for disk in vm.disks} <= then and attached <= checkpoint.disks.keys()
    return same and vm.id not in checkpoint.ve.off


async def leave_out(calls: Calls, image: str) -> None:
    """Remove a deleted data disk from all checkpoints, because a new disk may reuse its name."""

    def without(before: VeCheckpoint | None) -> VeCheckpoint | None:
        disks = {name: version for name, version in before.disks.items() if name != image} if before else {}
        return before and replace(before, disks=disks)

    for record in await CHECKPOINTS.records(calls):
        if image in CHECKPOINTS.value(record).disks:
            await update(calls, record.key, VeCheckpoint, without)


def of_sleep(checkpoint: VeCheckpoint, ve: VirtualEnvironment) -> bool:
    """Whether the checkpoint was taken during the suspension from which `ve` is resuming."""
    then = checkpoint.ve
    return bool(ve.sleep) and then.sleep == ve.sleep and then.state is VeState.SLEEPING


async def _uncopied(calls: Calls, found: Sequence[VeCheckpoint]) -> dict[str, tuple[str, ...]]:
    """The hosts of the seals whose disk or memory has never had a second copy."""
    names = {name for it in found if not it.void for name in (*seals_of(it.disks), *memories_of(it))}
    volumes = (it.current for it in (await read_named(calls, names)).values())
    return {seal: it.hosts_of(seal) for it in volumes if it for seal in it.uncopied}


async def prune(calls: Calls, found: Sequence[VeCheckpoint], ve: VirtualEnvironment) -> None:
    if surplus(found, ve):
        await forget(calls, surplus(found, ve, await _uncopied(calls, found)))


def surplus(
    found: Sequence[VeCheckpoint], ve: VirtualEnvironment, uncopied: Container[str] = ()
) -> list[VeCheckpoint]:
    """The checkpoints to delete: void ones, and old ones that have no note and were not restored to.

    A checkpoint with an `uncopied` seal displaces none that has two copies.
    """
    plain = [checkpoint for checkpoint in found if not checkpoint.void and not checkpoint.note]
    safe = [it for it in plain if not any(seal in uncopied for seal in seals_of(it.disks).values())]
    kept = {it.number for some in (plain, safe) for it in some[::-1][: ve.reliability.checkpoints_kept]}
    of_rollouts = [it for it in found if it.boot_only and not it.void]
    old = {it.number for it in (*plain, *of_rollouts[:-_BOOT_ONLY_KEPT])} - {*kept, ve.restored}
    recent = next_number(tuple(found)) - _CLONES_MAX
    cloning = {c.number for c in found if c.note.startswith(FOR_CLONE) and c.number >= recent}
    # Keep the last record, so that its number is not reused.
    return [c for c in found[:-1] if (is_garbage(c) and c.number not in cloning) or c.number in old]


async def forget(calls: Calls, to_delete: Iterable[VeCheckpoint], stub: VeCheckpoint | None = None) -> None:
    """Delete checkpoints, and the disk versions that only they need.

    Each is marked void first, so a later call can finish an interrupted deletion.
    `stub` replaces the record with its number.
    """
    for each in to_delete:
        await forget_at(calls, key_of(each.ve.name, each.number), each, stub)


async def forget_at(
    calls: Calls, key: str, checkpoint: VeCheckpoint, stub: VeCheckpoint | None = None
) -> None:
    checkpoint = await update(calls, key, VeCheckpoint, _void) or replace(checkpoint, disks={})
    await _delete_disks(calls, checkpoint)
    await update(
        calls, key, VeCheckpoint, lambda now: stub if now and stub and stub.number == now.number else None
    )


async def forget_disks(calls: Calls, checkpoint: VeCheckpoint, names: Container[str]) -> None:
    """Their seals become pending first, so the next checkpoint finishes an interrupted deletion."""
    going = {name: version for name, version in checkpoint.disks.items() if name in names}
    staying = {name: version for name, version in checkpoint.disks.items() if name not in names}
    seals = seals_of(going)
    await change_seals(calls, seals, lambda it: replace(it, pending=it.pending or it.id in seals.values()))
    key = key_of(checkpoint.ve.name, checkpoint.number)
    await update(calls, key, VeCheckpoint, lambda now: now and replace(now, disks=staying))
    await _delete_disks(calls, replace(checkpoint, disks=going))


async def _delete_disks(calls: Calls, checkpoint: VeCheckpoint) -> None:
    seals = seals_of(checkpoint.disks)
    await delete_seals(calls, seals, seals.values())
    await delete_memories(calls, memories_of(checkpoint))
    versions = (await located(calls, checkpoint)).values()
    if images := tuple(each for each in versions if checkpoint.memory or not seal_of(each)):
        answer = await calls.reply(HYPERVISOR, partial(Forget, images=images), FORGET_TIMEOUT_S)
        if answer is None or not answer.ok:
            raise OperationFailed(answer.error if answer else "its disks were not dropped in time")


async def release_snapshot(calls: Calls, snapshot: VeCheckpoint) -> None:
    """Delete the seals of a void checkpoint. Its record keeps the number until the next checkpoint."""
    seals = seals_of(snapshot.disks)
    await delete_seals(calls, seals, seals.values())
    key = key_of(snapshot.ve.name, snapshot.number)
    await update(calls, key, VeCheckpoint, lambda now: _void(now) if now == snapshot else now)


def _void(checkpoint: VeCheckpoint | None) -> VeCheckpoint | None:
    return checkpoint and replace(checkpoint, void=True, note="")


async def _drop(calls: Calls, to_delete: Iterable[VeCheckpoint]) -> None:
    """As `forget`, but ignores errors: a later call deletes what remains."""
    with suppress(LucError):
        await forget(calls, to_delete)
