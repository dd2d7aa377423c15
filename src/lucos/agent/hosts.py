"""API operations on hosts: invite, drain, remove."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors.ports import HYPERVISOR, AbortMigration
from lucos.agent.asking import Emit, lineages_of, member_of, warn_of_overloads
from lucos.agent.config import TRANSPORT_PORT
from lucos.agent.disks import shares_images
from lucos.agent.joining.door import VALID_S
from lucos.agent.operations import Operations
from lucos.agent.replicas import FORCE, check_primaries, hand_replicas_over, warn_of_replicas
from lucos.api import requests
from lucos.api.answers import WARNING, DrainReport, Invitation, Outcome
from lucos.environments.messages import EmptyHost, Evacuate, ForgetHost
from lucos.environments.survey import locations, unknown
from lucos.errors import LucError, Refused, Unreachable
from lucos.model import Event, Instance, VmState
from lucos.model.moving import move_cost
from lucos.model.places import at_port
from lucos.networks.messages import NETWORKS, PORTS, TakePorts
from lucos.overlay.messages import MEMBERSHIP, Remove, Removed
from lucos.resources.messages import ENVIRONMENTS, HOST, SetDraining, Snapshot, TakeSnapshot, VmView
from lucos.volumes.messages import TendVolumes

REMOVAL_TIMEOUT_S = 10.0
EVACUATIONS_MAX = 3
DRAIN_IDLE_S = 300.0
LAST_LOOK_S = 2.0


class HostOperations(Operations):
    async def invite(self, _: requests.Invite) -> Invitation:
        token = await self._agent.door.invite()
        me = self._agent.config.agent
        place = me.listen
        if me.transport_port != TRANSPORT_PORT:
            place = at_port(place, me.transport_port)
        return Invitation(me.node, place, token, VALID_S)

    async def leave(self, _: requests.Leave) -> None:
        await self._check_empty()
        self._agent.stop_soon()

    async def depart(self, request: requests.Depart, emit: Emit) -> None:
        await self._check_empty()
        me = self._agent.node
        others = [node for node in self._agent.present() if node != me]
        images = self._agent.disk_service
        if (
            others
            and self._agent.config.images.offer
            and not (request.force or shares_images(self._agent.config))
        ):
            raise Refused(
                f"{me} keeps the images of this LUC: {', '.join(others)} could start no VM",
                hint="luc image export saves them; luc leave --force leaves anyway",
            )
        try:
            if not request.force:
                await self._hand_disks_over(emit)
                if shares_images(self._agent.config):
                    await asyncio.to_thread(images.hand_over, alone=not others)
                await self._check_empty()
            await self._agent.keeper.leave()
        except LucError:
            self._agent.mark_leaving(False)
            raise
        if others:
            with suppress(LucError):  # luc node remove does the same
                await self._managed(emit, partial(ForgetHost, node=me), {me})
                await asyncio.to_thread(images.forget_host, me)
        # Drop the published ports now: their rules would otherwise outlive the agent.
        self._agent.runtime.deliver(NETWORKS, TakePorts((), {}), PORTS)
        self._agent.exclusion.close()
        await self._agent.roster.remove(me, me, time.time())

    async def _hand_disks_over(self, emit: Emit) -> None:
        """Wait until this host has no disk and no replica. Raises `Refused` if it cannot go safely."""
        me = self._agent.node
        check_primaries(me, await self._survey(), await lineages_of(self._agent))
        await self._executed(me, lambda c: SetDraining(c, True), 5.0)
        try:
            await hand_replicas_over(self._agent, emit)
        except Refused as error:
            error.hint = f"{me} stays drained; {error.hint}"
            raise
        for stuck in await self._managed(emit, partial(EmptyHost, node=me, evacuate=True), {me}):
            raise Refused(stuck.error, hint=f"{me} stays drained; repeat this later, or: {FORCE}")

    async def remove(self, request: requests.Remove, emit: Emit) -> None:
        node = request.node
        named = await self._agent.roster.knows(node)
        member = await member_of(self._agent, node)
        if not member and not named:
            # A host of an earlier release may have removed it, or it has left without its LUC.
            lineages = (await lineages_of(self._agent)).values()
            if not any(node in volume.hosts for lineage in lineages for volume in lineage.volumes):
                raise unknown("host", node, {member.node for member in self._agent.members()})
        if node == self._agent.node:
            raise Refused(f"{node} cannot remove itself", hint=f"run luc leave on {node}")
        if member:
            answer = await self._agent.runtime.ask(MEMBERSHIP, lambda c: Remove(c, node), REMOVAL_TIMEOUT_S)
            assert isinstance(answer, Removed)
            if not answer.ok:
                raise Refused(
                    answer.error, hint=f"for a live host: luc node drain {node}, then luc leave on it"
                )
        await self._agent.keeper.remove(node)
        await self._managed(emit, partial(ForgetHost, node=node), {node})
        await self._agent.roster.remove(node, self._agent.node, time.time())
        await asyncio.to_thread(self._agent.disk_service.forget_host, node)
        self._agent.runtime.deliver(ENVIRONMENTS, TendVolumes(), HOST)  # frees what no volume waits for

    async def _check_empty(self) -> None:
        mine = (await self._survey()).snapshots.get(self._agent.node)
        if mine is not None and (vms := _vms_here(mine)):
            raise Refused(
                f"{self._agent.node} still runs {len(vms)} VMs",
                hint=f"luc node drain {self._agent.node} moves them first",
            )

    async def _vms_on(self, node: str) -> dict[str, Instance]:
        snapshots = (await self._survey()).snapshots
        if node not in snapshots:
            raise unknown("live node", node, snapshots)
        return {instance.spec.id: instance for instance in snapshots[node].instances}

    async def drain(self, request: requests.Drain, emit: Emit) -> DrainReport:
        before, began_s = await self._vms_on(request.node), asyncio.get_running_loop().time()
        work = self._drained(request.node, set(before), request.wait, request.timeout_s)
        report: DrainReport = await self._narrated(emit, work, {request.node, *before})
        if request.wait:
            spent_s = asyncio.get_running_loop().time() - began_s
            left_s = None if request.timeout_s is None else max(request.timeout_s - spent_s, LAST_LOOK_S)
            stuck = await self._disks_gone(request.node, left_s, emit)
            report = DrainReport(
                report.node, tuple(vm for vm in report.moved if vm not in stuck), stuck | report.stuck
            )
        survey = await self._survey()
        await warn_of_replicas(self._agent, survey, request.node, emit)
        if report.moved:
            where = locations(survey)
            await warn_of_overloads(self._agent, (where[vm] for vm in report.moved if vm in where), emit)
            copied = {vm: move_cost(before[vm], where.get(vm, "")).disk_mib for vm in report.moved}
            report = replace(report, disk_mib={vm: mib for vm, mib in copied.items() if mib})
        return report

    async def _disks_gone(self, node: str, limit_s: float | None, emit: Emit) -> dict[str, str]:
        """Wait until a drained host has only the disks of its VMs. Returns why others are still there."""
        snapshot = (await self._survey()).snapshots.get(node)
        if snapshot and not snapshot.tracks:
            text = f"{node} runs an earlier release, and may have parts of disks: upgrade it before it leaves"
            await emit(Event(time.time(), node, WARNING, node, text))
            return {}
        try:
            stuck = await self._managed(emit, partial(EmptyHost, node=node, evacuate=True), {node}, limit_s)
        except Unreachable as error:
            return {"disks": error.message}
        return {outcome.vm: outcome.error for outcome in stuck}

    async def _drained(self, node: str, before: set[str], wait: bool, timeout_s: float | None) -> DrainReport:
        queue = self._agent.events.follow()
        why, nowhere = "has not moved yet", False
        told: dict[str, str] = {}
        try:
            await self._executed(node, lambda c: SetDraining(c, True), 5.0)
            deadline_s = time.monotonic() + (DRAIN_IDLE_S if timeout_s is None else timeout_s)
            snapshot = (await self._survey()).snapshots.get(node) if wait else None
            left = before | set(_vms_here(snapshot) if snapshot else ())
            while wait and left and time.monotonic() < deadline_s and not nowhere:
                try:
                    event = await asyncio.wait_for(queue.get(), 1.0)
                    if event.kind == "violation.unresolved" and event.subject == node:
                        if event.data.get("no_drain"):  # the end of a search that began before the drain
                            continue
                        why, nowhere = event.text, bool(event.data.get("nowhere"))
                    elif event.kind not in ("migration.end", "vm.left"):
                        continue
                except TimeoutError:
                    pass
                if snapshot := (await self._survey()).snapshots.get(node):
                    told = _vms_here(snapshot)
                    left = set(told)
                    if timeout_s is None and any(view.migrating_to for view in snapshot.vms):
                        deadline_s = time.monotonic() + DRAIN_IDLE_S
        finally:
            self._agent.events.unfollow(queue)
        stuck = {vm: told.get(vm) or why for vm in sorted(left)} if wait else {}
        return DrainReport(node, tuple(sorted(before - left)), stuck)

    async def undrain(self, request: requests.Undrain) -> None:
        await self._vms_on(request.node)
        await self._executed(request.node, lambda c: SetDraining(c, False), 5.0)

    async def evacuate(self, request: requests.Evacuate, emit: Emit) -> list[Outcome]:
        move_s = inf if request.move_s is None else request.move_s
        snapshot = await self._snapshot()
        about = {instance.spec.id for instance in snapshot.instances}
        limit = asyncio.create_task(self._end_migrations(move_s))
        found: dict[str, Outcome] = {}
        try:
            for number in range(EVACUATIONS_MAX):
                question = partial(Evacuate, move_s=0.0 if number else move_s)
                outcomes = await self._managed(emit, question, about)
                found |= {outcome.vm: outcome for outcome in outcomes}
                if all(outcome.ok for outcome in outcomes):
                    break
                await asyncio.sleep(1.0)  # a VM was busy with another action
        finally:
            limit.cancel()
        me = self._agent.node
        try:
            stuck = await self._managed(emit, partial(EmptyHost, node=me), {me})
        except LucError as error:
            why = f"it may have parts of disks that no other host has: {error.message}"
            stuck = [Outcome(me, False, error=why)]
        for outcome in stuck:
            await emit(Event(time.time(), me, WARNING, outcome.vm, outcome.error))
        moved = (outcome.node for outcome in found.values() if outcome.state == VmState.RUNNING)
        await warn_of_overloads(self._agent, moved, emit)
        with suppress(LucError):  # all hosts may be shutting down
            await warn_of_replicas(self._agent, await self._survey(), me, emit)
        return list(found.values())

    async def _snapshot(self) -> Snapshot:
        answer = await self._agent.runtime.ask(HOST, TakeSnapshot, 5.0)
        assert isinstance(answer, Snapshot)
        return answer

    async def _end_migrations(self, after_s: float) -> None:
        """Abort the migrations that are still running after `after_s`."""
        await asyncio.sleep(after_s)
        for view in (await self._snapshot()).vms:
            if view.migrating_to:
                self._agent.runtime.deliver(HYPERVISOR, AbortMigration(view.instance.spec.id), HOST)


def _vms_here(snapshot: Snapshot) -> dict[str, str]:
    """The VMs that keep a host from being empty, each with the reason if it is known."""
    coming = dict.fromkeys((*snapshot.starting, *snapshot.incoming), "it is about to run there")
    return coming | {view.instance.spec.id: _why_here(view) for view in snapshot.vms}


def _why_here(view: VmView) -> str:
    """Why a VM is still on a draining host, if the VM itself is the reason."""
    adopted = view.instance.spec.adopted
    return (adopted and adopted.stays) or (view.migrating_to and f"on its way to {view.migrating_to}")
