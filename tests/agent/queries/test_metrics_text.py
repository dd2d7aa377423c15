"""The metrics of a simulated cluster. tests/integrations gives them to Prometheus."""

from lucos.api import requests
from lucos.control.roster import Named
from lucos.model.vefile import VeFile
from lucos.monitoring.metrics import Series, exposition
from lucos.overlay.ring import Ring
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

SHOP = VeFile(
    '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\nworkload = "cpu:50"\nmemory_mib = 256\n'
)
DB = '{vm="shop.db",ve="shop"}'


def do(luc, node, request):
    agent = SimulatedAgent(luc, node)
    return agent.run(agent.call(request))


def scrape(luc, node):
    lines = do(luc, node, requests.Metrics()).splitlines()
    return {name: float(value) for name, value in (it.rsplit(" ", 1) for it in lines if it[0] != "#")}


def test_each_host_tells_its_own_vms_and_one_tells_the_records():
    luc = SimulatedCluster.small(1, 2)
    luc.settle()
    do(luc, "h1", requests.Run(file=SHOP))
    home, (first, second) = luc.fleet.where("shop.db"), Ring(luc.names).names
    luc.simulation.run(luc.simulation.now_s + 30)
    before = scrape(luc, home)
    luc.simulation.run(luc.simulation.now_s + 20)
    told = {node: scrape(luc, node) for node in luc.names}
    assert 9 < told[home][f"luc_vm_cpu_seconds_total{DB}"] - before[f"luc_vm_cpu_seconds_total{DB}"] < 11
    assert told[home][f"luc_vm_memory_bytes{DB}"] == told[home]["luc_host_memory_assigned_bytes"] == 256 << 20
    assert [node for node in told if told[node].get(f"luc_vm_cpu_demand_cores{DB}") == 0.5] == [home]
    assert [node for node in told if told[node].get('luc_ve_expected_vms{ve="shop"}') == 1] == [first]
    assert told[second]["luc_host_sample_age_seconds"] <= 1.1

    luc.registry.unavailable = True
    luc.fleet.fail_disk("shop.db", "the drive is full")
    luc.simulation.run(luc.simulation.now_s + 3)
    assert scrape(luc, first)["luc_registry_up"] == 0
    assert scrape(luc, home)[f"luc_vm_disk_failed{DB}"] == 1


def test_a_host_that_is_down_stays_a_target():
    luc = SimulatedCluster.small(1, 1)
    luc.settle()
    agent = SimulatedAgent(luc, "h1")
    agent.run(agent.roster.hold("h9", Named("key", "2001:db8::9")))
    found = [(*it.targets, it.labels["instance"]) for it in do(luc, "h1", requests.ScrapeTargets())]
    assert found == [("h1:7443", "h1"), ("[2001:db8::9]:7443", "h9")]


def test_a_label_stays_text_and_a_large_number_whole():
    line = exposition([Series("ve_info", {"ve_owner": 'a"} 1\nup{b="\\'}, (16 << 40) + 1)]).splitlines()[-1]
    assert line == 'luc_ve_info{ve_owner="a\\"} 1\ufffdup{b=\\"\\\\"} 17592186044417'
