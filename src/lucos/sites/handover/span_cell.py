"""The steps of a span's end, on an agent's registry, trackers and site link."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import NoneType

from msgspec.structs import replace

from lucos.common.errors import Busy, LucError
from lucos.common.tasks import successes
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS, Span, check_not_moving, shared_with
from lucos.environments.records.undo_log import UNDO
from lucos.environments.records.ves import VES
from lucos.environments.workflows.parts import LeaveSpan, changed_meanwhile
from lucos.model.events import EventKind
from lucos.model.ve.span import SpanChange
from lucos.registry.renewal import renewing, task_lease
from lucos.sites.cargo import steps as cargo
from lucos.sites.handover.ending import Standing, leave_if_all_empty, shrink
from lucos.sites.handover.messages import SHRINK, STANDING, SpanQuery
from lucos.sites.names.memory import remember
from lucos.sites.networks.hooks import spans_changed
from lucos.sites.spans.records import LOSSES
from lucos.volumes.lineage import Why

LEASE_S = 60.0


@asynccontextmanager
async def keeping_span(agent: AgentComponents, name: str) -> AsyncIterator[bool]:
    """Keep all members in the span, by a lease on its record. Yields False if other work has that lease."""
    lease = task_lease(agent.node, SPANS.key(name), LEASE_S)
    async with renewing(agent, lease):
        yield (await lease.acquire(agent)).ok


async def standing_of(agent: AgentComponents, peer: str, query: SpanQuery) -> Standing:
    # In this order: a VM that arrives has a move until the part lists it.
    record, moves = await SPANS.record(agent, query.ve), await MOVES.records(agent, f"{query.ve}.")
    span, part = SPANS.value(record) if record else None, await VES.get(agent, query.ve)
    if not (record and span and span.id == query.span_id):
        is_detached = part and part.span and part.span.id == query.span_id
        # A site that was declared lost needs its span record, to verify the order to stop.
        is_lost = peer != agent.sites.name and await LOSSES.record(agent, f"{peer}/{query.ve}")
        return Standing.BUSY if is_detached or is_lost else Standing.LEFT
    is_changing = span.pending in (SpanChange.APPLY, SpanChange.REMOVE)
    if record.holder or moves or span.moving or is_changing or peer not in span.members:
        return Standing.BUSY
    if part and part.vms:
        return Standing.OWNER
    undos = await UNDO.values(agent, f"{query.ve}/")
    can_undo = any(undo.command is Why.RM and undo.ve.span == span.ve.span for undo in undos)
    return Standing.BUSY if can_undo else Standing.EMPTY


async def shrink_span(agent: AgentComponents, name: str, revision: str = "") -> None:
    if not (span := await SPANS.get(agent, name)) or revision not in ("", span.revision):
        return
    if span.temporary:
        await shrink(SpanCell(agent, span))
    elif span.deleted and not span.pending:
        await leave_if_all_empty(SpanCell(agent, span))


async def shrink_everywhere(agent: AgentComponents, span: Span) -> None:
    """Saves a command the wait for the members' next rounds, which repeat whatever fails here."""
    if not span.temporary:
        return
    for _ in range(2):  # the empty members leave, and then the others drop them
        with suppress(LucError):
            await shrink_span(agent, span.ve.name)
        for site in (site for site in span.members if site != agent.sites.name):
            with suppress(LucError):
                await agent.sites.call(site, SHRINK, SpanQuery(span.ve.name, span.id), NoneType)


async def shrink_for(agent: AgentComponents, peer: str, query: SpanQuery) -> None:
    await shared_with(agent, query.ve, query.span_id, peer)
    await shrink_span(agent, query.ve)


class SpanCell:
    """An `ending.Member`."""

    def __init__(self, agent: AgentComponents, span: Span) -> None:
        self._agent, self._span, self._name = agent, span, span.ve.name
        self._query = SpanQuery(span.ve.name, span.id)

    async def standing(self) -> Standing:
        return await standing_of(self._agent, self._agent.sites.name, self._query)

    async def peers(self) -> tuple[tuple[str, Standing], ...]:
        sites = self._agent.sites
        peers = [peer for peer in self._span.members if peer != sites.name]
        found = await successes(peers, lambda peer: sites.call(peer, STANDING, self._query, Standing))
        return tuple((peer, found.get(peer, Standing.BUSY)) for peer in peers)

    async def drop(self, peer: str) -> None:
        def dropped(span: Span | None) -> Span:
            if span is None or span.revision != self._span.revision:
                raise changed_meanwhile(self._name)
            check_not_moving(span.moving)
            pending = SpanChange.NONE if span.pending is SpanChange.ADD_SITE else span.pending
            return replace(
                span, members=tuple(each for each in span.members if each != peer), pending=pending
            )

        await SPANS.update(self._agent, self._name, dropped)
        spans_changed(self._agent)

    async def hand_history(self, heir: str) -> None:
        agent, name = self._agent, self._name

        async def report(volume: str, text: str) -> None:
            agent.runtime.emit(EventKind.MIGRATION_PROGRESS, name, f"{volume}: {text}", {})

        async with keeping_span(agent, name) as is_alone:
            if not is_alone:
                raise Busy(f"another host is moving {name}")
            try:
                await cargo.hand_over_history(agent, name, heir, report)
            except LucError as error:
                text = f"its checkpoints and backups have yet to follow it to {heir}: {error.in_full}"
                agent.runtime.emit(EventKind.WARNING, name, text, {})
                raise
        disks = (disk.kept for vm in self._span.ve.vms for disk in vm.disks)
        await remember(agent, [name, *disks], [heir], migrated=True)

    async def leave(self) -> None:
        await self._end(())

    async def become_ordinary(self) -> None:
        part = await VES.get(self._agent, self._name)
        await self._end(tuple(vm.id for vm in part.vms) if part else ())

    async def _end(self, vms: tuple[str, ...]) -> None:
        await cargo.discard(self._agent, self._name)
        leave = partial(LeaveSpan, ve=self._name, revision=self._span.revision, vms=vms, by_itself=True)
        await call(self._agent, ENVIRONMENTS, leave, ACTION_TIMEOUT_S)
        spans_changed(self._agent)
