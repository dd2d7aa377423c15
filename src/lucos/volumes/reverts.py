"""Reverts a volume to a seal in place, on its host, and on its replica if that is in sync.

The disk's data first becomes another seal, which goes to the trash. The same write of the record sets
`Volume.reverting`. Whichever host has the disk then finishes the revert, and nothing reads the disk before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from lucos.actors import Calls, World, address
from lucos.actors.disks import RevertDisk
from lucos.actors.ports import Performed
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import seal_of, sealed
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, Seal, Volume, Why, display_name
from lucos.volumes.records import STORE_S, change, finish_tasks, read_lineage
from lucos.volumes.seals import add_seal, change_seals, delete_seals, new_seal_id, nudge, seal_stopped
from lucos.volumes.transfers import POLLS, OnProgress, check, held_disks, local_disk, notify

_CLOSE_POLLS = 10


class Need(NamedTuple):
    """The `share` of a pool's free space that a revert takes. A shared pool has no `host`."""

    host: str
    pool: str
    share: float


async def revert_need(
    calls: Calls, lineage: Lineage, volume: Volume, seal: str, gone: Container[str]
) -> Need | None:
    """None unless the volume's host has the seal, and the space to revert its disk. The VM may still run."""
    if volume.recovering or seal not in lineage.seals or len(volume.hosts) != 1 or volume.hosts[0] in gone:
        return None
    disk = await local_disk(calls, lineage, volume)
    if not (disk and disk.disk == volume.disk and seal in disk.seals) or disk.left:
        return None  # a disk in a failed pool may still be open
    order = partial(RevertDisk, disk=volume.disk, seal=seal, dry_run=True)
    answer: Performed | None = await calls.reply(address(volume.hosts[0], VOLUME_MANAGER), order, STORE_S)
    if not (answer and answer.ok):
        return None
    return Need("" if disk.shared else volume.hosts[0], disk.pool, answer.space_share)


def refuse_damaged(lineages: Mapping[str, Lineage], seals: Mapping[str, str]) -> None:
    """`seals` are by volume. The records also answer for a lost host."""
    for name in sorted(seals.keys() & lineages.keys()):
        if (seal := lineages[name].seals.get(seals[name])) and seal.damaged:
            raise Refused(
                f"a scrub has found damage in the data that {display_name(name)} would be restored to",
                hint="restore another checkpoint or a backup, or add --force to accept wrong data; "
                f"luc disk scrub {name.removesuffix(OF_DISK)} checks it again",
            )


def fitting(needs: Mapping[str, Need]) -> list[str]:
    """The volumes whose reverts fit into their pools together, the smallest first."""
    taken, found = defaultdict[tuple[str, str], float](float), []
    for name, need in sorted(needs.items(), key=lambda item: (item[1].share, item[0])):
        taken[need.host, need.pool] += need.share
        if taken[need.host, need.pool] <= 1:
            found.append(name)
    return found


async def revert_in_place(world: World, calls: Calls, name: str, seal: str, why: Why, undo: str = "") -> bool:
    """Revert a volume that no VM uses. Returns False, having changed no data, if that needs the store.

    After a `LucError` the host may continue. A call with the same `undo` adds nothing to the trash, unless
    the volume was used in between.
    """
    before = await _closed(calls, name)
    if not ((volume := before.current) and volume.is_closed and seal in before.seals):
        return False
    origin, snapshot = sealed(name, seal), ""
    unused = volume.origin == origin and not volume.begun
    repeated = undo and unused and any(each.undo == undo for each in before.trash)
    if not (repeated or volume.reverting or (snapshot := await _seal(world, calls, before))):
        return False

    def begin(lineage: Lineage) -> Lineage:
        now = lineage.current
        same = now and now.is_closed and (now.disk, now.origin) == (volume.disk, volume.origin)
        if not same or {seal, snapshot or seal} - lineage.seals.keys():
            raise Refused(f"{display_name(name)} has changed meanwhile", hint="try again")
        if snapshot:
            first = not any(each.undo == undo for each in lineage.trash)
            lineage = lineage.with_snapshot(snapshot, why, undo if first else "")
        return lineage.with_current(reverting=seal, origin=origin, begun=False, asleep=False, slept=())

    lineage = await change(calls, name, begin)
    lineage = await wait_reverted(calls, lineage, partial(world.emit, EventKind.VM_PROGRESS))
    head = await _seal(world, calls, await finish_tasks(calls, lineage))

    def settled(each: Seal) -> Seal | None:
        if each.id == head:
            return replace(each, pending=False, head=True)
        return None if each.head else each

    notify(world, *await change_seals(calls, [name], settled))
    return True


