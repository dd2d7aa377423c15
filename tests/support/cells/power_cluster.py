"""A simulated cluster whose hosts can sleep."""

from __future__ import annotations

import asyncio

from lucos.api import requests
from lucos.control.power_states import POWER
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Resources
from lucos.model.vefile import VeFile
from lucos.overlay import MembershipSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.simulator.sleep.power import SimulatedPower

CALM = MembershipSettings(period_s=4.0, suspicion_s=8.0, forget_s=200.0)


class PowerCluster(SimulatedPower):
    """Hosts `h1`.. with 4 GiB each. With `voters`, the first five are voters."""

    def __init__(
        self,
        hosts=4,
        *,
        seed=1,
        voters=False,
        overlay="oracle",
        boot_s=30.0,
        remote=(),
        scheduler=None,
        **rates,
    ):
        names = [f"h{number + 1}" for number in range(hosts)]
        plans = tuple(HostPlan(n, "s2" if n in remote else "s1", Resources(800.0, 4096.0)) for n in names)
        sites = tuple(map(SitePlan, sorted({plan.site for plan in plans})))
        platform = Platform(sites, plans, **({"registry": "voters"} if voters else {}))
        fleet = FleetSettings(disks_stay=True, **rates)
        cluster = SimulatedCluster(
            seed, platform, overlay=overlay, membership=CALM, fleet=fleet, scheduler=scheduler
        )
        super().__init__(cluster, boot_s)
        if overlay == "full":
            cluster.settle(120.0)
        self.progress = []

    def run(self, story):
        owner = SimulatedAgent(self.cluster, "h1")

        async def whole():
            await asyncio.sleep(3)
            self.start(owner)
            async with asyncio.timeout(20_000):
                await story(self)

        owner.run(whole())
        assert not self.cluster.simulation.failures, self.cluster.simulation.failures
        assert not self.violations, self.violations

    async def call(self, request, at="h1"):
        return await self.agents[at].call(request, lambda event: self.progress.append(event.text))

    async def off(self, host, at="h1"):
        return await self.call(requests.HostPowerOff(host), at)

    async def on(self, host, at="h1"):
        return await self.call(requests.HostPowerOn(host), at)

    async def status(self, host):
        return (await self.call(requests.HostPowerStatus(host)))[0]

    async def row(self, host):
        return next(row for row in await self.call(requests.Nodes()) if row.name == host)

    def record(self, host):
        stored = self.cluster.registry.records.get(POWER.key(host))
        return stored and POWER.value(stored)

    async def until(self, host, state):
        while not ((record := self.record(host)) and record.state == state):
            await asyncio.sleep(0.5)

    async def launch(self, name, host, memory_mib=512, durability="replicated"):
        text = f'[ve]\nname = "{name}"\nimage = "mini"\ndurability = "{durability}"\n'
        text += '[reliability]\nrestart = "on-failure"\n' * (durability == "replicated")
        text += f'[[vm]]\nname = "a"\nmemory_mib = {memory_mib}\n'
        await self.call(requests.Run(file=VeFile(text)))
        if self.host_of(f"{name}.a") != host:
            await self.call(requests.Migrate(f"{name}.a", host))

    def host_of(self, vm):
        return next((name for name in self.cluster.names if vm in self.cluster.fleet.host(name).domains), "")
