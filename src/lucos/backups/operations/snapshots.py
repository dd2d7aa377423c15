"""Provides the state of a VE that a backup reads: temporary seals of its disks, or else a checkpoint."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

from lucos.access.orders import managed
from lucos.actors import Ask
from lucos.backups.operations.relay import quiet
from lucos.common.clock import unix_s
from lucos.common.errors import LucError, Refused
from lucos.control import backup_targets as registry
from lucos.control.context import Context
from lucos.control.queries.trackers import documents_of, lineages_of
from lucos.environments.durability import has_kept_disks, may_roll_back, volumes_of
from lucos.environments.messages import CheckpointVe, Managed, RemoveCheckpoint
from lucos.environments.records.checkpoints import CHECKPOINTS, FOR_BACKUP, of_sleep, seals_of
from lucos.environments.workflows.checkpoint import ForgetSnapshot, SnapshotVms
from lucos.model import VeCheckpoint, VeState, VirtualEnvironment
from lucos.model.caveats import Caveat
from lucos.volumes.seals import FOR_CLONE

CLONE_S = 3600.0
"""A clone needs its seals for seconds. If they are gone, it takes new ones."""


class Snapshot(NamedTuple):
    """`hosts` has the host of each disk, by volume. The seals of the `stored` volumes have been uploaded."""

    checkpoint: VeCheckpoint
    hosts: dict[str, str]
    stored: frozenset[str] = frozenset()


@asynccontextmanager
async def snapshot(context: Context, ve: VirtualEnvironment, target: str) -> AsyncIterator[Snapshot]:
    """Seals end with this context. A checkpoint stays until the next backup to `target`."""
    mark, found = FOR_BACKUP + target, await _checkpoints(context, ve)
    await _forget(context, (each for each in found if each.void and each.note == mark))
    # A suspended VE does not change, and another checkpoint would store its memory again.
    if ve.state is VeState.SLEEPING and (same := [it for it in found if not it.void and of_sleep(it, ve)]):
        yield await _of_sleep(context, same[-1])
    elif needs_checkpoint(ve):
        made = await _take(context, ve, mark, CheckpointVe)
        await _remove_checkpoints(context, ve, mark, found)
        yield made
    else:
        made = await _take(context, ve, mark, partial(SnapshotVms, vms=(), temporary=True))
        try:
            yield made
        finally:
            await _forget(context, [made.checkpoint])
        await _remove_checkpoints(context, ve, mark, found)


async def _of_sleep(context: Context, checkpoint: VeCheckpoint) -> Snapshot:
    lineages, seals, hosts = await lineages_of(context.whole_agent), seals_of(checkpoint.disks), {}
    for name in seals.keys() & lineages.keys():
        if (seal := lineages[name].seals.get(seals[name])) and seal.hosts:
            hosts[name] = seal.hosts[0]
    return Snapshot(checkpoint, hosts, frozenset(seals.keys() - hosts.keys()))


def needs_checkpoint(ve: VirtualEnvironment) -> bool:
    """A VM that fails over from the store would lose more data without the checkpoints of its backups."""
    return any(has_kept_disks(vm) and may_roll_back(ve, vm) for vm in ve.vms)


async def forget_abandoned(context: Context) -> None:
    """Release the seals of backups that no host runs any more, and of interrupted clones."""
    # In this order: a backup holds its lease before it seals.
    found = await documents_of(context.agent, CHECKPOINTS)
    running = {(it.name, FOR_BACKUP + it.target) for it, runs in await registry.states(context.agent) if runs}
    sealed = (each for each in found if each.void and each.note.startswith(FOR_BACKUP))
    await _forget(context, (each for each in sealed if (each.ve.name, each.note) not in running))
    cloned = (
        each for each in found if each.void and each.note.startswith(FOR_CLONE) and seals_of(each.disks)
    )
    await _forget(context, (each for each in cloned if unix_s() > each.time_s + CLONE_S))


async def _checkpoints(context: Context, ve: VirtualEnvironment) -> tuple[VeCheckpoint, ...]:
    return await documents_of(context.agent, CHECKPOINTS, f"{ve.name}/")


async def _take(
    context: Context, ve: VirtualEnvironment, mark: str, request: Callable[..., Ask[Managed]]
) -> Snapshot:
    before = max((each.number for each in await _checkpoints(context, ve)), default=0)
    question = partial(request, ve=ve.name, note=mark, time_s=unix_s())
    outcomes = await managed(quiet(context), question, {ve.name})
    for outcome in outcomes:
        if outcome.caveat is Caveat.NOT_FROZEN:
            text = f"the backup of {outcome.vm} is only crash-consistent: {outcome.note}"
            await context.warn(outcome.vm, text)
    if not (made := [it for it in await _checkpoints(context, ve) if it.note == mark and it.number > before]):
        raise Refused(f"the checkpoint of {ve.name} was removed meanwhile", hint="try again")
    # A running VM's record may already name the destination of a migration.
    nodes, lineages = {it.vm: it.node for it in outcomes}, await lineages_of(context.whole_agent)
    volumes = {name: lineages[name].current for name in made[-1].disks if name in lineages}
    hosts = {name: volume.hosts[0] for name, volume in volumes.items() if volume and volume.hosts}
    return Snapshot(
        made[-1], hosts | {name: nodes[vm.id] for vm in made[-1].ve.on for name in volumes_of([vm])}
    )


async def _forget(context: Context, snapshots: Iterable[VeCheckpoint]) -> None:
    for each in snapshots:
        with suppress(LucError):  # `forget_abandoned` tries again
            forget = partial(ForgetSnapshot, ve=each.ve.name, number=each.number)
            await managed(quiet(context), forget, {each.ve.name})


async def _remove_checkpoints(
    context: Context, ve: VirtualEnvironment, mark: str, found: Iterable[VeCheckpoint]
) -> None:
    for each in found:
        if each.note == mark and not each.void and each.number != ve.restored:
            with suppress(LucError):  # the next backup tries again
                remove = partial(RemoveCheckpoint, ve=ve.name, number=each.number)
                await managed(quiet(context), remove, {ve.name})
