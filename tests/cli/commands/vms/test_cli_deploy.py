"""`luc deploy --simulated`, and commands in a large simulated fleet."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from lucos.api import requests
from lucos.environments.vefile.reader import parse_fleet
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.fleets import deploy_simulated, simulated_hosts

FILE = '[ve]\nname = "storm"\nimage = "mini"\n[[vm]]\nname = "w"\ncount = 200\n'


def test_a_simulated_fleet_is_the_same_each_time(luc: Callable[..., Any], tmp_path: Path) -> None:
    file = tmp_path / "storm.luc"
    file.write_text(FILE)
    first, second = (luc("deploy", file, "--simulated", "--count", "30", "--watch") for _ in range(2))
    assert first.out.startswith("storm: 30 VMs up on 2 simulated hosts")
    assert (first.out, first.err) == (second.out, second.err)
    assert "add --simulated" in luc("deploy", file, "--hosts", "3").err


def test_a_command_reaches_200_guests_and_names_those_that_hang() -> None:
    hosts = simulated_hosts(4)
    deploy_simulated(hosts, parse_fleet(FILE + '[fleet]\nstart = "clone"'))
    hosts.fleet.hang_vm("storm.w77")
    agent = SimulatedAgent(hosts, "h2")
    results = agent.run(agent.call(requests.Exec("storm.w*", "true")))
    assert (len(results), [ran.vm for ran in results if ran.code != 0]) == (200, ["storm.w77"])
