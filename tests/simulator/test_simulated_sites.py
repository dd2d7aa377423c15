"""Voters, replicas and cuts in a simulated cluster of several sites."""

from __future__ import annotations

import pytest

from lucos.api import requests
from lucos.common.errors import InputError, LucError
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Resources
from lucos.resources.host.settings import HostSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.inputs.scenario_files import load_scenario, scenario_path
from lucos.simulator.invariants.sites import SiteInvariants
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.simulator.run import run_one

ROOM = Resources(800.0, 4096.0)
PARIS, LYON = ["h1", "h2", "h3", "h4"], ["h5", "h6", "h7"]
DB = "shop.db"


class Story:
    """A VM with `restart` runs in Lyon, 100 ms from Paris."""

    def __init__(self, *, autonomous=False, replica="near", overlay="oracle"):
        hosts = tuple(HostPlan(name, "lyon" if name in LYON else "paris", ROOM) for name in PARIS + LYON)
        sites = SitePlan("paris"), SitePlan("lyon", autonomous=autonomous)
        platform = Platform(sites, hosts, between_rtt_ms=100.0, registry="voters")
        self.luc = SimulatedCluster(1, platform, overlay=overlay, host=HostSettings(ROOM, notices=True))
        self.fleet, self.broken = self.luc.fleet, []
        SiteInvariants(self.luc, ["lyon"], lambda _number, text: self.broken.append(text))
        self.luc.settle() if overlay == "full" else self.wait(1.0)
        ve = f'[ve]\nname = "shop"\nimage = "mini"\nreplica = "{replica}"\n[[vm]]\nname = "db"\n'
        ve += '[reliability]\nrestart = "on-failure"\n'
        fenced, free = parse_ve(ve + '[constraints]\nplasma = "fence({db}, {@h5});"'), parse_ve(ve)
        began_s = self.luc.simulation.now_s
        self.do(requests.Run(fenced))
        self.start_s = self.luc.simulation.now_s - began_s
        self.do(requests.Apply(free, self.do(requests.Plan(free)).plan))

    def do(self, request):
        agent = SimulatedAgent(self.luc, "h6")
        return agent.run(agent.call(request))

    def wait(self, duration_s):
        self.luc.simulation.run(self.luc.simulation.now_s + duration_s)
        assert self.luc.simulation.failures == self.fleet.broken == []


def test_the_vm_of_an_ordinary_site_freezes_in_a_cut_and_runs_nowhere():
    story = Story()
    assert story.fleet.store.replicas[DB].host.name in LYON
    (domain,) = story.fleet.lives(DB)
    story.luc.cut(LYON)
    story.wait(120.0)
    assert domain.frozen
    assert story.fleet.running() == {}
    assert story.broken == ["shop.db froze on h5, although the site lyon has its quorum"]
    with pytest.raises(LucError, match="registry"):
        story.do(requests.Stop("shop"))
    story.luc.heal()
    story.wait(60.0)
    assert DB in story.fleet.running()


def test_a_replica_in_the_other_site_lets_the_vm_fail_over_to_the_quorum():
    story = Story(replica="other-site")
    story.luc.cut(PARIS)
    story.wait(60.0)
    assert story.fleet.running()[DB][0] in PARIS


@pytest.mark.parametrize("overlay", ["oracle", "full"])
def test_an_autonomous_site_works_and_fails_over_in_a_cut(overlay):
    story = Story(autonomous=True, overlay=overlay)
    disks = story.fleet.storage_of("h5").disks
    story.luc.cut(LYON)
    story.wait(20.0)
    write = disks.write(*disks.of(*story.fleet.lives(DB)))
    story.luc.crash_host("h5")
    story.wait(20.0)
    (domain,) = story.fleet.lives(DB)
    assert write in domain.disk.writes
    story.luc.heal()
    story.wait(10.0)
    assert (story.fleet.lives(DB), story.fleet.running()) == ((domain,), {DB: [domain.host.name]})
    assert (story.broken, story.fleet.store.writers) == ([], {})


def test_an_agent_restarts_although_its_stop_waits_for_a_quorum():
    story = Story()
    story.luc.cut(LYON)
    story.luc.stop_agent("h5")
    story.wait(1.0)
    story.luc.start_agent("h5")
    story.wait(30.0)
    agent = story.luc.simulation.nodes["h5"]
    assert (agent.up, agent.generation) == (True, 2)


def test_a_start_waits_for_distant_voters():
    assert Story().start_s > Story(autonomous=True).start_s + 1.0


def test_the_registry_follows_its_voters():
    story = Story()
    quorum = story.luc.registry.quorum
    assert sorted(quorum.voters) == ["h1", "h2", "h3", "h5", "h6"]
    assert [quorum.round_trip_s(host) for host in ("h1", "h4", "h7")] == pytest.approx([0.0005, 0.001, 0.101])
    story.luc.crash_host("h1")
    story.luc.crash_host("h2")
    story.wait(20.0)
    assert quorum.round_trip_s(quorum.leader) == pytest.approx(0.1)
    assert not story.broken
    story.luc.crash_host("h3")
    story.wait(10.0)
    assert (quorum.leader, story.fleet.running()) == ("", {})


def test_a_scenario_cuts_autonomous_sites_and_reports_their_load():
    sets = ["platform.hosts=6", "platform.sites=2", "vms.per_host=2", "owners.ves=4", "owners.interval_s=60"]
    sets += ["duration_s=150", "faults.site_cut_period_s=60"]
    summary = run_one(load_scenario(scenario_path("sites"), sets), 1)
    assert (summary["laws_broken"], summary["actors_failed"]) == ([], [])
    assert summary["faults"]["site-cut"]
    rates = [summary["sites"][site]["requests_per_s"] for site in ("s1", "s2")]
    assert min(rates) > 1
    assert sum(rates) == pytest.approx(summary["registry"]["per_s"])


def test_autonomous_sites_refuse_an_external_registry():
    with pytest.raises(InputError, match="voters of its own"):
        load_scenario(scenario_path("sites"), ["platform.registry=external"])
