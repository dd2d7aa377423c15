"""The operation `readevents`: events after a cursor. Every gap is reported.

Each host timestamps events with its own clock, so the cursor has a position for each recently active host.
"""

from __future__ import annotations

import asyncio
import base64
import time
from contextlib import suppress
from functools import partial

import msgspec

from lucos.access.owners.rules import own_event_page, rule
from lucos.actors import address
from lucos.api import requests
from lucos.api.web import EventPage
from lucos.common.errors import InputError, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.calls import as_answered
from lucos.control.context import Context, Permission
from lucos.control.event_log import EVENTS, QueryEvents
from lucos.control.power_states import PowerState, power_records
from lucos.control.queries.event_history import EVENTS_S, MANY_EVENTS_S
from lucos.control.queries.trackers import all_hosts
from lucos.control.table import operation
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS

PAGE_MAX = 1000
BACKLOG_MAX = 4000
"""Events requested per host. Hosts keep more, so a full reply shows that older events may be missed."""
PLACES_MAX = 50
SKEW_S = 300.0
"""Tolerated clock lag. The events of a host that lags more count as already read."""


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """The reader has each host's events up to its time in `places`, or else up to `floor_s`."""

    floor_s: float
    places: dict[str, float] = {}


@operation(requests.ReadEvents, needs=Permission.LOOK, owners=rule("cursor since_s wait_s", own_event_page))
async def read_events(context: Context, request: requests.ReadEvents) -> EventPage:
    cursor = _decoded(request.cursor) if request.cursor else Cursor(request.since_s)
    log = context.agent.events
    news = log.follow()
    try:
        hosts, unlisted = await all_hosts(context.agent)
        if unlisted:
            raise Unreachable(f"cannot ask {unlisted[0]}", hint="ask again with the same cursor")
        if request.wait_s:
            log.ask_peers(hosts)
        page = await _page(context.agent, hosts, cursor)
        if page.events or page.missed or not request.wait_s:
            return page
        with suppress(TimeoutError):
            async with asyncio.timeout(request.wait_s):
                while (await news.get()).kind in PROGRESS_KINDS:
                    pass
        return await _page(context.agent, (await all_hosts(context.agent))[0], cursor)
    finally:
        log.unfollow(news)


async def _page(agent: AgentContext, hosts: list[str], cursor: Cursor) -> EventPage:
    def place(host: str) -> float:
        return cursor.places.get(host, cursor.floor_s)

    query = partial(QueryEvents, limit=BACKLOG_MAX)
    questions = {host: (address(host, EVENTS), partial(query, since_s=place(host))) for host in hosts}
    known = {member.node for member in agent.members()}
    with suppress(Unreachable):
        known = {*await agent.roster.addresses()} or known
    silent, missed, events = known - {*hosts}, set(), list[Event]()
    async for host, reply in as_answered(agent, questions, EVENTS_S if agent.whole else MANY_EVENTS_S):
        if reply is None:
            silent.add(host)
            continue
        found = reply.events
        if len(found) >= BACKLOG_MAX and found[0].time_s > place(host):
            missed.add(host)
        # A host also has copies of some events of others.
        events = _oldest([*events, *(e for e in found if e.node == host and e.time_s > place(host))])
    # The last events of a host that has left the cluster are lost.
    gone = cursor.places.keys() - silent - {*hosts}
    waiting = sorted(silent, key=place)
    read = {host: at_s for host, at_s in cursor.places.items() if host not in gone and host not in silent}
    after = _advanced(cursor.floor_s, read, events)
    after.places.update({host: place(host) for host in waiting[:PLACES_MAX]})
    skipped = {host: place(host) for host in waiting[PLACES_MAX:] if place(host) < after.floor_s}
    missed |= gone | await _with_unread_events(agent, skipped)
    text = base64.urlsafe_b64encode(msgspec.json.encode(after)).decode().rstrip("=")
    return EventPage(events, text, tuple(sorted(missed)), tuple(sorted(silent)))


async def _with_unread_events(agent: AgentContext, places: dict[str, float]) -> set[str]:
    """The silent hosts that may have events after their places. A host that is off has no new ones."""
    hosts = {*places}
    with suppress(Unreachable):
        for host, power in (await power_records(agent) if places else {}).items():
            if (
                power.state is PowerState.ASLEEP
                and power.off
                and places.get(host, 0) > power.since_s + SKEW_S
            ):
                hosts.discard(host)
    return hosts


def _oldest(events: list[Event]) -> list[Event]:
    """The oldest page of events. Events with equal timestamps stay together: a cursor cannot split them."""
    events.sort(key=lambda event: event.time_s)
    return (
        [e for e in events if e.time_s <= events[PAGE_MAX - 1].time_s] if len(events) > PAGE_MAX else events
    )


def _advanced(floor_s: float, places: dict[str, float], events: list[Event]) -> Cursor:
    """The cursor after `events`, which are the oldest unread events of the hosts that answered."""
    places = places | {event.node: event.time_s for event in events}
    whole_s = events[-1].time_s if len(events) >= PAGE_MAX else float("inf")
    newest = sorted(places.values(), reverse=True)
    wanted_s = min(time.time(), newest[0]) - SKEW_S if newest else floor_s
    if len(newest) > PLACES_MAX:
        wanted_s = max(wanted_s, newest[PLACES_MAX])
    floor_s = max(floor_s, min(wanted_s, whole_s))
    # A host that was silent may still be behind the floor.
    return Cursor(
        floor_s, {host: at_s for host, at_s in places.items() if at_s > floor_s or whole_s < floor_s}
    )


def _decoded(text: str) -> Cursor:
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(text + "=="), type=Cursor)
    except ValueError:
        raise InputError("this is not a cursor", hint="send the `cursor` of the last answer") from None
