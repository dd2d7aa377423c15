"""Gives a stopped disk a second copy, or moves it with its seals from pool to pool. A move has three steps:

1. The disk's host copies it to a replica on the destination. The former replica stays until that is in sync.
2. The destination records a takeover, as a start does. So an interrupted move ends like an interrupted start.
3. The disk and its replica swap their roles, which copies and deletes nothing.

In the trash, the replica is promoted instead. Its host reports the new disk, which frees the former one.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import Calls, Message, World, address
from lucos.actors.disks import ImageTask, LocalDisk, RepairDisk, TakeDisk, Verb
from lucos.actors.ports import Performed
from lucos.common.errors import ErrorKind, OperationFailed, Refused
from lucos.model.vm.durability import replica_wait_s
from lucos.registry.releases import all_upgraded
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.messages import ANSWER_S, CheckVolumes
from lucos.volumes.outages import UploadWatch
from lucos.volumes.records import STORE_S, change, change_image, finish_tasks, look_up, read_lineage
from lucos.volumes.seals import stale_holder
from lucos.volumes.transfers import OUTAGE_S, POLLS, OnProgress, local_disk, wait_stored

IDLE_S = 15.0
"""How long a seal waits while nothing copies it, beyond the wait for a silent replica."""
INTERRUPTED_S = 240.0
"""How long a disk's copy may stand still once it has begun, as an upload may."""


class DiskChanged(Refused):
    """A disk was started, moved or deleted during its copy, or only the store can take it."""


async def secure(
    world: World, calls: Calls, name: str, tell: OnProgress, gone: Iterable[str], *, in_store: bool = False
) -> bool:
    """Wait until a stopped volume survives the loss of its host. Returns False if no other host answers.

    The second copy is a replica in another pool. It is in the store only if `durability` asks for that
    (`in_store`), a host runs 0.4.0, or the disk's host refuses a replica in favour of an upload.
    """
    if not in_store and await all_upgraded(calls):
        for obstacle in (await wait_stored(calls, [name], tell, gone, or_closed=True)).values():
            raise OperationFailed(obstacle.text)
        volume = (lineage := await read_lineage(calls, name)).current
        if not (volume and volume.hosts):
            return True
        host, disk = volume.hosts[-1], await local_disk(calls, lineage, volume)
        if not (disk and disk.ended) or volume.reverting or volume.recovering:
            raise OperationFailed(f"{display_name(name)} is busy on {host}")
        if disk.stays_in_pools:
            order = partial(RepairDisk, disk=disk.disk, other_site=volume.other_site)
            answer: Performed | None = await calls.reply(address(host, VOLUME_MANAGER), order, STORE_S)
            if answer and answer.kind is ErrorKind.UNREACHABLE:
                return False
            if answer and answer.ok and await replicate(world, calls, name, tell):
                return True
            if not (answer and answer.kind is ErrorKind.REFUSED):
                why = (answer and answer.error) or "its copy does not start"
                raise OperationFailed(f"{display_name(name)} is only on {host}: {why}")
    for obstacle in (await wait_stored(calls, [name], tell, gone)).values():
        raise OperationFailed(obstacle.text)
    return True


async def replicate(
    world: World, calls: Calls, name: str, tell: OnProgress, to: str = "", trashed: str = ""
) -> bool:
    """Wait until a volume has a replica in sync with all its seals, on the host `to` or on any.

    Returns False if the copy cannot start. Raises `OperationFailed` if it stalls, and `Refused` if the disk
    is started or moved meanwhile. `trashed` selects a volume in the trash by id.
    """
    volume = _selected(lineage := await read_lineage(calls, name), trashed)
    if not (volume and volume.hosts and not volume.recovering and await all_upgraded(calls)):
        return False
    host, disk = volume.hosts[-1], await local_disk(calls, lineage, volume)
    if volume.reverting or not (disk and (disk.replicated or disk.ended)):
        return False
    # Also if it is reported as in sync: only an open disk notices the loss of its replica.
    if await _order_copy(calls, volume, disk, to):
        return False

    def select(lineage: Lineage) -> Volume | None:
        now = _selected(lineage, trashed)
        same = now and (now.disk, now.hosts[-1:]) == (volume.disk, (host,)) and not now.reverting
        return now if same else None

    if why := await _wait_copied(world, calls, name, tell, select, OUTAGE_S, to, interrupted_s=INTERRUPTED_S):
        text = f"{host} cannot copy {display_name(name)} to {to or 'a replica'}: {why}"
        raise OperationFailed(text, hint="try again when luc doctor --all finds nothing wrong")
    return True


