"""How much simulated time a listing takes over 1,000 hosts on four sites."""

from __future__ import annotations

from benchmarks.sim.runs import verdict
from rich.console import Console

from lucos.api.requests import Ps
from lucos.cli.output.live_view import SLOW_S
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.inputs.scenario_files import load_scenario, scenario_path
from lucos.simulator.scenario import platform_of

DEAD_EVERY = 50


def show_listing(console: Console) -> None:
    platform = platform_of(load_scenario(scenario_path("whole"), ["owners.ves=0"]), 1)
    for quick, limit_s in ((True, 1.0 - SLOW_S), (False, 3.0)):
        luc = SimulatedCluster(1, platform, overlay="oracle", environments=True)
        luc.simulation.run(10.0)
        for dead in ([], luc.names[1::DEAD_EVERY]):
            for host in dead:
                luc.fleet.crash_host(host)
            began_s, agent = luc.simulation.now_s, SimulatedAgent(luc, luc.names[0])
            rows = agent.run(agent.call(Ps(quick=quick)))
            took_s = luc.simulation.now_s - began_s
            what = f"{'first screen' if quick else 'all'}, {len(dead)} hosts just died"
            verdict(console, f"{what}: {len(rows):,} VMs after {took_s:.2f} s", took_s <= limit_s)
