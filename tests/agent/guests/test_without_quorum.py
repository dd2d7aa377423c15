"""Listings, commands and consoles on a site that is cut off from the registry."""

import asyncio
import socket

import pytest
from msgspec.structs import replace

from lucos.agent.catalog import answer
from lucos.api import requests
from lucos.common.errors import Unreachable
from lucos.control.config import RegistryConfig
from lucos.control.context import Caller, Context
from lucos.control.orders import locate
from lucos.model.vefile import VeFile
from lucos.registry.client import TIMEOUT_S
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "web"\ncount = 3\nmemory_mib = 1024\n'


class Site:
    """h1 and h2 are cut off from h3 and from the registry."""

    def __init__(self, etcd_url):
        self.luc = SimulatedCluster.small(1, 3)
        self.luc.settle()
        agent = SimulatedAgent(self.luc, "h1")
        agent.run(agent.call(requests.Run(file=VeFile(SHOP))))
        self.vm_on = {node: vm for vm, (node,) in self.luc.fleet.running().items()}
        self.luc.simulation.run(self.luc.simulation.now_s + 30.0)
        self.luc.cut(["h1", "h2"])
        self.luc.simulation.run(self.luc.simulation.now_s + 30.0)
        self.registry, self.warnings = RegistryConfig(etcd=(etcd_url,)), []

    def ask(self, request, handler=answer):
        agent = SimulatedAgent(self.luc, "h1")
        agent.config = replace(agent.config, registry=self.registry)

        async def emit(event):
            self.warnings.append(event.text)

        began_s = self.luc.simulation.now_s
        result = agent.run(handler(Context(agent, Caller.local(0), emit), request))
        assert self.luc.simulation.now_s - began_s < TIMEOUT_S / 4  # simulated time
        return result


@pytest.fixture
def site(monkeypatch):
    async def inline(work, *args):  # simulated time does not wait for threads
        return work(*args)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr("lucos.control.queries.trackers.HEALTH_S", 0.02)
    monkeypatch.setattr("lucos.control.calls.HEALTH_S", 0.02)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        site = Site(f"http://127.0.0.1:{silent.getsockname()[1]}")
        # Without a quorum, etcd answers nothing until the timeout.
        monkeypatch.setattr("lucos.actors.simulated.registry.SimulatedRegistry.receive", lambda *_: None)
        yield site


def test_ps_lists_the_reachable_vms_and_says_what_is_missing(site):
    assert {row.node for row in site.ask(requests.Ps())} == {"h1", "h2"}
    assert "VMs on unreachable hosts (h3), stopped VMs" in site.warnings[0]


def test_reachable_vms_have_consoles_and_run_commands(site):
    vm = site.vm_on["h2"]
    assert site.ask(vm, locate)[1] == "h2"
    assert [(ran.vm, ran.code) for ran in site.ask(requests.Exec(vm, "true"))] == [(vm, 0)]
    for target in ("shop", "shop.w*"):
        results = site.ask(requests.Exec(target, "true"))
        assert [ran.code for ran in results] == [0, 0, None]
        assert "unreachable hosts (h3)" in results[-1].error
    with pytest.raises(Unreachable, match="runs on no host that answers"):
        site.ask(site.vm_on["h3"], locate)
    with pytest.raises(Unreachable, match="short name"):
        site.ask(requests.Exec(vm.partition(".")[2], "true"))
