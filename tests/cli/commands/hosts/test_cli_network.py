"""luc network, with the real operations."""

import json

import pytest

from lucos.networks.settings import HOST_NETWORKS, HostNetworks, NetworkSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent


@pytest.fixture
def host(tmp_path, monkeypatch):
    agent = SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings())
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    yield agent
    agent.close()


def test_a_host_is_pending_until_it_reports_the_present_rules(host, luc):
    def network(*words):
        return json.loads(luc("network", *words, "-o", "json").out)

    host._in_loop(HOST_NETWORKS.put(host, "h1", HostNetworks(loaded=NetworkSettings().digest)))
    before = network("show")
    assert (before["denied"], before["pending"]) == (["169.254.0.0/16"], ["h2"])
    assert network("deny", "10.0.0.0/8")["pending"] == ["h1", "h2"]
    assert network("allow", "10.1.2.3")["allowed"] == ["10.1.2.3/32"]
    assert "10.0.0.0/8, 169.254.0.0/16" in luc("network", "show").out
    assert network("allow", "10.0.0.0/8") == before
    assert network("pool", "172.24.0.0/14")["pools"] == ["172.24.0.0/14"]
    for wrong in ("deny 10.1.2.3/8", "deny fd00::/8", "allow }", "pool 11.0.0.0/8", "pool 10.0.0.0/24"):
        assert luc("network", *wrong.split()).code == 2
    assert network("pool", "default") == before
