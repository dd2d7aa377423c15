"""Power saving on simulated hosts, each of which runs the controller."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.control.queries.trackers import survey_of
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.hosts.lans.records import LANS, Lan
from lucos.model import Constraint, Reliability, Restart, VirtualEnvironment, Vjob, VmSpec
from lucos.model.rules.script import ClusterRules, HostFacts
from lucos.model.vefile import VeFile
from lucos.power.saving.controller import PowerSaver
from lucos.resources.messages import SCHEDULER
from lucos.resources.schedulers.queue.vjob import SubmitVjob
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.cells.power_cluster import PowerCluster

IDLE_S = 60
slow = pytest.mark.slow


class Saving(PowerCluster):
    def __init__(self, *hosts, **options):
        super().__init__(*hosts, **options)
        self.stops, self.events = [], self.cluster.simulation.events
        self.on_shutdown.append(self.stops.append)
        self.on_start.append(lambda agent: agent.controllers.start(PowerSaver(agent)))

    async def save(self, hosts_on, **settings):
        await self.prove_all()
        await self.call(requests.SetPowerSaving(True, **{"idle_s": IDLE_S, "keep": ("h1",), **settings}))
        await self.wait(lambda: len(self.agents) == hosts_on)
        await asyncio.sleep(40)

    async def wait(self, done):
        async with asyncio.timeout(1500):
            while not done():
                await asyncio.sleep(2)

    @property
    def asleep(self):
        return [name for name in self.cluster.names if name not in self.agents]

    async def whys(self):
        return {row.host: row.why for row in (await self.call(requests.PowerSaving())).hosts}

    def demand(self, cpu_pct):
        self.cluster.fleet.set_demands((vm, cpu_pct) for vm in self.cluster.fleet.running())


def simulated(*hosts, **options):
    def decorate(story):
        def test():
            Saving(*hosts, **options).run(story)

        return test

    return decorate


def ve_of(name, count, memory_mib=256, *rules, restarts=False):
    more = {"leased": True, "durability": "replicated"} if restarts else {}
    vms = tuple(VmSpec(f"{name}.v{n}", name, "mini", 4, memory_mib, **more) for n in range(count))
    return VirtualEnvironment(
        name, vms, rules, reliability=Reliability(Restart.ON_FAILURE) if restarts else Reliability()
    )


@simulated(4)
async def test_hosts_follow_the_load(power):
    await power.call(requests.Run(ve_of("web", 6, restarts=True)))
    await power.save(2)
    assert "spare" in " ".join((await power.whys()).values())
    power.demand(350.0)
    await power.wait(lambda: not power.asleep)
    await power.wait(lambda: all(host.share == 1 for host in power.cluster.fleet.hosts))


@slow
@simulated(5)
async def test_bursts_do_not_make_hosts_flap(power):
    await power.call(requests.Run(ve_of("web", 6)))
    await power.save(2, idle_s=120)
    for _ in range(12):
        for cpu_pct in (200.0, 5.0):
            power.demand(cpu_pct)
            await asyncio.sleep(60)
    assert (len(power.agents), len(power.stops)) == (3, 3)


@slow
@simulated(6)
async def test_a_start_wakes_just_enough_hosts_and_replaces_one_that_fails(power):
    await power.save(1)
    with pytest.raises(Refused, match="cannot be placed"):
        await power.call(requests.Run(ve_of("huge", 7, 3000)))
    assert len(power.agents) == 1
    power.wrong_password.add("h2")
    await power.call(requests.Run(ve_of("big", 8, 1000)))
    assert sorted(power.agents) == ["h1", "h3"]
    assert any("waiting for h3 to wake" in event.text for event in power.events)
    assert "refuses the password" in (await power.whys())["h2"]


@slow
@simulated(4)
async def test_a_plan_wakes_nothing_and_later_commands_wake_the_host_that_a_rule_names(power):
    await power.save(1)
    ve = ve_of("db", 1, 256, Constraint("fence", ("db.v0",), ("h4",)))
    proposal = await power.call(requests.Plan(ve))
    assert power.record("h4").state == "asleep"
    await power.call(requests.Apply(ve, proposal.plan))
    assert power.host_of("db.v0") == "h4"
    await power.call(requests.Stop("db"))
    await power.wait(lambda: "h4" in power.asleep)
    (outcome,) = await power.call(requests.Start("db"))
    assert (outcome.ok, outcome.node) == (True, "h4")


@slow
@simulated(5)
async def test_a_drain_waits_for_a_host_and_a_migration_wakes_its_destination(power):
    await power.call(requests.Run(ve_of("web", 2, 256, Constraint("spread", ("web.v0", "web.v1")))))
    await power.save(2)
    report = await power.call(requests.Drain("h1"))
    assert (len(report.moved), report.stuck) == (1, {})
    assert (await power.call(requests.Migrate("web.v0", power.asleep[0]))).ok


@slow
@simulated(7)
async def test_failures_wake_hosts_until_all_vms_run_and_one_host_is_spare(power):
    vms = tuple(f"web.v{n}" for n in range(3))
    await power.call(requests.Run(ve_of("web", 3, 256, Constraint("spread", vms), restarts=True)))
    await power.save(4)
    for _ in range(2):
        power.cluster.crash_host(max(hosts[0] for hosts in power.cluster.fleet.running().values()))
        await asyncio.sleep(18)
    await power.wait(lambda: len(power.cluster.fleet.running()) == 3 and len(power.agents) == 4)


@slow
@simulated(7, voters=True)
async def test_a_lost_voter_wakes_a_successor(power):
    await power.save(5)
    power.cluster.crash_host("h3")
    await asyncio.sleep(300)
    assert power.asleep == ["h3", "h7"]


@slow
@simulated(4, scheduler=SchedulerSettings("queue"))
async def test_a_waiting_job_wakes_hosts(power):
    await power.save(1)
    job = Vjob("job", ve_of("job", 3, 3000).vms)
    await power.agents["h1"].runtime.ask(SCHEDULER, lambda call_id: SubmitVjob(call_id, job), 5)
    await power.wait(lambda: len(power.cluster.fleet.running()) == 3)
    await asyncio.sleep(6 * IDLE_S)
    assert "it runs the job job" in (await power.whys()).values()


@slow
@simulated(6, remote=("h4", "h5", "h6"))
async def test_vms_stay_in_their_sites(power):
    await power.launch("here", "h3")
    await power.launch("there", "h6")
    await power.save(4)
    await asyncio.sleep(300)
    assert len(power.agents) == 4
    assert power.host_of("here.a") < "h4" <= power.host_of("there.a")


@slow
@simulated(5)
async def test_only_proved_hosts_sleep_and_those_of_an_administrator_stay_off(power):
    await power.prove_all()
    power.settings["h2"] = "changed since the proof"
    await power.off("h5")
    await power.save(2)
    await power.off("h4")
    whys = await power.whys()
    assert "has not proved" in whys["h2"]
    assert "stays off" in whys["h5"]
    with pytest.raises(Refused, match="cannot be placed"):
        await power.call(requests.Run(ve_of("big", 4, 3000)))
    await power.call(requests.SetPowerSaving(False))
    await asyncio.sleep(200)
    assert power.asleep == ["h4", "h5"]


@slow
@simulated(2)
async def test_a_sleeping_host_is_judged_by_the_present_lans_and_rules(power):
    await power.save(1)
    agent = power.agents["h1"]
    await LANS.put(agent, "dmz", Lan("dmz", "eth0"))
    await CLUSTER_RULES.put(agent, "", ClusterRules(hosts={"h2": HostFacts()}, revision=7))
    node = (await survey_of(agent)).asleep["h2"]
    assert (node.platform.lans, node.kept_terms.revision) == (("dmz",), 7)


@slow
def test_a_day_of_the_tide_meets_its_goals(pytestconfig):
    command = [sys.executable, "-m", "benchmarks.sim.power", "--hosts", "20", "--days", "1"]
    subprocess.run(command, check=True, cwd=pytestconfig.rootpath)


@simulated(3)
async def test_hosts_with_published_ports_sleep_only_once_the_hosts_for_clients_are_named(power):
    text = '[ve]\nname = "web"\nimage = "mini"\n[[vm]]\nname = "a"\n[[publish]]\nport = 443\nto = "a"\n'
    await power.call(requests.Run(file=VeFile(text)))
    await power.save(3, keep=())
    await asyncio.sleep(3 * IDLE_S)
    assert not power.stops
    assert "forwards the ports of web" in (await power.whys())["h3"]
    await power.save(2)
    (asleep,) = power.asleep
    await power.call(requests.SetPowerSaving(True, keep=("h1", asleep)))
    await power.wait(lambda: asleep in power.agents)
    await power.wait(lambda: power.asleep)
    await power.call(requests.SetPowerSaving(True, keep=()))
    await power.wait(lambda: not power.asleep)
