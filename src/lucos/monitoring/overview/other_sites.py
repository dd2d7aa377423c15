"""The other autonomous sites, from their stored summaries.

The web UI asks only new sites, and those to which this host has forwarded a change.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf

from msgspec.structs import asdict, replace

from lucos.api.answers import NodeRow, SiteVeRow, VmRow
from lucos.api.overview import Concern
from lucos.api.rollouts import RolloutRow, RolloutState, SiteState
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError
from lucos.common.plain import counted, lasted, listed, natural
from lucos.common.tasks import successes
from lucos.control.components import AgentComponents
from lucos.control.federation.summary import State, Summary, last_known
from lucos.model.site_selector import SiteTags
from lucos.monitoring.overview.census import UNREACHABLE, Owner
from lucos.monitoring.overview.selection import host_trouble, vm_risk, vm_trouble
from lucos.sites.exchange import CALLS_MAX, FRESH_AGE_S, contact, query_of
from lucos.sites.rollouts.status import known_rows
from lucos.sites.shared.tags import site_tags

PERIOD_S, WAIT_S = 5.0, 2.0
JOIN_S = 60.0
"""A new site may fail to answer for this long, until it has its relays."""
OUTAGES_LISTED = 3
"""More unreachable sites make one concern, so that they do not hide the other concerns."""

log = logging.getLogger("lucos.overview")


@dataclass(frozen=True, eq=False)
class Stored:
    """What the site `here` knows of the others. Their names are known even without the registry."""

    here: str = ""
    states: Mapping[str, State] = field(default_factory=dict)
    tags: SiteTags = field(default_factory=dict)
    rollouts: Sequence[RolloutRow] = ()
    complete: bool = True

    def sites(self, owner: Owner | None) -> list[OtherSite]:
        return [OtherSite(name, self.states[name], owner) for name in sorted(self.states, key=natural)]

    def sites_by_tag(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {}
        for site, tags in self.tags.items():
            for tag in tags:
                found.setdefault(tag, []).append(site)
        return found


class OtherSite:
    """The rows that one caller may see. All names start with `SITE/`, so no site can pose as another."""

    def __init__(self, name: str, state: State, owner: Owner | None) -> None:
        summary = state.summary or Summary()

        def may_see(ve: str, its_owner: str) -> bool:
            return owner is None or (its_owner, summary.accounts.get(ve)) in owner.accounts

        self.name, self.state = name, state
        self.age_s = round(max(unix_s() - state.heard_s, 0.0), 1) if state.summary else None
        self.vms = [self._vm(row) for row in summary.vms if may_see(row.ve, row.owner)]
        self.hosts = [] if owner else [self._host(row) for row in summary.hosts]
        self._ves = [row for row in summary.ves if may_see(row.name, row.owner)]
        self._faults, self._omitted = ((), 0) if owner else (summary.faults, summary.omitted)

    def _vm(self, row: VmRow) -> VmRow:
        node = row.node and f"{self.name}/{row.node}"
        return replace(row, id=f"{self.name}/{row.id}", ve=f"{self.name}/{row.ve}", node=node)

    def _host(self, row: NodeRow) -> NodeRow:
        status = UNREACHABLE if self.state.failed_s else row.status
        return replace(row, name=f"{self.name}/{row.name}", site=self.name, status=status)

    def ves(self) -> list[SiteVeRow]:
        named = (replace(row, name=f"{self.name}/{row.name}") for row in self._ves)
        return [SiteVeRow(**asdict(row), age_s=self.age_s or 0.0) for row in named]

    def concerns(self) -> Iterator[Concern]:
        """Faults repeat the troubles in the rows. Owners, and sites that run 0.4.0, have only the rows."""
        if self.state.failed_s:
            return
        if self._omitted:
            yield Concern("site", self.name, f"{counted(self._omitted, 'row')} are listed only in that site")
        if self._faults:
            yield from (Concern("site", self.name, fault.text) for fault in self._faults)
            return
        yield from (Concern("host", row.name, why) for row in self.hosts if (why := host_trouble(row)))
        yield from (Concern("vm", row.id, why) for row in self.vms if (why := vm_trouble(row)))
        yield from (Concern("risk", row.id, why) for row in self.vms if (why := vm_risk(row)))


def outage_concerns(sites: Sequence[OtherSite]) -> list[Concern]:
    def last_seen(site: OtherSite) -> str:
        return "has never answered" if site.age_s is None else f"last seen {lasted(site.age_s)} ago"

    lost = [site for site in sites if site.state.failed_s]
    if len(lost) > OUTAGES_LISTED:
        return [Concern("sites", counted(len(lost), "site"), listed([site.name for site in lost], 5))]
    return [Concern(UNREACHABLE, site.name, last_seen(site)) for site in lost]


def rollout_concerns(rollouts: Sequence[RolloutRow]) -> Iterator[Concern]:
    for row in rollouts:
        if row.state is RolloutState.FAILED:
            yield Concern("rollout", row.name, row.reason)
        elif stuck := row.counts.get(SiteState.BLOCKED, 0) + row.counts.get(SiteState.FAILED, 0):
            yield Concern("rollout", row.name, f"is blocked or has failed in {counted(stuck, 'site')}")


class SiteReader:
    """Reads for all callers, and only while they poll."""

    def __init__(self, agent: AgentComponents) -> None:
        self._agent = agent
        self._stored: Stored | None = None
        self._read_s = -inf
        self._reading: asyncio.Task[None] | None = None
        self._asking: asyncio.Task[None] | None = None

    async def close(self) -> None:
        for task in filter(None, (self._reading, self._asking)):
            task.cancel()
            await asyncio.wait([task])

    async def poll(self, *, fresh: bool) -> Stored | None:
        """Only the caller who starts a read waits for it, so a slow registry delays few answers."""
        sites, started = self._agent.sites, []
        if not sites.federated:
            return None
        if sites.changed_s and (self._asking is None or self._asking.done()):
            self._asking = asyncio.create_task(self._ask_changed())
            started.append(self._asking)
        if (fresh or now_s() >= self._read_s + PERIOD_S) and (self._reading is None or self._reading.done()):
            self._reading = asyncio.create_task(self._refresh())
            started.append(self._reading)
        if started:
            await asyncio.wait(started, timeout=WAIT_S)
        return self._stored or Stored(sites.name, dict.fromkeys(sites.others, State()), complete=False)

    async def _refresh(self) -> None:
        await self._read()
        for site, state in self._stored.states.items() if self._stored else ():
            if not state.summary and (not state.failed_s or unix_s() < state.failed_s + JOIN_S):
                self._agent.sites.changed_s.setdefault(site, -inf)

    async def _ask_changed(self) -> None:
        agent, sites = self._agent, self._agent.sites
        changed_s, sites.changed_s = sites.changed_s, {}
        # Until then, a site may answer with a summary from before the change.
        await asyncio.sleep(max(changed_s.values()) + FRESH_AGE_S - now_s())
        ask = partial(contact, agent, sites, query=query_of(sites, fresh=True))
        await successes(list(changed_s), ask, CALLS_MAX)
        await self._read()

    async def _read(self) -> None:
        agent = self._agent
        self._read_s = began_s = now_s()
        try:
            states, tags = await last_known(agent), await site_tags(agent)
            stored = Stored(agent.sites.name, states, tags, await known_rows(agent))
        except LucError as error:
            log.debug("keeping the old state of other sites: %s", error)
            return
        if began_s == self._read_s or self._stored is None:
            self._stored = stored
