"""The seals of one checkpoint, from their records before the VMs pause until the checkpoint is recorded."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Self

from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.actors.ports import Checkpoint
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.environments.context import TrackerContext, check_answers
from lucos.environments.durability import has_kept_disks, may_roll_back, volumes_of
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import instances_of, locations
from lucos.environments.records.checkpoints import CHECKPOINTS, seals_of
from lucos.environments.records.undo_log import PARKED
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.terminate import unstored
from lucos.model import RestartFrom, VeCheckpoint, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.volume import CHECKPOINTS_MAX, memory_seal, memory_volume, sealed
from lucos.registry.releases import all_upgraded, count_hosts
from lucos.resources.host.orders import SILENCE_S
from lucos.volumes.lineage import Lineage, Seal, Volume, display_name
from lucos.volumes.memories import delete_memories
from lucos.volumes.moves import DiskChanged, copy_seal, secure
from lucos.volumes.records import AT_ONCE, change, read_lineage, read_named
from lucos.volumes.reverts import fitting, revert_need
from lucos.volumes.seals import (
    add_seal,
    change_seals,
    delete_seals,
    local_seals,
    new_seal_id,
    number_seal,
    promote_replica,
    seal_stopped,
    store_seals,
    with_numbers,
)
from lucos.volumes.transfers import check, local_disk, notify


async def upload_seals(ctx: TrackerContext, volumes: Collection[str]) -> dict[str, str]:
    """See `store_seals`."""
    return await store_seals(ctx.calls, volumes, ctx.progress, ctx.gone)


async def upload_before_trash(
    ctx: TrackerContext, volumes: Collection[str], read: Collection[str] = ()
) -> dict[str, str]:
    """Upload the seals that a command will `read`. Beside a host of 0.4.0 all, as the trash keeps none."""
    if volumes and not await all_upgraded(ctx.calls):
        return await upload_seals(ctx, volumes)
    return await store_seals(ctx.calls, volumes, ctx.progress, ctx.gone, read) if read else {}


async def upload_for_unreplicated(
    ctx: TrackerContext, before: VirtualEnvironment, after: VirtualEnvironment
) -> bool:
    """Upload the seals and disks of the VMs that stop keeping seals, or begin to fail over from the store.

    A failover will start from the latest version, which neither a seal nor a stop may have updated.
    Returns whether there were such VMs.
    """
    plain = {vm.id: vm for vm in after.vms if vm.durability != REPLICATED}
    kept = [vm for vm in before.vms if vm.id in plain and has_kept_disks(vm)]
    upgraded = bool(kept) and await all_upgraded(ctx.calls)
    keeps = partial(keeps_seals, upgraded=upgraded)
    ending = [vm for vm in kept if keeps(before, vm) and not keeps(after, plain[vm.id])]
    names = {name for name, it in (await read_named(ctx.calls, volumes_of(ending))).items() if it.seals}
    vms = [vm for vm in kept if vm.durability == REPLICATED or not may_roll_back(before, vm)]
    vms = [vm for vm in vms if may_roll_back(after, plain[vm.id]) or names.intersection(volumes_of([vm]))]
    if not vms:
        return False
    await upload_seals(ctx, sorted(names))
    survey, hint = await ctx.survey(before.name), "luc disk ls shows where its data is"
    failed = "{vm} is unchanged, as its disks cannot be uploaded: {why}"
    here, where = instances_of(survey, before.name), locations(survey)
    for vm, why in (await unstored(ctx, [vm for vm in vms if vm.id not in here])).items():
        raise OperationFailed(failed.format(vm=vm, why=why), hint=hint)
    awake = (vm.id for vm in vms if vm.id in here and here[vm.id].state is not VmState.SLEEPING)
    orders = {vm: partial(Checkpoint, vm=vm, note="change of durability", by=ctx.by) for vm in awake}
    check_answers(await ctx.ask_hosts(orders, where, SILENCE_S), where, failed, hint)
    return True


async def revertible(
    ctx: TrackerContext,
    seals: Mapping[str, str],
    *,
    must_fit: bool = False,
    trashed: Mapping[str, Volume] | None = None,
) -> dict[str, str]:
    """The volumes that can all be reverted in place to their `seals`, with their hosts.

    The `trashed` disks stand in for the current ones.
    """
    needs, hosts = {}, {}

    async def ask(name: str, lineage: Lineage) -> None:
        volume = (trashed or {}).get(name, lineage.current)
        if volume and (need := await revert_need(ctx.calls, lineage, volume, seals[name], ctx.gone)):
            needs[name], hosts[name] = need, volume.hosts[0]

    lineages = (await read_named(ctx.calls, seals)).values()
    # The record of a disk that has just moved still names both hosts.
    await check(ctx.calls, (it for it in lineages if it.current and it.current.hosts[1:]), ctx.gone)
    await together([partial(ask, *each) for each in (await read_named(ctx.calls, seals)).items()], AT_ONCE)
    for name in sorted(needs.keys() - fitting(needs)) if must_fit else ():
        why = f"the pool {needs[name].pool} on {hosts[name]} lacks the space to restore {display_name(name)}"
        hint = "luc trash purge and luc checkpoint rm free space; luc migrate and luc set --pool move a VM"
        raise Refused(why, hint=hint)
    return {name: hosts[name] for name in fitting(needs)}


async def copy_reverted(ctx: TrackerContext, names: Collection[str]) -> None:
    """Update asynchronous replicas. Until then, the loss of a host would bring the discarded data back."""

    async def copy(name: str) -> None:
        volume = (await read_lineage(ctx.calls, name)).current
        if volume and (seal := volume.uncopied_revert) and volume.stale_replica not in ctx.gone:
            await copy_seal(ctx.world, ctx.calls, name, seal, ctx.progress, lambda: ctx.gone)

    with suppress(LucError):  # the hosts continue
        await together([partial(copy, name) for name in sorted(names)], AT_ONCE)


def keeps_seals(ve: VirtualEnvironment, vm: VmSpec, *, upgraded: bool) -> bool:
    """Other VMs leave their disks behind at a failover."""
    in_pools = not vm.needs_store and (upgraded or vm.durability == REPLICATED)
    return in_pools and ve.reliability.restart_from is not RestartFrom.IMAGE


async def lost_hosts(ctx: TrackerContext, lineage: Lineage) -> set[str]:
    """Includes the host of a stopped disk whose pool has failed."""
    volume, lost = lineage.current, {*ctx.gone}
    if volume and volume.is_closed and volume.hosts[0] not in lost:
        disk = await local_disk(ctx.calls, lineage, volume)
        lost.update(volume.hosts if disk and disk.unavailable else ())
    return lost


async def rescue_seals(ctx: TrackerContext, undos: Mapping[str, str]) -> None:
    """Promote the stale replicas of lost disks whose data is being discarded, as that would delete them.

    `undos` has the key of the command's undo record, by volume.
    """
    for name, lineage in (await read_named(ctx.calls, undos)).items():
        lost = await lost_hosts(ctx, lineage) if await local_seals(ctx.calls, [lineage]) else None
        if lost is not None and not await promote_replica(ctx.calls, lineage, lost):
            now = await read_lineage(ctx.calls, name)
            await promote_replica(ctx.calls, now, lost, behind=True, undo=undos[name])


class Unsealable(Exception):
    """The stopped disks of the volumes in `args` cannot be sealed on their hosts."""


class Sealing:
    """On exit, it deletes the seals that no checkpoint has got. `ready` has the ids by VM and volume."""

    def __init__(self, ctx: TrackerContext, note: str, *, temporary: bool) -> None:
        self._note = note
        self.memories: dict[str, str] = {}  # by VM: the volume for its memory
        self._ctx = ctx
        self._uncopied: set[str] = set()
        self._unused: dict[str, str] = {}
        self.temporary, self.upgraded = temporary, False
        self.ready: dict[str, dict[str, str]] = {}

    async def __aenter__(self) -> Self:
        self.upgraded = await all_upgraded(self._ctx.calls)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is None or isinstance(error, LucError):
            with suppress(LucError):  # they stay `pending`, for the next checkpoint
                await delete_seals(self._ctx.calls, self._unused, self._unused.values())
                await delete_memories(
                    self._ctx.calls, [it for vm, it in self.memories.items() if vm in self._unused]
                )

    async def prepare(self, ve: VirtualEnvironment, survey: Surveyed) -> None:
        """Record a seal for each disk that may get one."""
        where, asleep = locations(survey), ve.state is VeState.SLEEPING
        states = {it.state for it in instances_of(survey, ve.name).values()}
        if asleep and (not self.upgraded or states != {VmState.SLEEPING}):
            return
        vms = [vm for vm in ve.vms if self.temporary or keeps_seals(ve, vm, upgraded=self.upgraded)]

        async def add(vm: str, name: str) -> None:
            if seal := await self._add(name, where[vm], asleep=asleep and not self.temporary):
                self.ready.setdefault(vm, {})[name] = seal

        await together([partial(add, vm.id, name) for vm in vms for name in volumes_of([vm])], AT_ONCE)

    def prepare_memory(self) -> None:
        if self.upgraded and not self.temporary:
            self.memories = {
                vm: memory_volume(sealed(vm, it[vm])) for vm, it in self.ready.items() if vm in it
            }

    async def seal_stopped(self, names: Sequence[str], lineages: Mapping[str, Lineage]) -> dict[str, str]:
        """Seal those stopped disks that are on hosts, and return their references. Raises `Unsealable`."""
        ctx, found = self._ctx, {}
        current = {name: lineages[name].current for name in names if name in lineages}
        volumes = {name: volume for name, volume in current.items() if volume and volume.hosts}

        async def one(name: str, volume: Volume) -> None:
            if (
                not (volume.is_closed and (volume.replica or self.temporary or self.upgraded))
                or volume.hosts[0] in ctx.gone
            ):
                return
            seal = "" if lineages[name].busy or volume.reverting else await self._add(name, volume.hosts[0])
            if seal and await seal_stopped(
                ctx.calls, volume, seal, temporary=self.temporary, degraded=self.upgraded
            ):
                found[name] = sealed(name, seal)

        await together([partial(one, *each) for each in volumes.items()], AT_ONCE)
        if failed := volumes.keys() - found.keys():
            raise Unsealable(*failed)
        return found

    async def snapshot(self, name: str, host: str, make: Callable[[str], Awaitable[bool]]) -> str:
        """Have one disk sealed by `make`, without a checkpoint. Returns `NAME@NUMBER`, or "" if it is not."""
        calls, seal = self._ctx.calls, await self._add(name, host)

        def marked(it: Seal) -> Seal | None:
            if it.id == seal:
                return replace(it, standalone=True)
            return None if it.standalone and it.pending else it  # of an interrupted snapshot

        await change_seals(calls, [name], marked)
        if not (seal and await make(seal)):
            return ""
        await self.copy(disks := {name: sealed(name, seal)})
        shown = await self.number(disks)
        (after,) = await change_seals(
            calls, [name], lambda it: replace(it, pending=False) if it.id == seal else it
        )
        if seal not in after.seals:
            raise Occupied(name, f"another snapshot of {display_name(name)} came first")
        del self._unused[name]
        notify(self._ctx.world, after)
        return shown[name]

    async def _add(self, name: str, host: str, *, asleep: bool = False) -> str:
        """Record a new seal. Returns its id, or "" if the disk must be uploaded instead."""
        seal = self._unused[name] = new_seal_id(self._ctx.world.random)
        record = Seal(seal, (host,), pending=True, temporary=self.temporary)
        limit = inf if self.temporary else CHECKPOINTS_MAX
        with suppress(LucError):
            if await add_seal(self._ctx.calls, name, record, self._note, asleep=asleep, limit=limit):
                return seal
        return ""

    async def copy(self, disks: Mapping[str, str]) -> dict[str, int]:
        """Wait until the seals among `disks` and their memory have two copies, or no host takes them.

        Returns the `epochs` at its start.
        """
        if epochs := await self.epochs(disks):
            seals = seals_of(disks)
            await together([partial(self._copy, *it) for it in seals.items()], AT_ONCE)
            memories = (it for vm, it in self.memories.items() if vm in seals)
            await together([partial(self._copy_memory, it) for it in memories], AT_ONCE)
        return epochs

    async def epochs(self, disks: Mapping[str, str]) -> dict[str, int]:
        """The epochs of the volumes whose seals need a second copy."""
        seals = seals_of(disks) if self.upgraded and not self.temporary else {}
        lineages = await read_named(self._ctx.calls, seals) if seals else {}
        return {name: lineages[name].epoch if name in lineages else 0 for name in seals}

    async def _copy_memory(self, name: str) -> None:
        await self._copy(name, "")
        volume = (await read_lineage(self._ctx.calls, name)).current
        if not volume or volume.removed:
            raise OperationFailed(f"{display_name(name)} was lost with its host", hint="try again")

    async def _copy(self, name: str, seal: str) -> None:
        """The store is the last resort, as for a pool that only one host has."""
        ctx = self._ctx
        alone = sum(not member.witness for member in ctx.members) <= 1
        try:
            if await copy_seal(ctx.world, ctx.calls, name, seal, ctx.progress, lambda: ctx.gone, alone=alone):
                return
        except DiskChanged:
            await self._upload(name, seal)
            return
        if not (alone or self._uncopied):
            with suppress(Refused if seal else OperationFailed):  # it does not fit
                await self._upload(name, seal)
                return
        if not alone or await count_hosts(ctx.calls, {ctx.world.node, *ctx.gone}) > 1:
            await change(ctx.calls, name, partial(Lineage.with_uncopied, seal=seal or memory_seal(name)))
            self._uncopied.add(name)

    async def _upload(self, name: str, seal: str) -> None:
        ctx = self._ctx
        if not seal:
            await secure(ctx.world, ctx.calls, name, ctx.progress, ctx.gone, in_store=True)
            return
        for why in (await store_seals(ctx.calls, [name], ctx.progress, ctx.gone, [seal])).values():
            raise OperationFailed(f"the checkpoint was not recorded: {why}", hint="try again")

    def warn(self, subject: str) -> None:
        for name in sorted(self._uncopied):
            text = (
                f"{display_name(name)} is degraded: its checkpoint has one copy until another host takes it"
            )
            self._ctx.world.emit(EventKind.VOLUME_UNSAVED, subject, text)

    async def number(self, disks: Mapping[str, str]) -> dict[str, str]:
        """Give the seals among `disks` their version numbers. Returns `disks` with these."""
        calls, seals = self._ctx.calls, seals_of(disks)
        if self.temporary or not (seals and self.upgraded):
            return dict(disks)
        lineages = await together(
            [partial(number_seal, calls, *it, self._note) for it in seals.items()], AT_ONCE
        )
        return with_numbers(disks, {it.name: it for it in lineages})

    async def hand_over(self, checkpoint: VeCheckpoint) -> None:
        """Call this before the checkpoint is written, as a failed write may still take effect."""
        seals = seals_of(checkpoint.disks)
        for name, lineage in (await read_named(self._ctx.calls, seals)).items():
            if seals[name] not in lineage.seals:
                raise Occupied(checkpoint.ve.name, f"another checkpoint of {display_name(name)} came first")
        self._unused = {name: seal for name, seal in self._unused.items() if name not in seals}

    async def confirm(self, checkpoint: VeCheckpoint, before: Mapping[str, Lineage]) -> None:
        """Mark the seals as recorded, and delete those that interrupted checkpoints had left `before`.

        These can no longer be recorded, as this checkpoint has taken their number.
        """
        calls, own = self._ctx.calls, seals_of(checkpoint.disks)
        stale = {seal.id: name for name, it in before.items() for seal in it.seals.values() if seal.pending}
        used, known = {*own.values()}, {seal for name in own if name in before for seal in before[name].seals}
        for table in (CHECKPOINTS, PARKED, CHECKPOINTS) if stale else ():  # records move both ways
            for record in await table.records(calls):
                used.update(seals_of(table.value(record).disks).values())

        def settled(seal: Seal) -> Seal | None:
            if seal.id in used:
                return replace(seal, pending=False)
            replaced = seal.head and not self.temporary and seal.id in known
            return None if (seal.pending and seal.id in stale) or replaced else seal

        for lineage in await change_seals(calls, sorted({*own, *stale.values()}), settled):
            notify(self._ctx.world, lineage)
