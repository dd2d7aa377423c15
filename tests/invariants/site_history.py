"""A seeded history of commands, writes and faults in sites of 3, 3 and 1 hosts.

Each site has a steady VE, which no command stops, and a VE that commands change. Only faults inside a site
excuse a failed command or flush there.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing, suppress
from functools import cache, partial
from math import inf
from random import Random

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.control.federation.summary import last_known
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Resources
from lucos.resources.host.settings import HostSettings
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.simulator.invariants.sites import SiteInvariants
from lucos.simulator.invariants.volumes import VolumeInvariants
from lucos.simulator.platform import HostPlan, Platform, SitePlan

SITES = {"paris": ["h1", "h2", "h3"], "lyon": ["h4", "h5", "h6"], "nice": ["h7"]}
ROOM = Resources(800.0, 4096.0)
STEPS, SETTLE_S = 12, 45.0


@cache
def described(name, hosts):
    fence = ", ".join(f"@{host}" for host in hosts)
    return parse_ve(
        f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "vm"\ncount = 2\n[network]\n[reliability]\n'
        f'restart = "on-failure"\n[constraints]\nplasma = "fence({{vm1, vm2}}, {{{fence}}});"'
    )


class SiteHistory:
    test_file = "test_site_histories.py"

    def __init__(self, seed, *, autonomous=True):
        self.seed, self.random = seed, Random(f"{seed}/sites")
        platform = Platform(
            tuple(SitePlan(site, autonomous=autonomous) for site in SITES),
            tuple(HostPlan(host, site, ROOM) for site, hosts in SITES.items() for host in hosts),
            between_rtt_ms=self.random.choice((10.0, 100.0)),
            registry="voters",
        )
        fleet = FleetSettings(disks_stay=True, upload_mibps=5.0, disk_copy_mibps=5.0)
        host = HostSettings(ROOM, notices=True)
        self.luc = luc = SimulatedCluster(seed, platform, overlay="oracle", host=host, fleet=fleet)
        self.simulation, self.lines, self.broken, self.counts = luc.simulation, [], [], Counter()
        self.volumes = [VolumeInvariants(luc, self.fail, cell) for cell in luc.cells]
        self.invariants = SiteInvariants(luc, SITES, self.fail)
        self.calm_s = dict.fromkeys(SITES, -inf)
        self.states = dict.fromkeys(SITES, "absent")  # of the changing VEs
        self.cuts, self.is_stormy = [], True
        self.simulation.listeners.append(self.hear)

    def live(self):
        """Raises `InvariantViolated`."""
        with closing(Federation(self.luc)) as federation:
            self.agents = federation.agents
            federation.run(self.story())
        return self

    def note(self, text):
        self.lines.append(f"{self.simulation.now_s:8.3f} {text}")

    def hear(self, event):
        self.counts[event.kind] += 1
        if event.kind.startswith(("vm.", "ve.", "volume.", "migration.")):
            self.note(f"        {event.node}: {event.kind} {event.subject}: {event.text}")

    def fail(self, invariant, text):
        self.broken.append(f"invariant {invariant} broken: {text}")
        self.note(self.broken[-1])

    async def wait(self, duration_s):
        await asyncio.sleep(duration_s)
        if found := [*self.broken, *map(repr, self.simulation.failures)]:
            replay = f"pytest tests/invariants/{self.test_file} --history-seed {self.seed} -s"
            raise InvariantViolated("\n".join((found[0], *self.lines, f"replay: {replay}")))

    async def story(self):
        for site, hosts in SITES.items():
            await self.type(site, requests.Run(described(site, tuple(hosts))))
        steady = self.invariants.steady = {
            vm for vm in self.luc.fleet.running() if not self.crosses_sites(vm)
        }
        self.write()
        for _ in range(STEPS):
            site = self.random.choice([*SITES])
            self.simulation.schedule(self.random.random() * 2, self.fault)
            await self.command(site)
            await self.wait(self.random.choice((0.5, 3.0, 15.0)))
        self.is_stormy = False
        await self.wait(2.0)  # for the last fault
        for site, hosts in SITES.items():
            self.note(f"! {site} stays cut off")
            self.cut(hosts)
        await self.wait(max(max(self.calm_s.values()) - self.simulation.now_s, 0.0) + SETTLE_S)
        if missing := steady - self.luc.fleet.running().keys():
            self.fail(6, f"{sorted(missing)} did not come back during the cut")
        await self.check_summaries(reachable=False)
        await self.heal_all()

    async def heal_all(self):
        self.note("! all cuts heal")
        self.luc.fleet.on_run.append(
            lambda domain: (
                self.crosses_sites(domain.spec.id)
                or self.fail(12, f"healing started or stopped {domain.spec.id}")
            )
        )
        self.cuts.clear()
        self.luc.heal()
        await self.wait(30.0)
        await self.check_summaries(reachable=True)

    def crosses_sites(self, _vm):
        return False

    async def check_summaries(self, *, reachable):
        for site, hosts in SITES.items():
            for other, state in (await last_known(self.agents[hosts[0]])).items():
                if bool(state.failed_s) == reachable or (reachable and not state.summary.vms):
                    self.fail("of summaries", f"{site} has {state} of {other}")
        await self.wait(0.0)

    def write(self):
        self.simulation.schedule(self.random.uniform(0.0, 6.0), self.write)
        for volumes in self.volumes:
            for domain, disk in [*volumes.in_use()]:
                if volumes.write(disk):
                    self.counts["writes"] += 1
                elif self.calm_s[domain.host.site] < self.simulation.now_s:
                    self.fail(12, f"a flush of {disk.vm} waits")

    async def command(self, site):
        name, hosts = f"{site}2", SITES[site]
        ve, remove = described(name, tuple(hosts)), (requests.Delete(name), "absent")
        choices = {
            "absent": [(requests.Run(ve), "running")],
            "running": [(requests.Stop(name), "stopped"), remove],
            "stopped": [(requests.Start(name), "running"), remove],
            "unknown": [remove],
        }[state := self.states[site]]
        if len(hosts) > 1:
            choices.append((requests.Migrate(f"{site}.vm1"), state))
        request, after = self.random.choice(choices)
        for volumes in self.volumes if isinstance(request, requests.Run) else ():
            volumes.allow(vm.id for vm in ve.vms)
        done = await self.type(site, request, may_fail=state == "unknown")
        for volumes in self.volumes if done and isinstance(request, requests.Run) else ():
            volumes.done([vm.id for vm in ve.vms])
        self.states[site] = after if done or after == state else "unknown"

    async def type(self, site, request, *, may_fail=False):
        host, began_s = self.random.choice(SITES[site]), self.simulation.now_s
        self.note(f"{host}$ {type(request).__name__}")
        error = "no answer"
        if agent := self.agents.get(host):
            try:
                with suppress(TimeoutError):
                    result = await asyncio.wait_for(agent.call(request), 30.0)
                    outcomes = result if isinstance(result, list) else [result]
                    error = "".join(repr(outcome) for outcome in outcomes if not getattr(outcome, "ok", True))
            except LucError as refusal:
                error = refusal.message
        self.note(f"    {error or 'done'}")
        if error and self.calm_s[site] < began_s and not may_fail:
            self.fail("of commands", f"{type(request).__name__} failed in {site}: {error}")
        self.counts["done in a cut"] += not error and any(hosts is SITES[site] for hosts, _ in self.cuts)
        return not error

    def fault(self, host=""):
        site, lasts_s = self.random.choice([*SITES]), self.random.choice((2.0, 12.0, 40.0))
        site = self.luc.fleet.host(host).site if host else site
        kind = self.random.choice((*["uplink"] * (2 if host else 6), "crash", "crash", "cable", "blackout"))
        hosts = SITES[site] if kind in ("uplink", "blackout") else [host or self.random.choice(SITES[site])]
        self.note(f"! {kind}: {', '.join(hosts)} for {lasts_s:g} s")
        if kind != "uplink":
            self.calm_s[site] = max(self.calm_s[site], self.simulation.now_s + lasts_s + SETTLE_S)
        if kind in ("uplink", "cable"):
            self.cut(hosts, oneway=self.random.random() < 0.2)
            self.simulation.schedule(lasts_s, partial(self.heal, self.cuts[-1]))
            return
        for name in hosts:
            if self.luc.fleet.host(name).up:
                self.luc.crash_host(name)
                self.simulation.schedule(lasts_s + self.random.random(), partial(self.luc.repair_host, name))

    def cut(self, hosts, *, oneway=False):
        self.cuts.append((hosts, oneway))
        self.luc.cut(hosts, oneway=oneway)

    def heal(self, cut):
        self.cuts.remove(cut)
        with self.simulation.network.one_change():
            self.luc.heal()
            for hosts, oneway in self.cuts:
                self.luc.cut(hosts, oneway=oneway)