async def copy_seal(
    world: World,
    calls: Calls,
    name: str,
    seal: str,
    tell: OnProgress,
    gone: Callable[[], Container[str]],
    to: str = "",
    *,
    alone: bool = False,
) -> bool:
    """Wait until a replica has a seal, wherever its VM goes meanwhile. Returns False if no host takes it.

    A memory volume has no `seal`. `alone`: no other host is up, so one try is enough.
    """

    def select(lineage: Lineage) -> Volume | None:
        volume = lineage.current if not seal or seal in lineage.seals else None
        return volume if volume and volume.hosts and volume.hosts[-1] not in gone() else None

    volume = (await read_lineage(calls, name)).current
    patience_s = IDLE_S + replica_wait_s(volume.unsaved_bytes) if volume and not alone else 0.0
    return not await _wait_copied(world, calls, name, tell, select, patience_s, to, seal)


async def _wait_copied(
    world: World,
    calls: Calls,
    name: str,
    tell: OnProgress,
    select: Callable[[Lineage], Volume | None],
    patience_s: float,
    to: str,
    seal: str = "",
    interrupted_s: float = 0.0,
) -> str:
    """Returns "" once a replica has the selected volume or its `seal`, or else why the copy has stalled.

    With `interrupted_s`, each stall of a running copy may last that long. Otherwise the stalls add up, as a
    full drive restarts the copy for ever, and the caller has another way.
    """
    watch, pause_s, idle_s, reported_s = UploadWatch(calls, partial(tell, name)), 0.0, 0.0, world.now_s()
    silence_s = max(patience_s, OUTAGE_S)  # of the disk's own host, whose failover must not wait
    while volume := select(lineage := await watch.read(partial(read_lineage, calls, name))):
        began_s, disk = world.now_s(), await local_disk(calls, lineage, volume)
        if disk and _is_copied(lineage, disk, to, seal):
            return ""
        is_copying = disk and (disk.resyncing or not (disk.whole or disk.arriving or disk.fetch_error))
        if disk and is_copying:
            reported_s = world.now_s()
            watch.note_progress(volume.hosts[-1])
            tell(name, disk.progress or disk.at_risk or f"copying it to {to or 'another host'}")
            idle_s = 0.0 if interrupted_s else idle_s
            patience_s = max(patience_s, interrupted_s)
        elif disk and not (disk.arriving or disk.left):
            if seal and seal not in disk.seals:
                break
            if seal and await _note_stale_copy(calls, watch, lineage, disk, seal, to):
                return ""
            why = await _order_copy(calls, volume, disk, to) or disk.at_risk or "the copy has stalled"
            if idle_s >= patience_s:
                return why
            if idle_s >= IDLE_S:
                tell(name, f"retrying its copy: {why}")
            reported_s = world.now_s()
        elif began_s - reported_s >= silence_s:
            raise OperationFailed(
                f"{volume.hosts[-1]} does not report {display_name(name)}", hint="try again"
            )
        await calls.pause(pause_s := POLLS.after(pause_s))
        idle_s += 0.0 if is_copying else world.now_s() - began_s
    raise DiskChanged(f"{display_name(name)} has changed during its copy", hint="try again")


async def _note_stale_copy(
    calls: Calls, watch: UploadWatch, lineage: Lineage, disk: LocalDisk, seal: str, to: str
) -> bool:
    host = await watch.read(partial(stale_holder, calls, lineage, seal))
    if not host or (to and (disk.replicated or disk.ended)):
        return False
    seals = disk.seals[: disk.seals.index(seal) + 1]
    await change(
        calls, lineage.name, partial(Lineage.with_stale_replica, disk=disk.disk, host=host, seals=seals)
    )
    return to in ("", host)


