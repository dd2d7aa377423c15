"""The tables of loads, and what the simulator says of traces that are not there."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.common.errors import InputError
from lucos.simulator.inputs.scenario_files import SHIPPED, load_scenario
from lucos.simulator.run import run_one

SCENARIO = """
name = "two"
duration_s = 60
platform = {hosts = 2, cores = 1, watts = [100, 200]}
vms = {count = 2, cpu = 2}
load = {kind = "csv", trace = "load.csv"}
output = {trace = ["csv"]}
"""


def test_loads_are_steps_and_a_trace_for_another_run(tmp_path: Path) -> None:
    (tmp_path / "load.csv").write_text(
        "time_s,vm,cpu_pct\n0,sim.vm1,25\n0,sim.vm2,10\n30,sim.vm1,10\n30,sim.vm2,60\n"
    )
    scenario = tmp_path / "two.toml"
    scenario.write_text(SCENARIO + 'faults = {at = [{at_s = 40, kind = "crash", target = "h1"}]}\n')
    first = run_one(load_scenario(scenario), 1, tmp_path / "first")
    assert (tmp_path / "first" / "vms.csv").read_text().splitlines() == [
        "time_s,vm,cpu_pct,cpus,host",
        "0,sim.vm1,25,2,h1",
        "0,sim.vm2,10,2,h2",
        "30,sim.vm1,10,2,h1",
        "30,sim.vm2,60,2,h2",
        "40,sim.vm1,10,2,",
    ]
    assert (tmp_path / "first" / "hosts.csv").read_text().splitlines() == [
        "time_s,host,power,cpu_pct,given_pct,watts",
        "0,h1,on,50,50,150",
        "0,h2,on,20,20,120",
        "30,h1,on,20,20,120",
        "30,h2,on,120,100,200",
        "40,h1,off,0,0,0",
    ]
    again = load_scenario(scenario, [f"trace={tmp_path / 'first' / 'vms.csv'}"])
    assert run_one(again, 1, tmp_path / "again")["service"] == first["service"]


def test_a_trace_that_is_named_has_to_be_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LUC_DATA", raising=False)
    with pytest.raises(InputError, match=r"there is no trace mine\.tar\.gz"):
        load_scenario(SHIPPED / "planetlab.toml", ["trace=mine.tar.gz"])
    own = tmp_path / "day.toml"
    own.write_text('name = "day"\nkind = "cloudsim"\n[cloudsim]\ntrace = "day.tar"\n')
    with pytest.raises(InputError, match=r"there is no trace day\.tar"):
        load_scenario(own)
    assert load_scenario(SHIPPED / "planetlab.toml").cloudsim.trace == ""
