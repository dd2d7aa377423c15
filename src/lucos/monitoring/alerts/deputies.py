"""Receivers that outlive the primary site.

1. An admin signs a receiver's digest and its deputies into the shared settings. The secret is not there.
2. The primary and the deputies fetch the receiver from each other, and check the digest.
3. The primary sends it all alerts. A deputy sends only the loss of the primary.
4. Any other site deletes its copy once the primary has one. All delete a receiver whose entry is gone.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from math import inf

import msgspec
from msgspec.structs import replace

from lucos.common.clock import now_s, rng, unix_s
from lucos.common.tasks import successes
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.model.site_selector import SiteSelector, selector_of
from lucos.monitoring.alerts.messages import ALERTER, ReadReceivers
from lucos.monitoring.alerts.receivers import RECEIVERS, Receiver, Receivers
from lucos.overlay.ring import Ring
from lucos.sites.exchange import contact, query_of, takes_turns
from lucos.sites.health import outages_of
from lucos.sites.shared.sections import Section
from lucos.sites.shared.tags import site_tags

FETCH = "alerts.receiver"
DEFAULT_DEPUTIES = 2
ASKED_MAX = 8
WATCH_S = 60.0
NO_DEPUTIES = "none"


class SharedReceiver(msgspec.Struct, frozen=True):
    """`deputies` is a selector, or `NO_DEPUTIES`. The site `origin` had the receiver first."""

    digest: str
    deputies: str
    origin: str


class Held(msgspec.Struct, frozen=True):
    """Only the primary and the deputies get the `receiver`."""

    digest: str = ""
    receiver: Receiver | None = None


SHARED_RECEIVERS = Section("alert-receivers/", SharedReceiver)


async def default_deputies(agent: AgentComponents) -> str:
    """Prefers sites that answer, and those that can be dialled, as a new primary must be."""
    sites, lost = agent.sites, {outage.cell for outage in await outages_of(agent)}
    others = sites.cells.keys() - {sites.primary}
    ranked = sorted(others, key=lambda site: (site in lost, sites.cells[site].hidden, site))
    return selector_of(ranked[:DEFAULT_DEPUTIES]) or NO_DEPUTIES


async def deputies_of(agent: AgentComponents, shared: SharedReceiver) -> list[str]:
    if shared.deputies == NO_DEPUTIES:
        return []
    selected = SiteSelector.parse(shared.deputies).matching(await site_tags(agent))
    if agent.sites.primary in selected and shared.origin in agent.sites.cells:
        selected.append(shared.origin)  # it takes the place of a promoted deputy
    return sorted({*selected} - {agent.sites.primary})


async def ask_holders(
    agent: AgentComponents, sites: Iterable[str], name: str, digest: str
) -> dict[str, Held]:
    """The answers of those among the first `sites` that have this version of the receiver."""
    asked = [site for site in dict.fromkeys(sites) if site != agent.sites.name][:ASKED_MAX]
    answers = await successes(asked, lambda site: agent.sites.call(site, FETCH, name, Held))
    return {site: held for site, held in answers.items() if held.digest == digest}


async def _answer(agent: AgentComponents, peer: str, name: str) -> Held:
    shared = await SHARED_RECEIVERS.get(agent, name)
    own = (await RECEIVERS.get(agent) or Receivers()).by_name.get(name)
    if not (shared and own and own.digest == shared.digest):
        return Held()
    is_entitled = peer in (agent.sites.primary, *await deputies_of(agent, shared))
    return Held(shared.digest, own if is_entitled else None)


class ReceiverSync(Controller):
    name = "receiver-sync"
    period_s = 20.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, self._sites = agent, agent.sites
        self._watched_s = -inf
        agent.sites.answer(FETCH, str, partial(_answer, agent))

    @property
    def enabled(self) -> bool:
        return self._sites.federated and Ring(self._agent.present()).names[0] == self._agent.node

    async def step(self) -> None:
        agent, sites = self._agent, self._sites
        record = await RECEIVERS.record(agent)  # first, so that the entries are not older than its receivers
        entries = await SHARED_RECEIVERS.read(agent)
        before = RECEIVERS.value(record) if record else Receivers()
        names = sorted({*before.by_name, *entries})
        wanted = [await self._wanted(name, before.by_name.get(name), entries.get(name)) for name in names]
        if (after := Receivers(tuple(filter(None, wanted)))) != before:
            try:
                await RECEIVERS.put(agent, "", after, record.version if record else 0)
            finally:
                agent.runtime.deliver(ALERTER, ReadReceivers(), ALERTER)
        is_deputy = any(receiver.deputy_of for receiver in after.all)
        if is_deputy and takes_turns(sites) and now_s() >= self._watched_s + WATCH_S:
            self._watched_s = now_s()
            await contact(agent, sites, sites.primary, query_of(sites))

    async def _wanted(self, name: str, own: Receiver | None, entry: SharedReceiver | None) -> Receiver | None:
        is_current = own and entry and own.digest == entry.digest
        if own and not own.shared and not is_current:
            return own
        if entry is None:
            return None
        here, primary = self._sites.name, self._sites.primary
        deputies = await deputies_of(self._agent, entry)
        if here not in (primary, *deputies):
            if not is_current or await ask_holders(self._agent, [primary], name, entry.digest):
                return None
        elif not is_current and (fetched := await self._fetch(name, entry, deputies)):
            own = replace(fetched, added_s=own.added_s if own else unix_s())
        return own and replace(own, shared=True, deputy_of="" if here == primary else primary)

    async def _fetch(self, name: str, entry: SharedReceiver, deputies: list[str]) -> Receiver | None:
        """Any site may be a former primary or deputy that has the only copy."""
        others = self._sites.others
        likely = (self._sites.primary, entry.origin, *rng().sample(deputies, len(deputies)))
        for sources in (likely, rng().sample(others, len(others))):
            for held in (await ask_holders(self._agent, sources, name, entry.digest)).values():
                if held.receiver and held.receiver.digest == entry.digest:
                    return held.receiver
        return None
