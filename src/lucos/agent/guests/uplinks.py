"""Keeps this host's firewall in sync with the cluster's rules for uplinks, and with all hosts' addresses."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import write_durably
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.hostnet.firewall.host_rules import UplinkFilter
from lucos.hostnet.links import LinuxLinks, host_networks
from lucos.networks.settings import HOST_NETWORKS, NETWORK_SETTINGS, HostNetworks, NetworkSettings

PERIOD_S = 10.0
# Periods between reads of all hosts' records, with a full and with a partial membership view.
HOSTS_PERIODS, MANY_HOSTS_PERIODS = 3, 60


async def read_settings(agent: AgentContext) -> NetworkSettings:
    found = await NETWORK_SETTINGS.records(agent)
    return NETWORK_SETTINGS.value(found[0]) if found else NetworkSettings()


async def read_hosts(agent: AgentContext) -> dict[str, HostNetworks]:
    found = await HOST_NETWORKS.records(agent)
    return {HOST_NETWORKS.name(record.key): HOST_NETWORKS.value(record) for record in found}


class UplinkSync(Controller):
    """Syncs the uplink filter. Caches it on disk, in case the registry is unreachable at the next start."""

    name = "uplinks"
    period_s = PERIOD_S

    def __init__(self, agent: AgentContext, links: LinuxLinks) -> None:
        super().__init__()
        self._periods = count()
        self._agent = agent
        self._links = links
        self._file = Path(agent.config.agent.state_dir, "uplinks.json")
        self._hosts: dict[str, HostNetworks] = {}
        self._saved = UplinkFilter()

    async def restore(self) -> None:
        with suppress(OSError, msgspec.DecodeError):
            self._saved = msgspec.json.decode(self._file.read_bytes(), type=UplinkFilter)
        await self._links.restrict(self._saved)

    async def step(self) -> None:
        every = HOSTS_PERIODS if self._agent.whole else MANY_HOSTS_PERIODS
        await self.update(all_hosts=next(self._periods) % every == 0)

    async def update(self, *, all_hosts: bool = True) -> None:
        agent = self._agent
        settings = await read_settings(agent)
        if all_hosts or not self._hosts:
            self._hosts = await read_hosts(agent)
        own = replace(await host_networks(), loaded=settings.digest)
        hosts = self._hosts | {agent.node: own}
        addresses = sorted({address for host in hosts.values() for address in host.addresses})
        wanted = UplinkFilter(tuple(map(str, settings.blocked())), tuple(addresses))
        await self._links.restrict(wanted)
        if wanted != self._saved:
            await asyncio.to_thread(write_durably, self._file, msgspec.json.encode(wanted))
            self._saved = wanted
        if hosts != self._hosts:
            await HOST_NETWORKS.update(agent, agent.node, lambda _: own)
            self._hosts = hosts
