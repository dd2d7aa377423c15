"""How long `luc ps` takes at the head office of many shops: `python -m benchmarks.sim.site_listing`."""

from __future__ import annotations

import argparse
import asyncio
import time
from contextlib import closing
from functools import partial

from benchmarks.sim.runs import verdict
from msgspec.structs import replace
from rich.console import Console

from lucos.api import requests
from lucos.cluster import pki
from lucos.cluster.site_entry import describe
from lucos.control.federation.directory import Directory
from lucos.model import Resources
from lucos.simulator import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan

RTT_MS, LIMIT_S = 50.0, 3.0


class Star(Federation):
    """Each shop knows only the head office. Real joins take time in the square of the number of sites."""

    async def _join(self) -> None:
        names = [cell.name for cell in self._cluster.cells]
        directory = Directory(names[0], names[0], {name: number for number, name in enumerate(names)})
        entries = []
        for number, cell in enumerate(self._cluster.cells):
            pki.create_authority(self._folder / "cells" / cell.name)
            change = partial(replace, hidden=cell.name in self.wan.hidden)
            entries.append(await describe(self._start(cell.names[0]), cell.name, number, change=change))
        office, *shops = self.agents.values()
        await office.sites.install(directory, entries)
        for shop, entry in zip(shops, entries[1:], strict=True):
            await shop.sites.install(replace(directory, me=shop.cell.name), (entries[0], entry))
        self._following = asyncio.create_task(self._follow_agents())


async def measure(console: Console, cluster: SimulatedCluster, federation: Federation) -> None:
    office, *shops = federation.agents.values()

    async def show(when: str) -> None:
        began_s, cpu_s = cluster.simulation.now_s, time.process_time()
        sites = await office.call(requests.SelectSites("all"))
        await office.call(requests.Ps())
        rows = await office.call(requests.SiteVms(sites=tuple(site.name for site in sites)))
        took_s, cpu_s = cluster.simulation.now_s - began_s, time.process_time() - cpu_s
        counts = f"{len(rows)} VMs, {sum(row.age_s > 0 for row in rows)} last known"
        text = f"{when}: {took_s:.2f} simulated s, {counts}; {cpu_s:.1f} CPU s for all sites"
        verdict(console, text, took_s <= LIMIT_S and len(rows) == len(shops))

    await asyncio.sleep(3.0)
    await asyncio.gather(*(shop.call(requests.Launch("mini", "till", memory_mib=64)) for shop in shops))
    await asyncio.sleep(2.0)
    await office.call(requests.SiteLs())
    await show("all sites up")
    for shop in shops[::10]:
        cluster.crash_host(shop.node)
    await show("a tenth has just gone silent")
    await office.call(requests.SiteLs())
    await show("their outage is known")


def main(count: int) -> None:
    sites = tuple(SitePlan(f"s{n}", autonomous=n > 0) for n in range(count))
    hosts = tuple(HostPlan(f"h{n}", site.name, Resources(800.0, 4096.0)) for n, site in enumerate(sites))
    platform = Platform(sites, hosts, between_rtt_ms=RTT_MS, registry="voters")
    cluster = SimulatedCluster(1, platform, overlay="oracle")
    with closing(Star(cluster, hidden=[site.name for site in sites[1:]])) as federation:
        federation.run(measure(Console(width=110, highlight=False), cluster, federation))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sites", type=int, default=200)
    main(parser.parse_args().sites)
