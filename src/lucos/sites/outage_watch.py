"""The primary asks a site out of turn if its outage may have begun or ended."""

from __future__ import annotations

from math import inf

from lucos.common.clock import now_s, unix_s
from lucos.common.tasks import try_all
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.federation.relay import Call
from lucos.control.federation.summary import Outage
from lucos.sites.exchange import CALLS_MAX, PERIOD_S, contact, query_of, takes_turns
from lucos.sites.health import outages_of

PAUSE_S = 60.0
RETRY_S = 150.0
NEW_OUTAGE_S = 420.0
"""An outage is retried until it has become an alert."""


class OutageWatch(Controller):
    """Runs on every host of the primary, because each has its own attachments and callers."""

    name = "outage-watch"
    period_s = PERIOD_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, self._sites = agent, agent.sites
        self._were_attached: set[str] = set()
        self._asked_s: dict[str, float] = {}

    @property
    def enabled(self) -> bool:
        return self._sites.name == self._sites.primary and takes_turns(self._sites)

    async def step(self) -> None:
        agent, sites = self._agent, self._sites
        outages = {outage.cell: outage for outage in await outages_of(agent)}
        attached = {site for site in sites.others if sites.relays.server.hosts_for(Call(site))}
        detached = self._were_attached - attached - outages.keys()
        doubted = {site for site, outage in outages.items() if site in attached or self._is_in_doubt(outage)}
        waiting = sorted((self._asked_s.get(site, -inf), site) for site in detached | doubted)
        due = [site for asked_s, site in waiting[:CALLS_MAX] if now_s() >= asked_s + PAUSE_S]
        self._were_attached = attached | detached.difference(due)
        self._asked_s |= dict.fromkeys(due, now_s())
        await try_all(due, lambda site: contact(agent, sites, site, query_of(sites)))

    def _is_in_doubt(self, outage: Outage) -> bool:
        untried_s = unix_s() - outage.tried_s
        has_called = now_s() - self._sites.heard_s.get(outage.cell, -inf) < untried_s
        return has_called or (untried_s >= RETRY_S and unix_s() < outage.failed_s + NEW_OUTAGE_S)
