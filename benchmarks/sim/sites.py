"""What the distance between sites and their number cost: `python -m benchmarks.sim.sites`."""

from __future__ import annotations

import argparse
from contextlib import closing
from statistics import mean

from benchmarks.sim.runs import run, verdict
from rich.console import Console

from lucos.api.requests import Run
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Resources
from lucos.simulator import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan

SHOP = """
[ve]
name = "shop"
image = "mini"
[[vm]]
name = "db"
[reliability]
restart = "on-failure"
[constraints]
plasma = "fence({db}, {@h5, @h6, @h7});"
"""
SEEDS = range(5)


def local_times_s(seed: int, rtt_ms: float, *, autonomous: bool) -> tuple[float, float]:
    """A start and a failover in a site of three hosts, beside a site of four."""
    sites = SitePlan("paris"), SitePlan("lyon", autonomous=autonomous)
    hosts = tuple(HostPlan(f"h{n}", sites[n > 4].name, Resources(800.0, 4096.0)) for n in range(1, 8))
    platform = Platform(sites, hosts, between_rtt_ms=rtt_ms, registry="voters")
    cluster = SimulatedCluster(seed, platform, overlay="oracle")
    simulation = cluster.simulation
    with closing(Federation(cluster)) as federation:
        federation.to(began_s := 5.0)
        federation.run(federation.agents["h6"].call(Run(parse_ve(SHOP))))
        start_s = simulation.now_s - began_s
        federation.to(crashed_s := 30.0 + seed / 2)  # at each phase of the lease
        cluster.crash_host(cluster.fleet.where("shop.db"))
        started_s: list[float] = []
        cluster.fleet.on_run.append(lambda _domain: started_s.append(simulation.now_s))
        federation.to(crashed_s + 40.0)
    return start_s, started_s[0] - crashed_s


def show_latency(console: Console) -> None:
    for autonomous in (False, True):
        near, far = (
            [local_times_s(seed, ms, autonomous=autonomous) for seed in SEEDS] for ms in (0.5, 100.0)
        )
        for at, what in enumerate(("start", "failover")):
            near_s, far_s = (mean(times[at] for times in runs) for runs in (near, far))
            text = f"{what}: {near_s:.2f} s, with 100 ms {far_s:.2f} s ({far_s / near_s:.2f} times)"
            if autonomous:
                verdict(console, f"autonomous site, {text}", far_s <= 1.2 * near_s)
            else:
                console.print(f"ordinary site, {text}")


def show_scale(console: Console, counts: list[int], hosts: int, duration_s: float) -> None:
    loads = []
    for sites in counts:
        sizes = {"platform.sites": sites, "platform.hosts": sites * hosts, "owners.ves": sites * hosts // 2}
        summary = run("sites", 1, duration_s=duration_s, **sizes)
        cost = f"{summary['cpu_s']:.0f} CPU s, {summary['peak_rss_mb']:.0f} MB, faults {summary['faults']}"
        console.print(f"{sites} sites, {summary['hosts']} hosts, {summary['vms']} VMs: {cost}")
        loads.append([*summary["sites"].values()])
        verdict(
            console, f"no actor or controller failed {summary['actors_failed']}", not summary["actors_failed"]
        )
    for rate in ("requests_per_s", "messages_per_host_per_s"):
        for what, combine in (("mean", mean), ("busiest site", max)):
            few, many = (combine([site[rate] for site in load]) for load in loads)
            verdict(
                console,
                f"{rate}, {what}: {few:.2f}, then {many:.2f} ({many / few:.2f} times)",
                many <= 1.5 * few,
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sites", type=int, nargs=2, default=[10, 200], help="the two numbers of sites")
    parser.add_argument("--hosts", type=int, default=50, help="hosts in each site")
    parser.add_argument("--duration-s", type=float, default=600.0)
    asked, shown = parser.parse_args(), Console(width=110, highlight=False)
    if min(*asked.sites, asked.hosts) < 2:
        parser.error("--sites and --hosts need at least 2")
    show_latency(shown)
    show_scale(shown, asked.sites, asked.hosts, asked.duration_s)
