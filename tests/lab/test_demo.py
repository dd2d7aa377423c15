"""The demo's story, in the simulated world. `make demo` plays it on real guests."""

from __future__ import annotations

import json
from pathlib import Path

from lucos.lab.demo import run_demo


def test_the_demo_relieves_drains_and_fails_over(tmp_path: Path) -> None:
    run_demo(simulated=True, report=tmp_path / "report.json", say=print)
    report = json.loads((tmp_path / "report.json").read_text())
    overload, drain = report["violations"]
    assert overload["reason"].startswith("CPU demand")
    assert drain["reason"].startswith("draining")
    assert overload["end_s"] < drain["start_s"] < drain["end_s"]
    assert {move["from"] for move in report["migrations"]} == {overload["node"], "h4"}
    assert sorted(detection["by"] for detection in report["detections"]) == ["h1", "h2", "h3"]
    (failover,) = report["failovers"]
    assert (failover["vm"], failover["from"]) == ("orders.db", "h4")
    assert failover["to"] != "h4"
    assert report["constraints_broken"] == report["vms_lost"] == []
