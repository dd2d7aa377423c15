"""A site history in which the VMs of one VE migrate between the sites, with faults aimed at the hand-over."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from functools import partial

from msgspec.structs import replace
from site_history import SETTLE_S, SITES, SiteHistory

from lucos.api import requests
from lucos.control.calls import call
from lucos.control.federation.service import REQUEST_S
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.workflows.parts import RecordSpan
from lucos.model import VmState

SHOP = """
[ve]
name = "shop"
image = "mini"
[[vm]]
name = "web"
[[vm]]
name = "db"
[[disk]]
name = "data"
vm = "db"
size_gib = 1
[network]
[reliability]
restart = "on-failure"
"""
CALM_MIGRATIONS = 6
"""These precede the random faults, under which few transfers start."""
VMS = ("shop.db", "shop.web")


class MigrationHistory(SiteHistory):
    test_file = "test_site_migrations.py"

    def __init__(self, seed):
        super().__init__(seed)
        self.flushed = defaultdict(set)  # by volume, in all sites
        self.aimed = False
        self.luc.fleet.on_run.append(self.run_changed)

    def agent(self, site):
        return next(self.agents[host] for host in SITES[site] if host in self.agents)

    def site_of(self, vm):
        return "".join(self.luc.fleet.host(host).site for host in self.luc.fleet.running().get(vm, ()))

    async def share(self, ve):
        """Run a VE in paris, and record it in all sites as `luc ve add-site` does."""
        await self.type("paris", requests.Run(ve))
        span = Span("id", (*SITES,), await VES.get(self.agent("paris"), ve.name), "1")
        for site in SITES:
            await call(self.agent(site), ENVIRONMENTS, partial(RecordSpan, span=span), ACTION_TIMEOUT_S)

    async def drop_lost(self, site, lost):
        def dropped(span):
            return replace(span, members=tuple(each for each in span.members if each != lost))

        await SPANS.update(self.agent(site), "shop", dropped)

    async def story(self):
        await self.share(parse_ve(SHOP))
        self.write()
        for _ in range(CALM_MIGRATIONS):
            await self.migrate(self.random.choice(VMS))
            await self.wait(min(max(max(self.calm_s.values()) - self.simulation.now_s, 3.0), 20.0))
        self.aimed = False
        await self.wait(max(max(self.calm_s.values()) - self.simulation.now_s, 3.0))
        self.migrations = [asyncio.create_task(self.migrate_often(vm)) for vm in VMS]
        await super().story()

    async def migrate_often(self, vm):
        await asyncio.sleep(10.0)
        while self.is_stormy:
            await self.migrate(vm)
            await asyncio.sleep(self.random.uniform(0.0, 10.0))

    async def migrate(self, vm):
        if here := self.site_of(vm):
            there = self.random.choice([site for site in SITES if site != here])
            self.aimed = self.random.random() < 0.6
            self.note(f"{vm}: {here} -> {there}")
            crossed = await self.type(here, requests.Migrate(vm, there), may_fail=True)
            self.counts["crossed"] += crossed

    def restart_agent(self, host):
        site = self.luc.fleet.host(host).site
        if self.calm_s[site] < self.simulation.now_s:
            self.note(f"! the agent of {host} restarts")
            self.calm_s[site] = self.simulation.now_s + SETTLE_S
            self.luc.stop_agent(host)
            self.luc.start_agent(host)

    def run_changed(self, domain):
        self.check_writes()
        if domain.crossing and domain.state is VmState.PAUSED and self.aimed and self.is_stormy:
            self.aimed = False
            delay_s = self.random.uniform(0.0, 0.05 + self.luc.platform.between_rtt_ms / 400)
            end = self.random.choice(self.luc.fleet.lives(domain.spec.id)).host
            fault = self.restart_agent if self.random.random() < 0.25 else self.fault
            self.simulation.schedule(delay_s, partial(fault, end.name))

    def write(self):
        super().write()
        self.check_writes()

    def check_writes(self):
        for domain, disk in (each for volumes in self.volumes for each in volumes.in_use()):
            if domain.spec.ve == "shop":
                if missing := self.flushed[disk.volume] - disk.data.writes:
                    self.fail(9, f"{disk.volume} lacks the writes {sorted(missing)} on {disk.host.name}")
                self.flushed[disk.volume] |= disk.data.writes

    def crosses_sites(self, vm):
        return vm in VMS

    async def heal_all(self):
        await super().heal_all()
        await asyncio.gather(*self.migrations)
        if any([await MOVES.values(self.agent(site)) for site in SITES]):
            await self.wait(REQUEST_S)  # unlike TCP, the simulated link never repeats the answer to an offer
        await self.check_settled(SITES)

    async def check_settled(self, sites):
        for site in sites:
            agent = self.agent(site)
            listed = sorted(vm.id for vm in (await VES.get(agent, "shop")).vms)
            if listed != [vm for vm in VMS if self.site_of(vm) == site]:
                self.fail(6, f"{site} lists {listed}, and {self.luc.fleet.running()} run")
            if unfinished := await MOVES.values(agent) or (await SPANS.get(agent, "shop")).moving:
                self.fail(6, f"{site} has not finished {unfinished}")
        for vm in VMS if sites is SITES else ():
            if not self.site_of(vm) or len(self.luc.fleet.lives(vm)) != 1:
                self.fail(4, f"{vm} is on {[each.host.name for each in self.luc.fleet.lives(vm)]}")
        await self.wait(0.0)
