"""Keeps the profiles of other cells, and notices that this cell was replaced."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf
from types import NoneType

import msgspec

from lucos.cluster.etcd.member import authority_key
from lucos.common.clock import now_s, rng
from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.federation.directory import record_name
from lucos.control.federation.link import UNKNOWN_THERE
from lucos.control.federation.summary import OUTAGES
from lucos.sites.copies import profile, transfer
from lucos.sites.copies.profile import PROFILE_BYTES_MAX, PROFILES, Profile
from lucos.sites.replacement import fence, takeover

PROFILE_AGE_S = 30.0


class SiteReplacement(Controller):
    """The primary keeps the profiles of all cells, and all cells keep the primary's."""

    name = "site-replacement"
    period_s = 10.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, sites = agent, agent.sites
        self._asked_s: dict[int, float] = {}
        sites.answer(takeover.DESCRIBE, takeover.Fetch, partial(takeover.describe, agent))
        transfer.serve(sites, takeover.FETCH, takeover.Fetch, partial(takeover.send, agent))
        sites.answer(profile.SERVICE, NoneType, partial(profile.own_profile, agent))
        sites.answer(fence.SERVICE, NoneType, partial(fence.notice_for, agent))
        sites.open_to_removed.add(fence.SERVICE)
        sites.on_contact.append(self._keep_profile)

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated and authority_key(self._agent.config).exists()

    async def step(self) -> None:
        agent = self._agent
        refusing = [it.cell for it in await OUTAGES.values(agent) if it.error.endswith(UNKNOWN_THERE)]
        if refusing and not await fence.FENCED.record(agent):
            with suppress(LucError):  # the next step asks again
                await fence.stop_if_replaced(agent, rng().choice(refusing))

    async def _keep_profile(self, cell: str) -> None:
        sites = self._agent.sites
        if cell not in sites.cells or sites.primary not in (sites.name, cell):
            return
        number = sites.number_of(cell)
        if now_s() >= self._asked_s.get(number, -inf) + PROFILE_AGE_S:
            self._asked_s[number] = now_s()
            with suppress(LucError):  # the previous profile stays
                found = await sites.call(cell, profile.SERVICE, None, Profile)
                if len(msgspec.json.encode(found)) <= PROFILE_BYTES_MAX:
                    await PROFILES.update(self._agent, record_name(number), lambda _: found)
