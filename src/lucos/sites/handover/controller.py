"""Runs the hand-overs of this host, answers other cells, and resumes interrupted hand-overs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from msgspec.structs import replace

from lucos.actors import address
from lucos.cluster.etcd.member import authority_key
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import Busy, LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.control.calls import Handlers, call, sending_as, serve
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.roster import REMOVED
from lucos.environments.messages import Managed, MigrateToSite
from lucos.environments.name_lookup import ve_of
from lucos.environments.near.messages import FindRemoteUsers
from lucos.environments.records.moves import MOVES, Move, Owner
from lucos.environments.records.spans import SPANS, record_home, shared_with
from lucos.model import Detail, Outcome
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.resources.messages import HANDOVER, SiteFull
from lucos.sites.cargo.channel import CARGO, serve_cargo
from lucos.sites.handover import protocol
from lucos.sites.handover.admission import (
    acceptance,
    check_offer,
    consequences,
    hosts_for,
    offer_for,
    quota_for,
)
from lucos.sites.handover.automatic import (
    ECHO,
    PROBE,
    USERS,
    UsersQuery,
    echo,
    own_users,
    remote_users,
    take_probe,
)
from lucos.sites.handover.cells import AgentCell, SourceCell, TargetCell
from lucos.sites.handover.messages import (
    CHECK,
    IS_OPEN,
    OFFER,
    SHRINK,
    STANDING,
    TELL,
    Accepted,
    AdmitOffer,
    ArrivalBroken,
    Decision,
    Inquiry,
    Offer,
    SettleMove,
    SpanQuery,
)
from lucos.sites.handover.overflow import Homecoming, Overflow
from lucos.sites.handover.protocol import Role
from lucos.sites.handover.span_cell import shrink_for, shrink_span, standing_of

PERIOD_S = 5.0
SHRINK_S = 30.0
SILENCE_S = 5.0
UNDER_WAY_S = 2.0

log = logging.getLogger("lucos.sites")


class SiteHandover(Controller):
    """Every host serves requests. The few hosts with the CA key also poll for unfinished moves."""

    name = "site-handover"
    period_s = PERIOD_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._locks = WeakValueDictionary[str, asyncio.Lock]()
        self._quotas: dict[str, AsyncExitStack] = {}  # by key
        self._tasks: dict[object, asyncio.Task[None]] = {}
        self._overflow = Overflow(agent, self._migrate)
        self._homecoming = Homecoming(agent, self._migrate)
        agent.sites.answer(CHECK, Offer, partial(hosts_for, agent, dry_run=True))
        agent.sites.answer(STANDING, SpanQuery, partial(standing_of, agent))
        agent.sites.answer(SHRINK, SpanQuery, partial(shrink_for, agent))
        agent.sites.answer(OFFER, Offer, self._offered)
        agent.sites.answer(TELL, Decision, self._told)
        agent.sites.answer(IS_OPEN, Inquiry, lambda _, it: protocol.is_open(AgentCell(agent, it.vm), it.key))
        agent.sites.answer(USERS, UsersQuery, partial(own_users, agent))
        agent.sites.serve(CARGO, partial(serve_cargo, agent))
        agent.sites.serve(ECHO, echo)
        agent.sites.serve(PROBE, take_probe)

    def start(self) -> None:
        super().start()
        long = MigrateToSite, AdmitOffer, SettleMove
        handlers: Handlers = {
            **dict.fromkeys(long, self._answer),
            ArrivalBroken: lambda arrival, _: self._once(arrival, partial(self._abandon, arrival)),
            FindRemoteUsers: partial(remote_users, self._agent),
            SiteFull: self._relieve,
        }
        receive = serve(
            sending_as(self._agent, HANDOVER), handlers, self.spawn, dict.fromkeys(long, UNDER_WAY_S)
        )
        self._agent.runtime.register_port(HANDOVER, lambda *mail: receive(*mail) if self.running else None)

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated

    async def step(self) -> None:
        self._once(Homecoming, self._homecoming.poll)
        if authority_key(self._agent.config).exists():
            for move in await MOVES.values(self._agent):
                self._once(move.key, partial(self._remind, move))
            self._once(SHRINK, self._shrink_spans)

    async def _shrink_spans(self) -> None:
        """Waits first: the command that has recorded a span needs a moment to take its lease."""
        spans = [span for span in await SPANS.values(self._agent) if span.temporary or span.deleted]
        await asyncio.sleep(SHRINK_S)
        for span in spans:
            self._once((SHRINK, span.ve.name), partial(shrink_span, self._agent, span.ve.name, span.revision))

    def _once(self, name: object, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start `work`, unless the work of that name is still running. The next period retries a failure."""

        async def run() -> None:
            try:
                await work()
            except LucError as error:
                log.info("a migration between sites waits: %s", error)
            finally:
                del self._tasks[name]

        if name not in self._tasks:
            self._tasks[name] = self.spawn(run())

    def _lock(self, vm: str) -> asyncio.Lock:
        return self._locks.setdefault(vm, asyncio.Lock())

    def _relieve(self, _message: SiteFull, _sender: str) -> None:
        if self._agent.sites.federated:
            self._once(SiteFull, self._overflow.relieve)

    async def _answer(self, request: MigrateToSite | AdmitOffer | SettleMove, _sender: str) -> Managed:
        if isinstance(request, MigrateToSite):
            return Managed(request.call_id, (await self._migrate(request),))
        await (self._admit(request) if isinstance(request, AdmitOffer) else self._resume(request))
        return Managed(request.call_id)

    # --- the source ---------------------------------------------------------------------------------------

    async def _migrate(self, request: MigrateToSite) -> Outcome:
        """Raises if no transfer has started."""
        agent, vm, began_s = self._agent, request.vm, now_s()
        peer, error = agent.sites.cell_of(request.site).name, ""
        offer = await offer_for(agent, request, peer)
        if offer.needs:
            await check_offer(agent, peer, offer)
        move = Move(vm, offer.key, peer, agent.node, state=offer.state)
        spec = (await shared_with(agent, ve_of(vm), offer.span_id, peer)).spec(vm)

        def emit(kind: EventKind, text: str, **data: Detail) -> None:
            data |= {"source": agent.node, "destination": f"{peer}/{cell.host}", "reason": request.cause}
            data |= {BY: request.by} if request.by else {}
            agent.runtime.emit(kind, vm, f"{agent.node} -> {peer}/{cell.host}: {text}", data)

        cell = SourceCell(agent, offer, partial(emit, EventKind.MIGRATION_START, request.cause))
        if (lock := self._lock(vm)).locked():
            raise Busy(f"{vm} is migrating between sites", hint="try again when that has ended")
        async with lock, AsyncExitStack() as stack:
            stack.push_async_callback(cell.replace_connection, None)
            try:
                await protocol.depart(cell, move)
            except LucError as failure:
                if not cell.host:
                    raise
                error = failure.message
            with suppress(LucError):
                await protocol.settle(cell, move.key, Role.HOST)
        there, duration_s = f"{peer}/{cell.host}", now_s() - began_s
        note = "; ".join(consequences(spec, offer, cell.accepted, peer)) if cell.given else ""
        if cell.trouble == "":
            text = f"done after {duration_s:.1f} s, frozen for {cell.downtime_ms:.0f} ms"
            emit(EventKind.MIGRATION_END, text, duration_s=duration_s, downtime_ms=cell.downtime_ms)
            return Outcome(vm, True, move.state, there, "", duration_s, cell.downtime_ms, note=note)
        if cell.trouble:
            error = f"it belongs to {peer} now, but {cell.trouble}; luc ps shows its state"
        elif cell.given or not error:
            error = f"it belongs to {peer} now, and stays paused until {peer} learns that; see luc doctor"
        emit(EventKind.MIGRATION_FAILED, error)
        return Outcome(vm, False, "", there if cell.given else agent.node, error, duration_s, note=note)

    # --- the target ---------------------------------------------------------------------------------------

    async def _offered(self, peer: str, offer: Offer) -> Accepted:
        admit = partial(AdmitOffer, peer=peer, offer=offer)
        *others, last = await acceptance(self._agent, peer, offer, await hosts_for(self._agent, peer, offer))
        await record_home(self._agent, offer.vm, offer.home and replace(offer.home, arrived_s=unix_s()))
        for answer in others:
            with suppress(Refused):
                await call(self._agent, address(answer.host, HANDOVER), admit, SILENCE_S)
                return answer
        await call(self._agent, address(last.host, HANDOVER), admit, SILENCE_S)
        return last

    async def _admit(self, request: AdmitOffer) -> None:
        agent, offer = self._agent, request.offer
        move = Move(
            offer.vm,
            offer.key,
            request.peer,
            agent.node,
            True,
            state=offer.state,
            generation_id=offer.generation_id,
            slots=offer.slots,
        )
        async with self._lock(move.vm), AsyncExitStack() as quota:
            await quota.enter_async_context(await quota_for(agent, request.peer, offer))
            try:
                await protocol.arrive(TargetCell(agent, offer), move)
            except LucError:
                with suppress(LucError):
                    await self._settle(move)
                raise
            self._quotas[move.key] = quota.pop_all()

    async def _told(self, peer: str, decision: Decision) -> str:
        move = await protocol.learn(AgentCell(self._agent, decision.vm), peer, decision.key, decision.given)
        try:
            if move:
                settle = partial(SettleMove, move=move, wait=decision.wait)
                await call(self._agent, address(move.host, HANDOVER), settle, SILENCE_S)
        except LucError as error:
            return error.message
        return ""

    async def _abandon(self, arrival: ArrivalBroken) -> None:
        """The source cannot commit, so a cut need not keep the VM's memory and the VE reserved."""
        await protocol.learn(AgentCell(self._agent, arrival.vm), arrival.peer, arrival.key, False)

    # --- resumption ---------------------------------------------------------------------------------------

    async def _remind(self, move: Move) -> None:
        agent = self._agent
        try:
            # A short stall of the host must not abort a transfer of hours.
            await call(agent, address(move.host, HANDOVER), partial(SettleMove, move=move), 2 * SILENCE_S)
        except Unreachable:
            removed = await REMOVED.record(agent, move.host) and not await agent.roster.knows(move.host)
            role = Role.FOR_REMOVED if removed else Role.FOR_SILENT
            await protocol.settle(AgentCell(agent, move.vm), move.key, role)

    async def _resume(self, request: SettleMove) -> None:
        move = request.move

        async def settle(pause_s: float) -> None:
            async with self._lock(move.vm):
                await self._settle(move)
            await asyncio.sleep(pause_s)  # several hosts send reminders

        if request.wait:
            return await settle(0.0)
        try:
            if move.incoming and move.owner is Owner.HERE and not move.applied:
                # Without the lock, whose holder may be waiting for the WAN.
                await AgentCell(self._agent, move.vm).run_guest(move)
        except UnknownObject:
            raise OperationFailed(
                f"{move.host} has lost its memory, so it must boot from its disks"
            ) from None
        finally:
            self._once(move, partial(settle, PERIOD_S))

    async def _settle(self, move: Move) -> None:
        """The caller holds the VM's lock. One offer may have had moves on several hosts in turn."""
        agent = self._agent
        now = await MOVES.get(agent, move.vm)
        own = now and (now.key, now.host) == (move.key, agent.node)
        if own and not await protocol.settle(AgentCell(agent, move.vm), move.key, Role.HOST):
            return
        if quota := self._quotas.pop(move.key, None):
            await quota.aclose()
