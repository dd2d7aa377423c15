"""VM traces in the simulator: arrivals, departures, and refusals for lack of capacity."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from lucos.common.errors import InputError
from lucos.simulator.inputs.platform_table import host_plans
from lucos.simulator.inputs.scenario_files import load_runs, load_scenario
from lucos.simulator.run import ClusterRun, run_one
from lucos.simulator.scenario import first_hosts, guests_of
from lucos.simulator.traces.columns import Trace
from lucos.simulator.traces.formats import import_trace
from lucos.simulator.traces.recorder import ImportOptions

SCENARIO = """\
name = "recorded"
duration_s = 600

[platform]
hosts = 2
cores = 4
memory_mib = 8192
watts = [100, 200]

[vms]
placement = "first-fit"

[load]
kind = "trace"
trace = "trace.npz"

[scheduler]
strategy = "none"
"""
VMS = {
    "vm": ["web", "db", "batch", "late"],
    "owner": ["shop", "shop", "lab", "lab"],
    "start_s": [0.0, 0.0, 100.0, 900.0],
    "end_s": [np.inf, 300.0, 400.0, np.inf],
    "cpu": [2.0, 2.0, 0.5, 1.0],
    "memory_mib": [2048, 2048, 1024, 1024],
}
CHANGES = {"time_s": [0, 0, 100, 200, 900], "number": [0, 1, 2, 0, 3], "cpu_pct": [50, 100, 80, 25, 10]}
Write = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """A trace as anybody can write it, and the scenario that runs it."""

    def written(**columns: Any) -> Path:
        np.savez(tmp_path / "trace.npz", **{**VMS, **CHANGES, **columns})
        path = tmp_path / "recorded.toml"
        path.write_text(SCENARIO)
        return path

    return written


def test_vms_come_and_go_with_their_sizes_and_loads(write: Write) -> None:
    run = ClusterRun(load_scenario(write()), 1)
    fleet = run.luc.fleet
    run.to(1.0)
    assert fleet.demands() == {"o2.vm1": 100.0, "o2.vm2": 200.0}
    run.to(150.0)
    assert fleet.demands() == {"o2.vm1": 100.0, "o2.vm2": 200.0, "o1.vm3": 40.0}
    assert fleet.where("o1.vm3") == "h2", "h1 has promised its four cores"
    run.to(350.0)
    assert fleet.demands() == {"o2.vm1": 50.0, "o1.vm3": 40.0}
    run.to(600.0)
    assert fleet.demands() == {"o2.vm1": 50.0}
    summary = run.summary()
    assert summary["clients"] == {"arrived": 1, "departed": 2}
    assert summary["laws_broken"] == []


def test_sizes_beside_those_of_the_trace_are_told_to_have_no_effect(write: Write) -> None:
    notes = [ClusterRun(load_scenario(write(), sets), 1).load_notes for sets in ([], ["vms.memory_mib=2048"])]
    assert [any("vms.memory_mib" in note for note in told) for told in notes] == [False, True]


def test_who_finds_no_room_is_refused(write: Write) -> None:
    """From the beginning and later, for want of memory and of cores."""
    for sizes in ({"memory_mib": [8192] * 4}, {"cpu": [4.0, 3.8, 0.5, 1.0]}, {"cpu": [4.0, 4.5, 4.0, 1.0]}):
        summary = run_one(load_scenario(write(**sizes)), 1)
        assert summary["clients"]["refused"] == 1, sizes


def test_the_seed_draws_vms_of_a_larger_trace(write: Write) -> None:
    """If more VMs are requested than the trace has, some repeat."""

    def names(count: int, seed: int) -> list[str]:
        scenario = load_scenario(write(), [f"vms.count={count}", "duration_s=1000"])
        return sorted(ClusterRun(scenario, seed).driver.names)

    assert len({tuple(names(2, seed)) for seed in range(8)}) > 1
    assert names(2, 3) == names(2, 3)
    assert names(4, 1) == ["o1.vm3", "o1.vm4", "o2.vm1", "o2.vm2"]
    assert len(set(names(9, 1))) == 9


def test_the_study_of_the_manual_draws_the_same_vms_for_each_strategy(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    trace = write().with_name("trace.npz")
    trace.rename(trace.with_name("planetlab.npz"))
    monkeypatch.setenv("LUC_DATA", str(trace.parent))
    runs = load_runs(Path(__file__).parents[3] / "examples" / "study.toml")
    assert len(runs) == 15
    hosts = Counter(name.rstrip("0123456789") for name in runs[0].scenario.host_sites)
    assert hosts == {"old": 80, "new": 80, "large": 40}
    one, same, other = (guests_of(runs[n].scenario, runs[n].seed) for n in (0, 5, 1))
    assert len(one) == 2400
    assert one == same != other
    plans = tuple(host_plans(runs[0].scenario.platform))
    assert None not in first_hosts(runs[0].scenario, [guest.size for guest in one], plans, 1)


@pytest.mark.parametrize(
    ("columns", "said"),
    [
        ({"time_s": [0, 0, 200, 100, 900]}, "time_s is not in order"),
        ({"number": [0, 1, 2, 0, 4]}, "number must be from 0 to 3"),
        ({"cpu_pct": [50, 100, 80, 25, 101]}, "cpu_pct must be from 0 to 100"),
        ({"cpu_pct": [50]}, "not equally long"),
        ({"cpu": [1.0, 0.0, 1.0, 1.0]}, "the VM db has no CPU"),
        ({"cpu": [1.0]}, "cpu has the shape"),
        ({"owner": [1, 2, 3, 4]}, "owner must be texts"),
    ],
)
def test_columns_that_contradict_are_told(write: Write, columns: dict[str, Any], said: str) -> None:
    path = write(**columns).with_name("trace.npz")
    with pytest.raises(InputError, match=said):
        list(Trace(path).changes(range(4), 1e9))


def test_another_file_is_no_trace(tmp_path: Path) -> None:
    path = tmp_path / "trace.npz"
    path.write_text("time_s,vm,cpu_pct\n")
    with pytest.raises(InputError, match="is no trace"):
        Trace(path)
    np.savez(path, vm=["a"])
    with pytest.raises(InputError, match="the trace lacks owner, start_s"):
        Trace(path)


DAY = """\
name = "planetlab"
duration_s = 86400

