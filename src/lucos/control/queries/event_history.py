"""Merges the events of all hosts for `luc events`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from lucos.actors import address
from lucos.api import requests
from lucos.control.agent import AgentContext
from lucos.control.calls import as_answered
from lucos.control.components import AgentComponents
from lucos.control.event_log import EVENTS, QueryEvents
from lucos.control.queries.trackers import Emit, all_hosts, warn_of_silent
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS

# In a large cluster, the host first has to connect to hosts outside its membership view.
EVENTS_S, MANY_EVENTS_S = 2.0, 10.0


async def report_events(agent: AgentComponents, request: requests.Events, emit: Emit) -> None:
    log = agent.events
    queue = log.follow()
    try:
        hosts, unknown = agent.present(), list[str]()
        if not request.near:
            hosts, unknown = await all_hosts(agent)
        if request.follow:
            log.ask_peers(hosts)
        timeout_s = EVENTS_S if agent.whole or request.near else MANY_EVENTS_S
        past, silent = await past_events(agent, hosts, request.since_s, request.limit, timeout_s)
        if not request.near:
            await warn_of_silent(agent, [*silent, *unknown], emit)
        for event in past:
            await emit(event)
        seen = {(e.time_s, e.node, e.kind, e.subject) for e in past}
        while request.follow:
            event = await queue.get()
            reported = (event.time_s, event.node, event.kind, event.subject) in seen
            if not reported and event.kind not in PROGRESS_KINDS:
                await emit(event)
    finally:
        log.unfollow(queue)


async def past_events(
    agent: AgentContext, hosts: Sequence[str], since_s: float, limit: int, timeout_s: float = EVENTS_S
) -> tuple[list[Event], list[str]]:
    """The last `limit` events of these hosts in order of time, and the hosts that did not answer."""
    question = partial(QueryEvents, since_s=since_s, limit=limit)
    questions = {host: (address(host, EVENTS), question) for host in hosts}
    past: list[Event] = []
    silent = []
    # Merge each answer as it arrives, to bound the memory in a large cluster.
    async for host, reply in as_answered(agent, questions, timeout_s):
        if reply is None:
            silent.append(host)
        elif reply.events:
            known = {(e.time_s, e.node, e.kind, e.subject) for e in past}  # some are copies
            new = [e for e in reply.events if (e.time_s, e.node, e.kind, e.subject) not in known]
            past = sorted([*past, *new], key=lambda event: event.time_s)[-limit:]
    return past, sorted(silent)
