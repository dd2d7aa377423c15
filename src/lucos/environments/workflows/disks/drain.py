"""Moves the stopped disks of a drained host to other hosts; see `volumes.moves`."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from math import inf

from lucos.actors.conversation import together
from lucos.actors.disks import LocalDisk, TakeDisk
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of
from lucos.environments.messages import Surveyed
from lucos.model import Node
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.moves import refusal, replicate
from lucos.volumes.records import read_lineages
from lucos.volumes.repairs import COPIES_MAX
from lucos.volumes.transfers import OnProgress, check, local_disk

HOSTS_TRIED = 4


async def move_disks(ctx: TrackerContext, node: str, tell: OnProgress) -> dict[str, str]:
    """Returns by volume why a move has failed. A disk that no host can take stays, without an error."""
    lineages, failed = (await read_lineages(ctx.calls)).values(), {}
    if not (here := [it for it in lineages if it.current and _may_move(it.current, node)]):
        return {}
    survey = await ctx.survey()

    async def move(lineage: Lineage) -> None:
        assert lineage.current
        disk = await local_disk(ctx.calls, lineage, lineage.current)
        if disk and disk.is_at_rest and (disk.unsaved_bytes or disk.seals):
            try:
                await _move(ctx, survey, node, disk, tell)
            except LucError as error:
                failed[lineage.name] = error.message

    if node in survey.snapshots:
        await together([partial(move, each) for each in here], COPIES_MAX)
    # A disk that was skipped during an outage must not be uploaded after it.
    answer = (await check(ctx.calls, here, survey.snapshots.keys() - {node} | {*ctx.gone})).get(node)
    if answer is None or answer.error or node not in survey.snapshots:
        raise Unreachable(f"{node} cannot list its disks", hint="try again when it answers")
    return failed


def _may_move(volume: Volume, node: str) -> bool:
    """An unreplicated VM with a lease fails over from the store."""
    return volume.hosts[-1:] == (node,) and not volume.fresh and (volume.replicated or not volume.leased)


async def _move(ctx: TrackerContext, survey: Surveyed, node: str, disk: LocalDisk, tell: OnProgress) -> None:
    name, source = disk.volume, survey.snapshots[node].node
    for target in _targets(survey, source, disk)[:HOSTS_TRIED]:
        if await replicate(ctx.world, ctx.calls, name, tell, target.name):
            break
    else:
        return
    vm = next((vm for ve in survey.ves for vm in ve.vms if name in volumes_of([vm])), None)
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
        if why := await refusal(ctx.calls, target.name, order):
            raise OperationFailed(f"{target.name} cannot take over {display_name(name)}: {why}")
    if not await replicate(ctx.world, ctx.calls, name, tell):
        raise OperationFailed(f"{display_name(name)} is on {target.name}, and has no replica yet")


def _targets(survey: Surveyed, source: Node, disk: LocalDisk) -> list[Node]:
    """The replica's host needs no copy. The others check their free space when the copy starts."""

    def free_mib(node: Node) -> float:
        return node.drive_room_mib if disk.pool == DEFAULT_POOL else (node.pools or {}).get(disk.pool, 0)

    nodes = (it.node for it in survey.snapshots.values() if it.node.name != source.name)
    usable = (it for it in nodes if not (it.draining or it.witness))
    return sorted(
        usable,
        key=lambda it: (
            it.name != disk.replica,
            not free_mib(it),
            it.site != source.site,
            -free_mib(it),
            it.name,
        ),
    )
