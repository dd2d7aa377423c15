"""Renews event subscriptions, and passes changes of membership on to the agent's components."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

from lucos.cluster.disk_service import DiskService
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.join.revocation import Exclusion
from lucos.common.clock import now_s
from lucos.common.errors import Unreachable
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.event_log import FOLLOW_LEASE_S
from lucos.control.queries.description import AGENT
from lucos.control.queries.trackers import all_hosts
from lucos.hostnet.links import LinuxLinks
from lucos.hosts.address_book import save_addresses
from lucos.hosts.replica_handover import stay_if_undrained
from lucos.resources.messages import VOLUME_MANAGER, VolumesChanged

# How often a host with a partial view reads the addresses of all hosts.
MEET_S = 600.0
# For this long after a membership change, `VolumeManager` checks often for degraded disks.
RISK_S = 30.0


class MemberSync(Controller):
    name = "member-sync"
    period_s = initial_delay_s = FOLLOW_LEASE_S / 3

    def __init__(self, agent: AgentComponents, links: LinuxLinks) -> None:
        super().__init__()
        self._agent, self._links = agent, links
        self._met_s = self._changed_s = -inf
        self._present: list[str] = []
        self._copied: object = None
        self._copying: asyncio.Task[None] | None = None

    async def step(self) -> None:
        agent = self._agent
        if not agent.whole and now_s() > self._met_s + MEET_S:
            with suppress(Unreachable):
                self._links.know((await agent.roster.addresses()).values())
                self._met_s = now_s()
        if agent.events.followed:
            agent.events.ask_peers((await all_hosts(agent))[0])
        await asyncio.to_thread(agent.services[DiskService].introduce, agent.members())
        if (present := agent.present()) != self._present:
            self._present, self._changed_s = present, now_s()
        if now_s() < self._changed_s + RISK_S:
            agent.runtime.deliver(VOLUME_MANAGER, VolumesChanged(), AGENT)
        with suppress(Unreachable):
            await stay_if_undrained(agent)
        await asyncio.to_thread(
            agent.services[DiskService].reach_registry, [*agent.services[RegistrySupervisor].endpoints]
        )
        if (voided := agent.services[Exclusion].voided()) is not None:
            await asyncio.to_thread(agent.services[DiskService].void, voided)
            await agent.services[RegistrySupervisor].revoke(agent.services[Exclusion].serials())
        if self._copying is None or self._copying.done():
            self._copying = self.spawn(self._copy_addresses())

    async def _copy_addresses(self) -> None:
        agent = self._agent
        present = {member.node: member.address for member in agent.members() if member.present}
        state = present if agent.whole else self._met_s, agent.services[Exclusion].voided()
        if state != self._copied:
            with suppress(Unreachable, OSError):  # the next step tries again
                addresses = await agent.roster.addresses() | present
                await asyncio.to_thread(save_addresses, agent.config, addresses)
                self._copied = state
