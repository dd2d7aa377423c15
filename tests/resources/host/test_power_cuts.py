"""Hosts of a site lose power or their link during a command. Afterwards, the VM needs no repair."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from functools import partial
from random import Random

import pytest

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Resources
from lucos.resources.host.settings import HostSettings
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.invariants.volumes import VolumeInvariants
from lucos.simulator.platform import HostPlan, Platform, SitePlan

HOSTS, CAPACITY = ("h1", "h2", "h3"), Resources(800.0, 4096.0)
SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\n[reliability]\nrestart = "{}"'
# With these VMs, every host keeps a lease.
OTHERS = (
    '[ve]\nname = "other"\nimage = "mini"\n[[vm]]\nname = "vm"\ncount = 3\n[reliability]\nrestart = "always"'
)
MIGRATE, STOP, START = requests.Migrate("shop.db"), requests.Stop("shop"), requests.Start("shop")
SUSPEND, RESUME = requests.Suspend("shop"), requests.Resume("shop")
# The commands before the interrupted one, that command, and those that make the VM run again.
CASES = {
    "migrate": ((), MIGRATE, ()),
    "stop": ((), STOP, (START,)),
    "start": ((STOP,), START, (START,)),
    "suspend": ((), SUSPEND, (RESUME,)),
    "resume": ((SUSPEND,), RESUME, (RESUME,)),
}


class PowerCut:
    def __init__(self, seed):
        self.random, self.broken = Random(seed), []
        hosts = tuple(HostPlan(name, "paris", CAPACITY) for name in HOSTS)
        self.luc = SimulatedCluster(
            seed,
            Platform((SitePlan("paris"),), hosts, registry="voters"),
            overlay="oracle",
            host=HostSettings(CAPACITY, notices=True),
            fleet=FleetSettings(disks_stay=True),
        )
        self.simulation = self.luc.simulation
        self.simulation.listeners.append(lambda it: self.note(it.node, it.kind, it.subject, it.text))
        self.volumes = VolumeInvariants(self.luc, lambda *fault: self.broken.append(fault), *self.luc.cells)

    def note(self, *words):
        print(f"{self.simulation.now_s:8.3f}", *words)

    def home(self):
        return self.luc.fleet.running().get("shop.db")

    def cut(self):
        off_s = self.random.choice((2.0, 9.0, 20.0))
        if self.random.random() < 0.4:
            self.note(name := self.random.choice(HOSTS), "loses its link for", off_s := off_s / 2 + 1.0)
            self.luc.cut([name], oneway=self.random.random() < 0.3)
            self.simulation.schedule(off_s, self.luc.heal)
            return
        for name in self.random.sample(HOSTS, self.random.choice((1, 2, 3, 3))):
            self.note(name, "loses power for", off_s)
            self.luc.crash_host(name)
            self.simulation.schedule(off_s + self.random.random(), partial(self.luc.repair_host, name))

    async def do(self, request):
        """Returns the failed outcomes."""
        for _, disk in [*self.volumes.in_use()]:
            self.volumes.write(disk)
        self.note(
            host := self.random.choice([name for name in HOSTS if self.luc.fleet.host(name).up]),
            type(request).__name__,
        )
        result = await asyncio.wait_for(self.agents[host].call(request), 60.0)
        return [
            it for it in (result if isinstance(result, list) else [result]) if not getattr(it, "ok", True)
        ]

    async def story(self, agents, before, command, after):
        self.agents = agents
        ve = parse_ve(SHOP.format(self.random.choice(("never", "on-failure", "on-failure"))))
        others = self.random.choice(((), (requests.Run(parse_ve(OTHERS)),)))
        for request in (*others, requests.Run(ve), *before):
            assert not await self.do(request)
            await asyncio.sleep(self.random.uniform(0.0, 5.0))
        # Most steps of a command are in its first milliseconds.
        self.simulation.schedule(
            self.random.uniform(0.0, self.random.choice((0.04, 1.0, 1.0, 4.0))), self.cut
        )
        with suppress(LucError, TimeoutError):
            await self.do(command)
        await asyncio.sleep(70.0)
        for request in () if self.home() else after:
            assert not await self.do(request)
        assert self.home()
        if ve.reliability.restart != "never" and self.random.random() < 0.5:
            await asyncio.sleep(10.0)  # for the replica
            self.note(*self.home(), "dies")
            self.luc.crash_host(*self.home())
            await asyncio.sleep(30.0)
            assert self.home()
        for request in self.random.choice(((MIGRATE,), (STOP, START), (SUSPEND, RESUME))):
            assert not await self.do(request)
        assert self.home()
        assert not [*self.broken, *self.simulation.failures]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("command", CASES)
def test_a_cut_during_a_command_needs_no_repair(command, seed):
    history = PowerCut(seed)
    with closing(Federation(history.luc)) as federation:
        federation.run(history.story(federation.agents, *CASES[command]))
