"""A simulated cluster behind the real socket."""

import pytest

from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent


@pytest.fixture
def agent(tmp_path, monkeypatch):
    agent = SimulatedAgent(tmp_path / "h1.sock", SchedulerSettings())
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "h1.sock"))
    yield agent
    agent.close()
