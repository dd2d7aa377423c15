"""The steps of the hand-over, on an agent's registry, trackers and site link."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from secrets import token_hex

import msgspec
from msgspec.structs import replace

from lucos.actors.crossing import Arrival, ContinueVm, SendVm
from lucos.actors.ports import HYPERVISOR
from lucos.common.clock import now_s
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.common.plain import one_line
from lucos.common.streams import ByteStream
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.federation.link import read_message
from lucos.control.federation.service import CALL_S, REQUEST_S
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.durability import volumes_of
from lucos.environments.handover import ApplyMove, BootArrival
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.moves import MOVES, Move
from lucos.environments.records.spans import SPANS, begin_move, described, end_move
from lucos.environments.records.ves import VES
from lucos.model import Kill, VmState
from lucos.model.events import EventKind
from lucos.networks.messages import NETWORKS, Departed
from lucos.registry.client import update
from lucos.resources.messages import HANDOVER, HOST, Execute
from lucos.sites.cargo import steps as cargo
from lucos.sites.handover.admission import arriving_spec, lacks_generation_ids, leftovers_of
from lucos.sites.handover.messages import IS_OPEN, OFFER, TELL, Accepted, Decision, Inquiry, Offer
from lucos.volumes.handover import Handover
from lucos.volumes.lineage import Lineage
from lucos.volumes.records import VOLUMES, key_of

WARM_S = REQUEST_S / 4
"""How often the source renews the connection that waits for its decision."""
WARM_ANSWER_S = 2.0


class AgentCell:
    """A `protocol.Cell`."""

    def __init__(self, agent: AgentComponents, vm: str, *, is_cold: bool = False) -> None:
        self._agent, self._vm, self._is_cold = agent, vm, is_cold

    async def change_move(self, change: Callable[[Move | None], Move | None]) -> Move | None:
        return await MOVES.update(self._agent, self._vm, change)

    async def change_handover(self, change: Callable[[Handover | None], Handover | None]) -> Handover | None:
        def changed(lineage: Lineage | None) -> Lineage | None:
            if lineage is None and change(None):
                if self._is_cold:  # a fresh disk has no record while its VM is stopped
                    return Lineage(self._vm, token_hex(6), handover=change(None))
                hint = f"luc stop {self._vm} and luc start {self._vm} record the disk"
                raise Refused(f"an earlier release started {self._vm}, whose disk has no record", hint=hint)
            after = lineage and replace(lineage, handover=change(lineage.handover))
            return after if after and (after.handover or after.volumes or after.tasks) else None

        lineage = await update(self._agent, key_of(self._vm), Lineage, changed)
        return lineage.handover if lineage else None

    async def update_part(self, move: Move) -> None:
        await call(self._agent, ENVIRONMENTS, partial(ApplyMove, move=move), ACTION_TIMEOUT_S)

    async def unlock(self, move: Move) -> None:
        await end_move(self._agent, move.vm)

    async def is_peer_lost(self, move: Move) -> bool:
        span = await SPANS.get(self._agent, ve_of(move.vm))
        return span is None or move.peer not in span.members  # no span ends while a move has its lock

    async def tell(self, move: Move, given: bool) -> None:
        await self._tell(move.peer, Decision(move.vm, move.key, given, wait=move.owner is not None))

    async def _tell(self, peer: str, decision: Decision) -> str:
        return await self._agent.sites.call(peer, TELL, decision, str)

    async def is_open_at_source(self, move: Move) -> bool:
        return await self._agent.sites.call(move.peer, IS_OPEN, Inquiry(move.vm, move.key), bool)

    async def run_guest(self, move: Move) -> None:
        if move.is_cold:
            return
        await call(self._agent, HYPERVISOR, partial(ContinueVm, vm=move.vm, key=move.key), ACTION_TIMEOUT_S)

    async def release(self, move: Move) -> None:
        try:
            with suppress(UnknownObject):
                await self.run_guest(move)
        except Refused:
            if not (move.incoming and await self.is_peer_lost(move)):
                raise
            await self.kill(move)  # a faulty source has committed an incomplete transfer

    async def release_if_complete(self, move: Move) -> bool:
        if not await SPANS.record(self._agent, ve_of(move.vm)):
            return False
        if move.is_cold:
            return await cargo.is_complete(self._agent, move)
        try:
            await self.run_guest(move)
        except (UnknownObject, Refused):
            return False
        return True

    async def kill(self, move: Move) -> None:
        if move.is_cold:
            return
        part = await VES.get(self._agent, ve_of(move.vm))
        if move.incoming and part and any(vm.id == move.vm for vm in part.vms):
            return  # the peer has offered a VM that this cell owns
        cause = (
            f"this copy is not needed: the VM {'stays in' if move.incoming else 'migrated to'} {move.peer}"
        )
        order = partial(Execute, action=Kill(move.vm, move.host), cause=cause)
        with suppress(UnknownObject):
            await call(self._agent, HOST, order, ACTION_TIMEOUT_S)


class TargetCell(AgentCell):
    def __init__(self, agent: AgentComponents, offer: Offer) -> None:
        super().__init__(agent, offer.vm)
        self._offer = offer

    async def boot_held(self, move: Move) -> None:
        offer = self._offer
        span = await begin_move(self._agent, move.vm, offer.span_id, offer.revision, move.peer)
        spec = arriving_spec(span, offer)
        leftovers = await leftovers_of(self._agent, spec, span.id)
        arrival = Arrival(move.key, move.peer, offer.machine, leftovers.get(move.host, {}))
        boot = partial(BootArrival, spec=spec, arrival=None if move.is_cold else arrival)
        boot = partial(boot, overbook=offer.overbook, disk_tags=offer.disk_tags)
        await call(self._agent, ENVIRONMENTS, boot, ACTION_TIMEOUT_S)


class SourceCell(AgentCell):
    """One attempt. `trouble` is the target's answer to the commit, once the target has answered."""

    def __init__(self, agent: AgentComponents, offer: Offer, on_start: Callable[[], None]) -> None:
        super().__init__(agent, offer.vm, is_cold=offer.stopped)
        self._offer, self._on_start = offer, on_start
        self._warm: ByteStream | None = None
        self._paused_s = 0.0
        self.accepted = Accepted("")
        self.given = False
        self.trouble: str | None = None
        self.downtime_ms = 0.0

    @property
    def host(self) -> str:
        return self.accepted.host

    async def offer(self, move: Move) -> None:
        await begin_move(self._agent, move.vm, self._offer.span_id, self._offer.revision, move.peer)
        self.accepted = await self._agent.sites.call(move.peer, OFFER, self._offer, Accepted, REQUEST_S)
        if self._offer.machine.generation_id and self.accepted.lacks is None:
            raise lacks_generation_ids(move.peer, move.vm)

    async def send(self, move: Move) -> None:
        self._on_start()
        await (self._send_disks(move) if move.is_cold else self._send_guest(move))

    async def _send_disks(self, move: Move) -> None:
        async def report(_subject: str, text: str) -> None:
            self._agent.runtime.emit(EventKind.MIGRATION_PROGRESS, move.vm, text, {})

        before = await self._stopped_volumes()
        await cargo.send_stopped(self._agent, move, self.host, report)
        if await self._stopped_volumes() - before:
            raise Refused(f"another command has changed the disks of {move.vm}")

    async def _stopped_volumes(self) -> set[tuple[str, bool]]:
        """The ids of the VM's volumes, and whether each is in the trash. To replace data adds an entry.

        The disk that an upload has left is no change: a standby copy or a backup may upload at any time.
        Raises if the VM has started before the offer. A later start removes the offer.
        """
        agent, vm = self._agent, self._vm
        span, part = await SPANS.get(agent, ve_of(vm)), await VES.get(agent, ve_of(vm))
        if not (span and part and vm in part.off and described(span.spec(vm)) in map(described, part.vms)):
            raise Refused(f"another command has started or changed {vm}")
        lineages = [await VOLUMES.get(agent, f"{name}/") for name in volumes_of([span.spec(vm)])]
        return {
            (volume.id, bool(volume.why))
            for lineage in filter(None, lineages)
            for volume in lineage.volumes
            if not lineage.is_spare(volume)
        }

    async def _send_guest(self, move: Move) -> None:
        warming = asyncio.create_task(self._keep_warm(move.peer))
        order = partial(SendVm, vm=move.vm, key=move.key, cell=move.peer, host=self.host)
        try:
            order = partial(order, automatic=not self._offer.by_user)
            sent = await call(self._agent, HOST, order, ACTION_TIMEOUT_S)
        finally:
            warming.cancel()
        self._paused_s = now_s() - sent.downtime_ms / 1000

    async def _keep_warm(self, peer: str) -> None:
        """Connect in advance: a handshake would add three round trips to the guest's pause."""
        while True:
            with suppress(LucError, TimeoutError):
                async with asyncio.timeout(CALL_S):
                    await self.replace_connection(await self._agent.sites.open(peer, TELL))
            await asyncio.sleep(WARM_S)

    async def replace_connection(self, stream: ByteStream | None) -> None:
        old, self._warm = self._warm, stream
        if old:
            await old.close()

    async def _tell(self, peer: str, decision: Decision) -> str:
        if decision.wait:
            return await super()._tell(peer, decision)
        self.given, trouble = True, None
        self._agent.runtime.deliver(NETWORKS, Departed(self._vm), HANDOVER)
        if self._warm:
            with suppress(LucError, TimeoutError):
                async with asyncio.timeout(WARM_ANSWER_S):
                    await self._warm.write(msgspec.json.encode(decision))
                    await self._warm.finish()
                    trouble = await read_message(self._warm, str)
        self.trouble = one_line(await super()._tell(peer, decision) if trouble is None else trouble)[:300]
        if self._offer.state is VmState.RUNNING:
            self.downtime_ms = 1000 * (now_s() - self._paused_s)
        return self.trouble
