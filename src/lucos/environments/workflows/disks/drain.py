"""Secures the stopped disks of a host that shuts down, and moves those of a drained host."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from math import inf

from lucos.actors.conversation import together
from lucos.actors.disks import LocalDisk, TakeDisk
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.plain import amount
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of
from lucos.environments.messages import EmptyHost, Surveyed
from lucos.model import Node, VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.registry.releases import all_upgraded, count_hosts
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.moves import DiskChanged, move_trashed, refusal, replicate, secure
from lucos.volumes.records import read_lineage
from lucos.volumes.repairs import COPIES_MAX
from lucos.volumes.safety import store_hint
from lucos.volumes.transfers import OnProgress, Resting, local_disk, wait_empty, wait_stored

HOSTS_TRIED = 4


async def hand_over_disks(ctx: TrackerContext, request: EmptyHost, tell: OnProgress) -> dict[str, str]:
    """Returns by volume why a disk must stay."""
    node, tried, errors = request.node, set[str](), list[tuple[Resting, str]]()

    async def hand_over(survey: Surveyed, volume: Volume, disk: LocalDisk) -> None:
        tried.add(volume.id)
        try:
            await _hand_over(ctx, survey, request, (volume, disk), tell)
        except LucError as error:
            if request.evacuate and isinstance(error, DiskChanged) and not volume.why:
                tried.remove(volume.id)  # the next round sees whether it is still here
                return
            errors.append(((volume, disk), _with_hint(error.message, volume, disk)))

    while True:
        stuck, resting = await wait_empty(ctx.world, ctx.calls, node, tell, evacuate=request.evacuate)
        here = {volume.id for volume, _ in resting}
        # An earlier, interrupted command may have finished a move in the trash.
        failed = {disk.volume: why for (it, disk), why in errors if it.id in here or not it.why}
        if not resting:
            return failed | stuck
        if node not in (survey := await ctx.survey()).snapshots:
            raise Unreachable(f"{node} does not answer", hint="try again")
        if not (new := [it for it in resting if it[0].id not in tried]):
            unmoved = resting if request.evacuate and not request.stays else []
            return (
                {disk.volume: _with_hint(_no_taker(disk), it, disk) for it, disk in unmoved} | failed | stuck
            )
        await together([partial(hand_over, survey, *each) for each in new], COPIES_MAX)


def _no_taker(disk: LocalDisk) -> str:
    needs = f"{amount(max(disk.moved_bytes, disk.unsaved_bytes))} in the pool {disk.pool}"
    return f"no other host takes {display_name(disk.volume)}, which needs {needs}"


def _with_hint(why: str, volume: Volume, disk: LocalDisk) -> str:
    in_trash = f"it is in the trash, and luc trash rm {volume.id} deletes it"
    return f"{why}; {in_trash if volume.why else store_hint(disk.volume)}"


async def _hand_over(
    ctx: TrackerContext, survey: Surveyed, request: EmptyHost, resting: Resting, tell: OnProgress
) -> None:
    (volume, disk), calls = resting, ctx.calls
    name, node = disk.volume, request.node
    is_alone = await count_hosts(calls, survey.hosts) == 1
    is_last = request.evacuate and not request.stays and is_alone  # only images outlast a cluster
    if volume.why:
        if not (is_alone and request.stays):
            await _move_trashed(ctx, survey, node, resting, tell, is_last=is_last, stays=request.stays)
        return
    vm = next((vm for ve in survey.ves for vm in ve.vms if name in volumes_of([vm])), None)
    in_store = is_last or (vm is not None and vm.needs_store)
    if request.evacuate and not in_store:
        await wait_stored(calls, [name], tell, ctx.gone, or_closed=True)
        if await _move(ctx, survey, node, vm, disk, tell):
            return
    if disk.replicated and len(survey.snapshots) == 1 and not in_store:  # all hosts may be shutting down
        is_secured = bool(disk.replica)
    else:
        is_secured = await secure(ctx.world, calls, name, tell, ctx.gone, in_store=in_store)
    if not (is_secured or is_alone):
        raise OperationFailed(f"{display_name(name)} is only on {node}: no other host answers")


async def _move_trashed(
    ctx: TrackerContext,
    survey: Surveyed,
    node: str,
    resting: Resting,
    tell: OnProgress,
    *,
    is_last: bool,
    stays: bool,
) -> None:
    """A replica needs a complete disk."""
    volume, disk = resting
    if is_last or not (volume.is_trashed_whole and disk.is_at_rest):
        for obstacle in (await wait_stored(ctx.calls, [disk.volume], tell, ctx.gone, [volume.id])).values():
            raise OperationFailed(obstacle.text)
        return
    twins = (await read_lineage(ctx.calls, disk.volume)).twin_hosts(volume)
    targets = sorted(_targets(survey, survey.snapshots[node].node, disk), key=lambda it: it.name in twins)
    for target in targets[:HOSTS_TRIED]:
        if target.name in twins and disk.seals:  # one host would have both copies
            if stays:
                return
            if len(twins) == 1 < await count_hosts(ctx.calls, survey.hosts) - 1:
                break
        if await move_trashed(ctx.world, ctx.calls, disk.volume, volume.id, tell, target.name):
            return
    raise OperationFailed(_no_taker(disk))


async def add_twin(
    ctx: TrackerContext, survey: Surveyed, lineage: Lineage, volume: Volume, *, or_drained: bool = False
) -> None:
    """Copy a disk in the trash to another pool, if it has the last reachable copy of a checkpoint."""
    is_needed = lineage.degraded_hosts(volume, survey.snapshots) and await all_upgraded(ctx.calls)
    disk = await local_disk(ctx.calls, lineage, volume) if is_needed else None
    if not (disk and disk.seals and disk.is_at_rest):
        return
    copy = partial(move_trashed, ctx.world, ctx.calls, lineage.name, volume.id, lambda *_: None, twin=True)
    source = survey.snapshots[volume.hosts[0]].node
    for target in _targets(survey, source, disk, or_drained=or_drained)[:HOSTS_TRIED]:
        if await copy(target.name):
            return


async def _move(
    ctx: TrackerContext, survey: Surveyed, node: str, vm: VmSpec | None, disk: LocalDisk, tell: OnProgress
) -> bool:
    """Returns False if no host takes the disk."""
    name, source = disk.volume, survey.snapshots[node].node
    for target in _targets(survey, source, disk)[:HOSTS_TRIED]:
        if await replicate(ctx.world, ctx.calls, name, tell, target.name):
            break
    else:
        return False
    order = partial(
        TakeDisk,
        volume=name,
        former=disk.disk,
        source=node,
        pool=disk.pool,
        group=vm.id if vm else "",
        other_site=vm.other_site if vm else target.site != source.site,
    )
    async with ctx.lock(vm.ve, patience_s=inf) if vm else nullcontext():
        volume = (await read_lineage(ctx.calls, name)).current
        if not (volume and volume.state is VolumeState.CLOSED and volume.hosts == (node,)):
            raise DiskChanged(f"{display_name(name)} was started or moved meanwhile", hint="try again")
        if why := await refusal(ctx.calls, target.name, order):
            raise OperationFailed(f"{target.name} cannot take over {display_name(name)}: {why}")
    if not await replicate(ctx.world, ctx.calls, name, tell):
        raise OperationFailed(f"{display_name(name)} is on {target.name}, and has no replica yet")
    return True


def _targets(survey: Surveyed, source: Node, disk: LocalDisk, *, or_drained: bool = False) -> list[Node]:
    """The replica's host needs no copy. The others check their free space when the copy starts."""

    def free_mib(node: Node) -> float:
        return node.drive_room_mib if disk.pool == DEFAULT_POOL else (node.pools or {}).get(disk.pool, 0)

    nodes = (it.node for it in survey.snapshots.values() if it.node.name != source.name)
    usable = (it for it in nodes if not it.witness and (or_drained or not it.draining))
    return sorted(
        usable,
        key=lambda it: (
            it.draining,
            it.name != disk.replica,
            not free_mib(it),
            it.site != source.site,
            -free_mib(it),
            it.name,
        ),
    )
