"""Promotes the replica of a stopped disk whose host is lost. Its new host then makes another replica.

The steps are those of a start: reserve the disk's name, have the store promote the replica, and record that.
A disk in the trash with the only copy of a checkpoint gets a twin. A lost twin is awaited as long.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext, suppress
from functools import partial

from lucos.actors import perform
from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import LucError, Refused
from lucos.environments.context import TrackerContext
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.disk_claims import read_disks
from lucos.environments.workflows.disks.drain import add_twin
from lucos.model import VmSpec
from lucos.model.entities import pools_of
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import memory_seal, memory_volume
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.records import change, change_image, look_up, read_lineage
from lucos.volumes.transfers import notify

LOST_S = 1800.0
"""How long an unreachable host is awaited, unless it is removed."""


class Promoter:
    def __init__(self, ctx: TrackerContext) -> None:
        self._ctx = ctx
        self._absent_s: dict[str, float] = {}  # by host: since when each pass has missed it
        self._busy, self._passed_s = False, 0.0
        self._copying = False

    async def tend(self, lineages: Mapping[str, Lineage]) -> None:
        if self._busy:
            return
        if self._ctx.world.now_s() > self._passed_s + LOST_S / 2:  # the hosts may have been back meanwhile
            self._absent_s = {}
        self._busy = True
        with suppress(LucError):  # the next pass retries
            await self._tend(lineages)
        self._busy, self._passed_s = False, self._ctx.world.now_s()

    async def _tend(self, lineages: Mapping[str, Lineage]) -> None:
        ctx, before, self._absent_s = self._ctx, self._absent_s, {}
        present = {member.node for member in ctx.members}
        volumes = {
            name: it
            for name, lineage in lineages.items()
            if (it := lineage.current) and it.replicated and not (it.fresh or it.asleep or it.reverting)
            if it.is_closed or (it.state is VolumeState.LOST and it.removed)
            if it.heir or present.isdisjoint(it.hosts)
        }
        lone = [
            (lineage, it, hosts - present)
            for lineage in lineages.values()
            for it in lineage.trash
            if it.is_trashed_whole and (hosts := lineage.degraded_hosts(it, present))
        ]
        if not (volumes or lone):
            return
        survey, now_s = await ctx.survey(), ctx.world.now_s()
        absent = {host for it in volumes.values() for host in it.hosts}.union(*(hosts for *_, hosts in lone))
        absent -= survey.snapshots.keys()
        self._absent_s = {host: before.get(host, now_s) for host in absent}
        nodes = [it.node for it in survey.snapshots.values() if not it.node.witness]
        # With one host left, a promotion gains no copy, and costs a full one when the other host returns.
        lost = {host for host in absent if now_s >= self._absent_s[host] + LOST_S and len(nodes) > 1}
        if not self._copying and len(nodes) > 1:
            perform(self._add_twins([(each.name, it) for each, it, hosts in lone if hosts <= lost]))
        # A shared pool loses no copy with a host, and a promotion there may copy the whole disk.
        shared = {pool for node in nodes for pool in node.shared_pools or ()}
        owners: list[tuple[VmSpec | None, Mapping[str, object]]] = [
            (None, {it.disk.kept: it.disk.pool for it in (await read_disks(ctx)).values() if not it.vm}),
            *((vm, pools_of([vm])) for ve in survey.ves for vm in ve.vms if vm.id in ve.off),
        ]
        for each in await CHECKPOINTS.values(ctx.calls) if any(map(memory_seal, volumes)) else ():
            owners += [(vm, {memory_volume(each.disks.get(vm.id, "")): vm.pool_of()}) for vm in each.ve.vms]
        for vm, pools in owners:
            for name, pool in pools.items():
                if name in volumes and pool not in shared:
                    with suppress(LucError):  # the volume stays degraded, and the next pass retries
                        await self._promote(vm, lineages[name], is_lost=lost.issuperset(volumes[name].hosts))

    async def _add_twins(self, volumes: list[tuple[str, Volume]]) -> None:
        """The copies may take hours, for which no promotion waits."""
        ctx, self._copying = self._ctx, True
        for name, seen in volumes:
            with suppress(LucError):  # the next pass retries
                survey, lineage = (
                    await ctx.survey(),
                    await read_lineage(ctx.calls, name),
                )
                if (
                    (now := lineage.find(seen.id))
                    and now.is_trashed_whole
                    and now.hosts[0] in survey.snapshots
                ):
                    await add_twin(ctx, survey, lineage, now)
        self._copying = False

    async def _promote(self, vm: VmSpec | None, seen: Lineage, *, is_lost: bool) -> None:
        calls, name, volume = self._ctx.calls, seen.name, seen.current
        if not (volume and (is_lost or volume.heir)):
            return
        image = (await look_up(calls, [name])).images[name]
        interrupted = volume.heir and image.writer == volume.heir
        if not (image.open and (interrupted or (is_lost and image.replica))):
            return

        def reserve(lineage: Lineage) -> Lineage:
            if lineage.current != volume or lineage.busy or lineage.handover:
                raise Refused(f"{display_name(name)} has changed meanwhile")
            return lineage.with_heir().with_current(other_site=bool(vm and vm.other_site))

        async with self._ctx.lock(vm.ve) if vm else nullcontext():
            reserved = (await change(calls, name, reserve)).current
            assert reserved
            for host in (
                await change_image(calls, ImageTask(Verb.PROMOTE, name, fence=reserved.heir))
            ).images:
                promoted = partial(Lineage.promoted, heir=reserved.heir, node=host)
                notify(self._ctx.world, await change(calls, name, promoted))
