"""A backup reads a stopped VM's disk on its host, on simulated hosts with a real target."""

import pytest

from lucos.api import requests
from lucos.backups.control import service
from lucos.backups.operations import settings
from lucos.hypervisors.simulated.disks import Disks
from lucos.model.vefile import VeFile
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.storage import protocol
from support.images.simulated_backups import at_once, disk_service, nobody

FILE = '[ve]\nname = "shop"\nimage = "mini"\ndurability = "{}"\n[[vm]]\nname = "db"\n'


@pytest.mark.parametrize("durability", ["replicated", "host"])
@pytest.mark.parametrize("seals", [True, False], ids=["sealed", "its host refuses"])
def test_a_stopped_disk_is_uploaded_only_if_it_cannot_be_sealed(tmp_path, monkeypatch, seals, durability):
    asked, luc = [], SimulatedCluster.small(1, 2, disks_stay=True)

    def do(request):
        luc.settle()
        agent = SimulatedAgent(luc, "h1")
        return agent.run(agent.call(request))

    monkeypatch.setattr(service, "in_thread", at_once)
    monkeypatch.setattr(service, "ask_service", lambda *it: asked.append(it[1]) or disk_service([], *it))
    monkeypatch.setattr(settings, "hosts_without", nobody)
    if not seals:
        monkeypatch.setattr(Disks, "seal", lambda *_, **__: False)
    do(requests.Run(file=VeFile(FILE.format(durability))))
    (vm,) = do(requests.Ps())
    do(requests.AddTarget("nas", str(tmp_path / "nas")))
    do(requests.Stop("shop"))
    for _ in range(2):
        do(requests.RunBackup("shop"))
        job = [each for each in asked if isinstance(each, protocol.BackUp)][-1]
        assert ([*job.disks], [peer.name for peer in job.hosts.values()]) == (["shop.db"], [vm.node] * seals)
    assert do(requests.Start("shop"))[0].ok
