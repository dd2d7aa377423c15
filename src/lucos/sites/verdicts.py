"""Carries *verdicts*: an admin's signed word that the VMs of a lost site now run elsewhere.

1. The *issuer* has a verdict for each recovered VE, and for each part that it has declared lost.
2. At each contact, both cells send their own verdicts. It does not matter which of them has called.
3. A cell keeps the last verdicts that an issuer has sent about third cells, and passes them on to these.
4. The cell that a verdict is about checks the signature, and stops the VE once. The disks stay.
5. A removed cell has no contacts, so it asks the cells that refuse it. The primary relays for it.
6. It then reports what it still runs. Until it has, it counts as running VMs twice: see `unfenced`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from math import inf
from types import NoneType
from typing import Annotated

import msgspec
from msgspec.structs import replace

from lucos.cluster.etcd.member import authority_key
from lucos.common.clock import now_s, rng
from lucos.common.errors import LucError, Refused
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.federation.directory import Directory, record_name
from lucos.control.federation.link import UNKNOWN_THERE
from lucos.control.federation.service import removed_name
from lucos.control.federation.summary import OUTAGES
from lucos.environments.records.ves import VES
from lucos.model.names import VeName
from lucos.registry.client import Caller
from lucos.registry.table import Table
from lucos.sites.copies import holder, origin
from lucos.sites.copies.ended import recoverable
from lucos.sites.copies.records import RECOVERIES, Protected, Recovery
from lucos.sites.liveness import serve_probes
from lucos.sites.replacement.fence import notice_for
from lucos.sites.shared import endorsements, horizon, replication
from lucos.sites.shared.log import START, Position, size_bytes
from lucos.sites.shared.store import CopyCache, require_copy
from lucos.sites.spans import lost_parts
from lucos.sites.spans.records import LOSSES, SignedLoss
from lucos.sites.unfenced import RETURNED, Returned

SERVICE, FOR_REMOVED, RUNNING = "verdicts", "verdicts.removed", "verdicts.running"
VERDICTS_MAX = 2000
RELAYED_MAX, RELAYED_BYTES_MAX = 32, 32 * 1024
"""For each issuer. Beyond such a limit, each contact carries another sample."""
STOP_WAIT_S, ANSWER_S = 20.0, 40.0
NOTE_S, NOTED_MAX = 10.0, 5


class Verdict(msgspec.Struct, frozen=True, omit_defaults=True):
    issuer: str
    site: str
    ve: VeName
    recovery: Recovery | None = None
    loss: SignedLoss | None = None

    @property
    def is_final(self) -> bool:
        return not self.recovery or self.recovery.finished


class Relayed(msgspec.Struct, frozen=True):
    verdicts: tuple[Verdict, ...]


RELAYED = Table("sites/verdicts/", Relayed)
"""By issuer."""


class News(msgspec.Struct, frozen=True):
    """The sender's settings, the verdicts about the receiver, and its own verdicts about third cells."""

    head: Position
    verdicts: Annotated[tuple[Verdict, ...], msgspec.Meta(max_length=VERDICTS_MAX)] = ()
    to_relay: Annotated[tuple[Verdict, ...], msgspec.Meta(max_length=RELAYED_MAX)] = ()
    upgraded: bool = True


class Running(msgspec.Struct, frozen=True):
    """The VEs that a removed cell has not stopped, with the ids of their standby copies and spans."""

    ves: dict[VeName, frozenset[str]]


async def issued(agent: Caller, directory: Directory) -> list[Verdict]:
    """This cell's verdicts about other cells. A removed cell has its name on the link."""
    me, found = directory.me, []
    cells = {str(number): removed_name(number) for number in directory.removed}
    cells |= {str(number): name for name, number in directory.numbers.items()}
    names = {name: removed_name(number) for number, name in directory.removed.items()}
    for record in await RECOVERIES.records(agent):
        number, _, ve = RECOVERIES.name(record.key).partition("/")
        if number in cells:
            recovery = RECOVERIES.value(record)
            finished = await holder.has_finished(agent, recovery)
            found.append(Verdict(me, cells[number], ve, replace(recovery, finished=finished)))
    losses = [it for it in await LOSSES.values(agent) if it.loss.site != me]
    losses = [it for it in losses if await lost_parts.stands(agent, it.loss)]
    return found + [Verdict(me, names.get(it.loss.site, it.loss.site), it.loss.ve, loss=it) for it in losses]