[platform]
cores = 2
memory_mib = 4096
unloaded_watts = 0

[[platform.host]]          # HP ProLiant ML110 G4
number = 400
speed = 0.6992             # 1860 of 2660 MIPS
watts = [86, 89.4, 92.6, 96, 99.5, 102, 106, 108, 112, 114, 117]

[[platform.host]]          # HP ProLiant ML110 G5
number = 400
watts = [93.7, 97, 101, 105, 110, 116, 121, 125, 129, 133, 135]

[vms]
placement = "first-fit"
kind = [
  {number = 263, cpu = 0.9398, memory_mib = 870},
  {number = 263, cpu = 0.7519, memory_mib = 1740},
  {number = 263, cpu = 0.3759, memory_mib = 1740},
  {number = 263, cpu = 0.188, memory_mib = 613},
]

[load]
kind = "trace"
trace = "day.npz"

[scheduler]
strategy = "none"
"""


@pytest.mark.skipif("LUC_DATA" not in os.environ, reason="LUC_DATA is not set")
def test_cloudsims_day_without_consolidation_takes_as_much_energy(tmp_path: Path) -> None:
    """802.75 kWh in CloudSim 3.0.3, whose hosts without load are off, and whose idle VMs end."""
    source = Path(os.environ["LUC_DATA"]) / "planetlab" / "20110303.tar.gz"
    import_trace("planetlab", source, tmp_path / "day.npz", ImportOptions(idle_ends=True))
    (tmp_path / "day.toml").write_text(DAY)
    summary = run_one(load_scenario(tmp_path / "day.toml"), 1)
    assert summary["energy_kwh"] == pytest.approx(802.75, rel=0.01)
    assert summary["migrations"]["count"] == 0