async def recover_seal(
    calls: Calls, reference: str, holder: Volume, undo: str, gone: Container[str], tell: OnProgress
) -> None:
    """Take the disk with a seal from the trash, for `revert_in_place`. No VM may be using the volume."""
    name, seal = reference.partition("@")[0], seal_of(reference)
    held = await held_disks(calls, [await read_lineage(calls, name)], gone)

    def step(lineage: Lineage) -> Lineage:
        now = lineage.find(holder.id)
        if not (now and now.is_trashed_whole and now.disk == holder.disk and seal in lineage.seals):
            raise Refused(f"{display_name(name)} has changed meanwhile", hint="try again")
        return lineage.claimed().recover_seal(seal, now, undo, held)

    nudge(calls, lineage := await finish_tasks(calls, await change(calls, name, step)))
    await wait_reverted(calls, lineage, tell)


async def wait_reverted(calls: Calls, lineage: Lineage, tell: OnProgress) -> Lineage:
    """Raises `Unreachable` if the disk is, and `OperationFailed` if its host's last try has failed."""
    name, pause_s = lineage.name, 0.0
    while (volume := lineage.current) and (volume.reverting or volume.recovering):
        await calls.pause(pause_s)
        pause_s = POLLS.after(pause_s)
        answer = next(iter((await check(calls, [replace(lineage, trash=())])).values()), None)
        disks = [disk for disk in answer.disks if disk.disk == volume.disk] if answer else []
        if answer is None or answer.error or any(disk.unavailable for disk in disks):
            raise Unreachable(
                f"{display_name(name)} has become unreachable during its restore", hint="luc disk ls"
            )
        lineage = await read_lineage(calls, name)
        if (
            (now := lineage.current)
            and (now.reverting or now.recovering)
            and (why := answer.failed.get(name))
        ):
            hint = "its host tries again; luc doctor --all says what is wrong"
            raise OperationFailed(f"{display_name(name)} is not restored yet: {why}", hint=hint)
        for disk in disks:
            tell(name, disk.progress or "restoring its disk")
    return lineage


async def _closed(calls: Calls, name: str) -> Lineage:
    """The record, after the host has had a moment to report the end of the VM."""
    lineage, pause_s = await read_lineage(calls, name), 0.0
    for _ in range(_CLOSE_POLLS):
        if not (lineage.current and lineage.current.hosts) or lineage.current.is_closed:
            break
        await calls.pause(pause_s)
        pause_s = POLLS.after(pause_s)
        if None in (await check(calls, [replace(lineage, trash=())])).values():
            break
        lineage = await read_lineage(calls, name)
    return await finish_tasks(calls, lineage)


async def _seal(world: World, calls: Calls, lineage: Lineage) -> str:
    """Give a closed volume a pending seal. Returns its id, or "" if that fails."""
    if not ((volume := lineage.current) and volume.is_closed):
        return ""
    seal = Seal(new_seal_id(world.random), volume.hosts, pending=True)
    if await add_seal(calls, lineage.name, seal) and await seal_stopped(
        calls, volume, seal.id, degraded=True
    ):
        return seal.id
    await delete_seals(calls, [lineage.name], [seal.id])
    return ""
