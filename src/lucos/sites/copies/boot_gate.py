"""Keeps a returning site from booting the VEs that another site has recovered."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

from lucos.common.clock import now_s
from lucos.common.errors import LucError, Refused
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.model import VirtualEnvironment
from lucos.sites.copies import origin
from lucos.sites.copies.ended import recoverable
from lucos.sites.copies.records import Protected, Recovery
from lucos.sites.shared.endorsements import learn_keys

PERIOD_S, IDLE_S = 5.0, 3600.0
UNKNOWN_SIGNER_S = 120.0
"""The time for the shared settings to bring a new admin's key. Without a signature, no hold lasts longer."""


class BootGate(Controller):
    """A site that was off has only new agents, so each agent asks once. Later failovers wait for no WAN."""

    name = "site-boot-gate"
    period_s = PERIOD_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._wanted = self._done = False
        self._asked_s = inf
        self._held: dict[str, str] = {}  # the reason, by VE
        self._recoveries: dict[str, dict[str, Recovery]] = {}  # the last answer of each site
        self._stops: dict[str, asyncio.Task[None]] = {}

    def hold(self, ve: VirtualEnvironment) -> str:
        """Why the VE must not boot by itself; empty if it may."""
        if ve.reliability.standby and self._asked_s == inf:
            self._wanted = True
            self.wake()
            return "asks its standby site whether it was recovered there"
        return self._held.get(ve.name, "")

    @property
    def enabled(self) -> bool:
        return not self._done and (self._wanted or self._agent.sites.federated)

    async def step(self) -> None:
        await self._agent.sites.refresh()
        records = (await recoverable(self._agent)).values()
        sites = sorted({it.site for it in records})
        answered, held = await asyncio.gather(*map(self._ask, sites)), {}
        for record in records:
            recovery = self._recoveries.get(record.site, {}).get(record.id)
            if recovery and not record.has_obeyed(recovery) and (why := await self._judge(record, recovery)):
                held[record.ve] = why
        self._held, self._asked_s = held, min(self._asked_s, now_s())
        if all(answered) and not held:
            self._done, self.period_s = True, IDLE_S

    async def _ask(self, site: str) -> bool:
        try:
            self._recoveries[site] = await origin.recoveries_in(self._agent, site)
        except LucError:  # a site that is cut off boots
            return site not in self._agent.sites.cells
        if self._recoveries[site]:
            await learn_keys(self._agent, site)
        return True

    async def _judge(self, record: Protected, recovery: Recovery) -> str:
        try:
            await origin.check_signature(self._agent, record, recovery)
        except Refused:
            patient = now_s() < self._asked_s + UNKNOWN_SIGNER_S
            return f"{record.site} reports a recovery by an unknown admin" if patient else ""
        if not recovery.finished:
            return f"{record.site} has begun to recover it"
        if record.id not in self._stops or self._stops[record.id].done():
            self._stops[record.id] = self.spawn(self._stop(record, recovery))
        return f"{record.site} has recovered it"

    async def _stop(self, record: Protected, recovery: Recovery) -> None:
        with suppress(LucError):  # the next step tries again, and `SiteCopies` reports errors
            await origin.supersede(origin.own_context(self._agent), record, recovery)