async def _order_copy(calls: Calls, volume: Volume, disk: LocalDisk, to: str) -> str:
    """Returns why the order has failed, or ""."""
    image = volume.image if volume.why else ""
    order = partial(RepairDisk, disk=disk.disk, host=to, other_site=volume.other_site, image=image)
    answer: Performed | None = await calls.reply(address(volume.hosts[-1], VOLUME_MANAGER), order, STORE_S)
    if answer and answer.kind is ErrorKind.REFUSED and not (disk.replicated or to):
        raise DiskChanged(answer.error)  # as for an external store, which is a second copy
    return answer.error if answer else f"{volume.hosts[-1]} does not answer"


async def move_trashed(
    world: World, calls: Calls, name: str, volume_id: str, tell: OnProgress, to: str, *, twin: bool = False
) -> bool:
    """Returns False if the host `to` does not take the disk. With `twin`, the former host keeps a copy."""
    mark = partial(Lineage.with_moving, volume_id=volume_id)
    lineage = await finish_tasks(calls, await change(calls, name, partial(mark, on=True, twin=twin)))
    if not (volume := _selected(lineage, volume_id)):
        return False
    task = ImageTask(Verb.PROMOTE, volume.image, fence=volume.moving)
    was_interrupted = (await look_up(calls, [task.image])).images[task.image].writer == task.fence
    if was_interrupted or await replicate(world, calls, name, tell, to, volume_id):
        with suppress(Refused):  # the replica's host has failed
            await promote(calls, name, task)
    # A copy that is reported later gets its own entry in the trash.
    now = (await change(calls, name, partial(mark, on=False))).find(volume_id)
    return now is not None and now.disk != volume.disk


async def promote(calls: Calls, name: str, task: ImageTask) -> None:
    """Promote a replica, and have its host report the new disk."""
    for host in (await change_image(calls, task)).images:
        for _ in range(2):  # the first scan may only relabel it
            await calls.reply(address(host, VOLUME_MANAGER), partial(CheckVolumes, names=(name,)), ANSWER_S)


def _selected(lineage: Lineage, trashed: str) -> Volume | None:
    if not trashed:
        return lineage.current
    return next((it for it in lineage.trash if it.id == trashed and it.moving and it.is_trashed_whole), None)


def _is_copied(lineage: Lineage, disk: LocalDisk, to: str, seal: str) -> bool:
    if seal:
        return seal in disk.replicated_seals and to in ("", disk.replica)
    lacking = filter(None, map(lineage.seals.get, {*disk.seals} - {*disk.replicated_seals}))
    return bool(disk.replica) and to in ("", disk.replica) and all(it.temporary for it in lacking)


async def refusal(calls: Calls, host: str, order: Callable[[int], Message]) -> str:
    """Send an order to a host's volume manager. Returns why it has failed, or ""."""
    answer: Performed | None = await calls.reply(address(host, VOLUME_MANAGER), order, STORE_S)
    return answer.error if answer else f"{host} does not answer"


def taken_over(order: TakeDisk, node: str, salt: int, lineage: Lineage) -> Lineage:
    """The record with which `node` may take a disk over."""
    volume = lineage.current
    seen = volume and (volume.former or volume.disk, volume.hosts, volume.replica)
    idle = volume and volume.is_closed and not volume.reverting
    if (
        not (volume and idle)
        or seen != (order.former, (order.source,), node)
        or lineage.busy
        or lineage.handover
    ):
        raise Refused(f"{display_name(lineage.name)} has changed meanwhile", hint="try again")
    # The new name fences the `heir` of a failed promotion.
    volume = volume.after(
        "open", disk=lineage.disk_name(salt), former=order.former, hosts=(order.source, node), heir=""
    )
    return replace(lineage.put(volume), epoch=lineage.epoch + 1)
