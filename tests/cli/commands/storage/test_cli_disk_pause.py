"""What people see of a VM that is paused for its disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from lucos.monitoring.doctor.connectivity import Doctor
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

CAUSE = "the drive is full (make room)"


def test_ps_doctor_and_events_give_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, luc: Callable[..., Any]
) -> None:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    file = tmp_path / "shop.luc"
    file.write_text('[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\n')
    with closing(SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings(), nodes=1)) as agent:

        def findings() -> list[str]:
            return [each.text for each in asyncio.run(Doctor(agent)._vms())]

        assert luc("run", file).code == 0
        agent.luc.fleet.fail_disk("shop.db", CAUSE)
        agent.pass_time(60.0)
        listed = luc("ps").out
        assert f"shop.db: paused for its disk: {CAUSE}" in listed
        assert "luc screen" not in listed
        assert findings() == [f"shop.db is paused for its disk: {CAUSE}"]
        agent.luc.fleet.repair_disk("shop.db")
        agent.pass_time(60.0)
        assert "paused" not in luc("ps").out
        assert findings() == []
        kinds = [event.kind for event in agent.luc.simulation.events if event.kind.startswith("vm.disk")]
        assert kinds == ["vm.disk-failed", "vm.disk-recovered"]