def _at_most(count: int, verdicts: list[Verdict]) -> tuple[Verdict, ...]:
    return tuple(rng().sample(verdicts, count) if len(verdicts) > count else verdicts)


class Verdicts(Controller):
    """Contacts start the work. Steps only concern removed cells."""

    name = "site-verdicts"
    period_s = 30.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, self._cache = agent, agent.services[CopyCache]
        self._stops: dict[str, asyncio.Task[None]] = {}  # by peer
        self._forgotten: set[str] = set()
        self._noted_s: dict[tuple[str, bool], float] = {}

    def start(self) -> None:
        super().start()
        agent = self._agent
        serve_probes(agent)
        agent.sites.answer(SERVICE, News, self._answer)
        agent.sites.answer(FOR_REMOVED, NoneType, self._answer_removed)
        agent.sites.answer(endorsements.SERVICE, Position, partial(endorsements.endorsements_since, agent))
        agent.sites.answer(RUNNING, Running, self._note_return)
        agent.sites.on_refused.append(self._note_return)
        agent.sites.open_to_removed |= {FOR_REMOVED, RUNNING, endorsements.SERVICE}
        agent.sites.answer(lost_parts.SERVICE, SignedLoss, lambda *sent: lost_parts.stop_part(agent, *sent))

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated and authority_key(self._agent.config).exists()

    async def step(self) -> None:
        agent = self._agent
        for cell in sorted({*agent.sites.directory.removed.values()} - self._forgotten):
            await RELAYED.delete(agent, horizon.record_of(cell))
            self._forgotten.add(cell)
        for outage in await OUTAGES.values(agent):
            if outage.error.endswith(UNKNOWN_THERE):
                with suppress(LucError):
                    news = await agent.sites.call(outage.cell, FOR_REMOVED, None, News)
                    await endorsements.learn_keys(agent, outage.cell)  # also for a holder with 0.4.0
                    await self._take(outage.cell, news)
                    await agent.sites.call(outage.cell, RUNNING, await self._running(), NoneType)

    async def _running(self) -> Running:
        ves = [ve for ve in await VES.values(self._agent) if ve.on or ve.stopping]
        ids = [(it.ve, it.id) for it in (await recoverable(self._agent)).values()]
        ids += [(ve.name, ve.span.id) for ve in ves if ve.span]
        return Running({ve.name: frozenset(it for name, it in ids if name == ve.name) for ve in ves})

    async def _note_return(self, peer: str, running: Running | None = None) -> None:
        agent, sites, kind = self._agent, self._agent.sites, (peer, running is None)
        if peer in sites.cells or now_s() < self._noted_s.get(kind, -inf) + NOTE_S:
            return  # no peer sets the write rate
        self._noted_s[kind] = now_s()
        with suppress(LucError):  # the cell calls again
            verdicts = [it for it in (await self._news_for(peer)).verdicts if it.is_final]
            is_replaced = sites.name == sites.primary and (await notice_for(agent, peer, None)).order
            ordered = {it.ve for it in verdicts} | {it.recovery.id for it in verdicts if it.recovery}
            ordered |= {it.loss.loss.span_id for it in verdicts if it.loss}

            def noted(old: Returned | None) -> Returned | None:
                if not (is_replaced or ordered):
                    return None
                if running is None:
                    return old or Returned(None)
                ves = (ve for ve, ids in running.ves.items() if is_replaced or ordered & {ve, *ids})
                return Returned(tuple(sorted(ves)[:NOTED_MAX]))

            await RETURNED.update(agent, record_name(sites.number_of(peer)), noted)

    async def exchange(self, cell: str) -> Position:
        """Returns the head of the cell's settings, which saves a call."""
        own = await self._news_for(cell)
        try:
            news = await self._agent.sites.call(cell, SERVICE, own, News, ANSWER_S)
        except Refused:
            news = await self._ask_0_4_0(cell)
        await self._take(cell, news)
        for verdict in own.verdicts:
            if verdict.loss and verdict.issuer == self._agent.sites.name:
                await lost_parts.confirm(self._agent, verdict.loss)
        return news.head

    async def _ask_0_4_0(self, cell: str) -> News:
        agent = self._agent
        head = await replication.head_of(agent, cell)
        ves = {it.id: it.ve for it in (await recoverable(agent)).values() if it.site == cell}
        found = (await origin.recoveries_in(agent, cell)).values() if ves else ()
        verdicts = (Verdict(cell, agent.sites.name, ves[it.id], it) for it in found if it.id in ves)
        return News(head, (*verdicts,), upgraded=False)

    async def _answer(self, peer: str, news: News) -> News:
        await self._take(peer, news)
        return await self._news_for(peer)

    async def _answer_removed(self, peer: str, _request: None) -> News:
        return News(START, (await self._news_for(peer)).verdicts)

    async def _news_for(self, peer: str) -> News:
        agent = self._agent
        # The head is read first, so that no verdict from before a revocation is missing.
        head = (await self._cache.read() or await require_copy(agent)).log.head
        own = await issued(agent, agent.sites.directory)
        relayed = [it for each in await RELAYED.values(agent) for it in each.verdicts]
        others = [it for it in own if it.site in agent.sites.cells or peer == head.primary]
        return News(
            head,
            _at_most(VERDICTS_MAX, [it for it in own + relayed if it.site == peer]),
            _at_most(RELAYED_MAX, [it for it in others if it.site != peer and it.is_final]),
        )

    async def _take(self, peer: str, news: News) -> None:
        kept = tuple(it for it in news.to_relay if it.issuer == peer)
        relayed = Relayed(kept) if kept and size_bytes(kept) <= RELAYED_BYTES_MAX else None
        await RELAYED.update(self._agent, horizon.record_of(peer), lambda _: relayed)
        if peer not in self._stops or self._stops[peer].done():
            self._stops[peer] = self.spawn(self._obey(peer, news))
            await asyncio.wait([self._stops[peer]], timeout=STOP_WAIT_S)  # a slow stop continues

    async def _obey(self, peer: str, news: News) -> None:
        with suppress(LucError):  # the next contact tries again
            protected = await recoverable(self._agent) if news.verdicts else {}
            done = await asyncio.gather(*(self._carry_out(peer, it, protected) for it in news.verdicts))
            pending = any(it.issuer == peer and not ok for it, ok in zip(news.verdicts, done, strict=True))
            copy = await self._cache.read()
            if not copy or copy.log.head != news.head:
                return
            await replication.end_trouble(self._agent, copy, peer)
            if not pending and len(done) < VERDICTS_MAX:
                await horizon.advance(self._agent, peer, copy.log, upgraded=news.upgraded)

    async def _carry_out(self, peer: str, verdict: Verdict, protected: dict[str, Protected]) -> bool:
        """Returns whether nothing is left to do. Else the next contact retries, and the issuer alerts."""
        agent, issuer = self._agent, verdict.issuer
        record = protected.get(verdict.recovery.id) if verdict.recovery else None
        try:
            if verdict.loss:
                return await lost_parts.stop_part(agent, issuer, verdict.loss, relayed=issuer != peer)
            if (
                verdict.recovery
                and record
                and record.site == issuer
                and not record.has_obeyed(verdict.recovery)
            ):
                await origin.supersede(origin.own_context(agent), record, verdict.recovery)
        except LucError:
            return bool(record and record.superseded)  # no horizon keeps a repeated order valid
        return True
