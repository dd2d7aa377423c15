"""Logs of batch machines as vjobs: submitted when they were, run as long as they did, in our order."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.common.errors import InputError, OperationFailed
from lucos.simulator.inputs.scenario_files import load_scenario
from lucos.simulator.run import run_one
from lucos.simulator.traces.formats import import_trace
from lucos.simulator.traces.recorder import ImportOptions
from lucos.simulator.vjobs import VjobsSettings, run_vjobs

# Job, submitted, waited, ran, processors; 4 of 4 cores, 2 at half load, 2.
LOG = """\
; MaxProcs: 4
1 0 0 600 4 600 -1 4 900 -1 1 1 1 -1 1 -1 -1 -1
2 60 540 300 2 150 -1 2 900 -1 1 2 1 -1 1 -1 -1 -1
3 120 480 300 2 300 -1 2 900 -1 1 3 1 -1 1 -1 -1 -1
"""
SCENARIO = """\
name = "log"
kind = "vjobs"

[vjobs]
hosts = 2
vjobs = 3
trace = "log.npz"

[vjobs.queue]
period_s = 30
policy = {policy = "fcfs"}
"""


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    (tmp_path / "log.swf").write_text(LOG)
    import_trace("swf", tmp_path / "log.swf", tmp_path / "log.npz", ImportOptions(memory_mib=512))
    path = tmp_path / "log.toml"
    path.write_text(SCENARIO)
    return path


def test_jobs_wait_for_each_other_as_the_queue_says(scenario: Path) -> None:
    summary = run_one(load_scenario(scenario), 1)
    jobs = {job["profile"]: job for job in summary["vjobs"]["jobs"]}
    assert summary["vms"] == 8
    spans = {name: {state: end - begin for state, begin, end in job["spans"]} for name, job in jobs.items()}
    assert spans["1"]["running"] == pytest.approx(600, abs=30)
    assert spans["2"]["running"] == pytest.approx(300, abs=30)
    assert spans["2"]["waiting"] == pytest.approx(570, abs=60), "the first job has all hosts for 600 s"
    assert summary["simulated_s"] == pytest.approx(960, abs=60)


def test_a_job_without_room_is_told_at_once(scenario: Path) -> None:
    with pytest.raises(InputError, match="the job 1 needs 4 cores, the 1 hosts have less"):
        run_one(load_scenario(scenario, ["hosts=1"]), 1)


def test_vjobs_that_outlast_the_run_name_its_limit() -> None:
    with pytest.raises(OperationFailed, match="only 0 of 1 vjobs ended within 5 s"):
        run_vjobs(1, VjobsSettings(vjobs=1, simulated_s_max=5))
