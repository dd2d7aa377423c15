"""A data centre that is nearly full: hosts in need find no room, and do not ask for it all the time."""

from __future__ import annotations

from lucos.model import Resources
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.inputs.scenario_files import load_scenario, scenario_path
from lucos.simulator.platform import HostPlan, Platform, SitePlan, VmPlan
from lucos.simulator.run import run_one

HOSTS = 48


def test_hosts_without_room_ask_little_and_are_helped_when_there_is_some() -> None:
    """Each has one core for two VMs; each fourth wants 105 % of it, the others 97 %."""
    hosts = tuple(HostPlan(f"h{n}", "s1", Resources(100.0, 4096.0)) for n in range(HOSTS))
    loads = {f"h{n}": 105.0 if n % 4 == 0 else 97.0 for n in range(HOSTS)}
    vms = tuple(
        VmPlan(f"{host}.{vm}", host, 512, cpu_pct=load_pct / 2)
        for host, load_pct in loads.items()
        for vm in ("a", "b")
    )
    luc = SimulatedCluster(1, Platform((SitePlan("s1"),), hosts, vms), overlay="oracle", keep_events=False)
    started = set[str]()
    luc.simulation.listeners.append(
        lambda event: started.add(event.subject) if event.kind == "partition.started" else None
    )
    luc.simulation.run(120.0)
    assert not luc.fleet.migrations()
    assert len(started) < 20
    assert luc.simulation.messages_sent < HOSTS * 120
    # Each second host has nothing to do any more.
    luc.fleet.set_demands([(f"h{n}.{vm}", 5.0) for n in range(1, HOSTS, 2) for vm in ("a", "b")])

    def relieved() -> bool:
        return all(luc.fleet.host(host).demand_pct <= 100.0 for host in loads)

    assert luc.simulation.run(900.0, stop=relieved)


def test_hosts_that_fill_up_one_after_the_other_do_not_all_ask() -> None:
    """All are nearly full. Every five seconds one more has too much: the first have learned that for all."""
    hosts = tuple(HostPlan(f"h{n}", "s1", Resources(100.0, 4096.0)) for n in range(HOSTS))
    vms = tuple(VmPlan(f"{host.name}.{vm}", host.name, 512, cpu_pct=48.5) for host in hosts for vm in "ab")
    luc = SimulatedCluster(1, Platform((SitePlan("s1"),), hosts, vms), overlay="oracle")
    for turn in range(HOSTS // 2):
        luc.fleet.set_demands([(f"h{2 * turn}.a", 56.5)])
        luc.simulation.run(5.0 * (turn + 1))
    started = [event for event in luc.simulation.events if event.kind == "partition.started"]
    assert 0 < len(started) < HOSTS // 4


def test_a_full_data_centre_moves_vms_into_room_that_appears_and_seldom_asks_the_solver() -> None:
    sets = ["hosts=80", "duration_s=150", "load.mean_pct=85", "vms.cpu_pct=79.2"]
    summary = run_one(load_scenario(scenario_path("seed-10k"), sets), 1)
    assert summary["laws_broken"] == summary["actors_failed"] == []
    assert summary["migrations"]["count"] > 5
    assert summary["solver"]["calls"] < 10
    assert summary["messages"]["per_host_per_s"] < 1.0
