"""API operations on hosts: invite, drain, remove."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from math import inf

from lucos.actors.ports import HYPERVISOR, AbortMigration
from lucos.agent import requests
from lucos.agent.asking import Emit, member_of, warn_of_overloads
from lucos.agent.config import TRANSPORT_PORT
from lucos.agent.disks import shares_images
from lucos.agent.joining.door import VALID_S
from lucos.agent.operations import Operations
from lucos.agent.protocol import DrainReport, Invitation, Outcome
from lucos.environments.messages import Evacuate
from lucos.environments.survey import locations, unknown
from lucos.errors import Refused
from lucos.model import VmState
from lucos.model.places import at_port
from lucos.networks.messages import NETWORKS, PORTS, TakePorts
from lucos.overlay.messages import MEMBERSHIP, Remove, Removed
from lucos.resources.messages import HOST, SetDraining, Snapshot, TakeSnapshot, VmView

REMOVAL_TIMEOUT_S = 10.0
EVACUATIONS_MAX = 3
DRAIN_IDLE_S = 300.0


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

    async def depart(self, request: requests.Depart) -> None:
        await self._check_empty()
        others = [node for node in self._agent.present() if node != self._agent.node]
        images = self._agent.disk_service
        if shares_images(self._agent.config) and not request.force:
            await asyncio.to_thread(images.hand_over, alone=not others)
        elif others and self._agent.config.images.offer and not request.force:
            raise Refused(
                f"{self._agent.node} keeps the images of this LUC: {', '.join(others)} could start no VM",
                hint="luc image export saves them; luc leave --force leaves anyway",
            )
        await self._agent.keeper.leave()
        # Drop the published ports now: their rules would otherwise outlive the agent.
        self._agent.runtime.deliver(NETWORKS, TakePorts((), {}), PORTS)
        self._agent.exclusion.close()
        await self._agent.roster.remove(self._agent.node, self._agent.node, time.time())

    async def remove(self, request: requests.Remove) -> None:
        node = request.node
        named = await self._agent.roster.knows(node)
        member = await member_of(self._agent, node)
        if not member and not named:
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
        await self._agent.roster.remove(node, self._agent.node, time.time())
        await asyncio.to_thread(self._agent.disk_service.forget_host, node)

    async def _check_empty(self) -> None:
        mine = (await self._survey()).snapshots.get(self._agent.node)
        if mine is not None and mine.vms:
            raise Refused(
                f"{self._agent.node} still runs {len(mine.vms)} VMs",
                hint=f"luc node drain {self._agent.node} moves them first",
            )

    async def _vms_on(self, node: str) -> set[str]:
        snapshots = (await self._survey()).snapshots
        if node not in snapshots:
            raise unknown("live node", node, snapshots)
        return {instance.spec.id for instance in snapshots[node].instances}

    async def drain(self, request: requests.Drain, emit: Emit) -> DrainReport:
        before = await self._vms_on(request.node)
        work = self._drained(request.node, before, request.wait, request.timeout_s)
        report: DrainReport = await self._narrated(emit, work, {request.node, *before})
        if report.moved:
            where = locations(await self._survey())
            await warn_of_overloads(self._agent, (where[vm] for vm in report.moved if vm in where), emit)
        return report

    async def _drained(self, node: str, before: set[str], wait: bool, timeout_s: float | None) -> DrainReport:
        queue = self._agent.events.follow()
        why, nowhere = "has not moved yet", False
        told: dict[str, str] = {}
        try:
            await self._executed(node, lambda c: SetDraining(c, True), 5.0)
            deadline_s = time.monotonic() + (DRAIN_IDLE_S if timeout_s is None else timeout_s)
            left = before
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
                    told = {view.instance.spec.id: _why_here(view) for view in snapshot.vms}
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
        moved = (outcome.node for outcome in found.values() if outcome.state == VmState.RUNNING)
        await warn_of_overloads(self._agent, moved, emit)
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


def _why_here(view: VmView) -> str:
    """Why a VM is still on a draining host, if the VM itself is the reason."""
    adopted = view.instance.spec.adopted
    return (adopted and adopted.stays) or (view.migrating_to and f"on its way to {view.migrating_to}")
