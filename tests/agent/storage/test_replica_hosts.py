"""What commands do with the hosts of replicas, against simulated hosts in virtual time."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.control.queries.trackers import lineages_of, survey_of
from lucos.environments.vefile.reader import parse_ve
from lucos.hosts.replica_handover import check_primaries
from lucos.model import VirtualEnvironment
from lucos.monitoring.doctor.checks.volumes import examine_volumes
from lucos.resources.messages import VOLUME_MANAGER, VolumesChanged
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.volumes.settings import QUIET_S
from lucos.volumes.transfers import ANSWER_S

DB, GIB = "shop.db", 1024


def shop(ve: str = "", vm: str = "", rules: str = "") -> VirtualEnvironment:
    tables = f'[ve]\nname = "shop"\nimage = "mini"\n{ve}\n[[vm]]\nname = "db"\n{vm}\n'
    return parse_ve(f'{tables}[reliability]\nrestart = "on-failure"\n[constraints]\nplasma = "{rules}"')


class Story:
    """Disks are copied at 100 MiB/s. `said` has the warnings and the progress of all commands."""

    def __init__(self, nodes: int, ve: VirtualEnvironment, sites: int = 1) -> None:
        self.luc = SimulatedCluster.small(1, nodes, sites=sites, disks_stay=True)
        self.luc.settle()
        self.disks, self.said = self.luc.fleet.disks, list[str]()
        self.disks._settings = replace(self.luc.fleet.settings, disk_copy_mibps=100.0)
        self.do(requests.Run(ve))
        self.pass_time(5.0)
        for vm in ve.vms:
            self.luc.fleet.lives(vm.id)[0].disk.written += 20 * GIB
        self.pass_time(QUIET_S + 1.0)

    def agent(self, host: str = "") -> SimulatedAgent:
        return SimulatedAgent(self.luc, host or next(n for n in self.luc.names if self.luc.fleet.host(n).up))

    def do(self, request: requests.Request[Any], host: str = "") -> Any:
        agent = self.agent(host)
        return agent.run(agent.call(request, lambda event: self.said.append(event.text)))

    def pass_time(self, seconds: float) -> None:
        self.luc.simulation.run(self.luc.simulation.now_s + seconds)

    def home(self, vm: str = DB) -> str:
        return self.luc.fleet.running()[vm][0]

    def replica(self, vm: str = DB) -> str:
        return self.luc.fleet.store.replicas[vm].host.name

    def events(self, *kinds: str) -> list[str]:
        return [f"{event.kind}: {event.text}" for event in self.luc.simulation.events if event.kind in kinds]

    def move_replicas(self, host: str) -> None:
        self.disks.leaving = {*self.luc.names} - {host}
        self.disks.poll()
        self.pass_time(300.0)
        self.disks.leaving = set()


def test_a_vm_without_a_target_moves_to_its_replica_unless_a_rule_forbids_it() -> None:
    story = Story(5, shop(rules="ban({db}, {@h5});"))
    story.move_replicas("h4")
    assert story.do(requests.Migrate(DB)).node == "h4"
    assert "copies" not in story.events("migration.start")[0]
    story.move_replicas("h5")
    assert story.do(requests.Migrate(DB)).node not in ("h4", "h5")


@pytest.mark.parametrize(("rule", "there"), [("", 3), ("ban({db3}, {@h5});", 2)])
def test_vms_restart_on_their_replicas_host_as_far_as_rules_allow(rule: str, there: int) -> None:
    story = Story(5, shop(vm="count = 3", rules="fence({db1, db2, db3}, {@h2});"))
    story.move_replicas("h5")
    free = shop(vm='count = 3\nworkload = "cpu:90"', rules=rule)  # more than the CPU of h5
    story.do(requests.Apply(free, story.do(requests.Plan(free)).plan))
    story.luc.crash_host("h2")
    story.pass_time(25.0)
    boots = [event.node for event in story.luc.simulation.events if event.kind == "vm.boot"][3:]
    assert (len(boots), boots.count("h5")) == (3, there)


def test_a_vm_says_that_it_is_at_risk_until_it_has_another_replica() -> None:
    story = Story(3, shop())
    story.luc.crash_host(story.replica())
    story.pass_time(QUIET_S + 10.0)
    (row,) = story.do(requests.Ps())
    assert row.at_risk.startswith("copying it to")
    agent = story.agent()
    assert f"{DB}: degraded: {row.at_risk}"[:30] in agent.run(examine_volumes(agent))[0].text  # type: ignore[arg-type]
    story.pass_time(300.0)
    risk, safe = story.events("vm.at-risk", "vm.safe")
    assert (risk.startswith("vm.at-risk"), safe) == (True, f"vm.safe: replicated to {story.replica()}")
    assert not story.do(requests.Ps())[0].at_risk


def test_a_vm_on_a_single_host_runs_at_risk() -> None:
    story = Story(1, shop('durability = "replicated"'))
    assert any("no other host for a replica" in text for text in story.said)
    assert story.do(requests.Ps())[0].at_risk


def test_apply_moves_the_replica_to_another_site_where_the_vm_then_restarts() -> None:
    story = Story(4, shop(), sites=2)
    site = {host.name: host.site for host in story.luc.platform.hosts}
    near = [host for host in site if site[host] == site[story.home()]]
    story.move_replicas(next(host for host in near if host != story.home()))
    far = shop('replica = "other-site"')
    proposal = story.do(requests.Plan(far))
    assert proposal.settings == (f"replica of {DB}: near -> other-site",)
    story.do(requests.Apply(far, proposal.plan))
    story.pass_time(300.0)
    write = story.disks.write(story.disks.of(story.luc.fleet.lives(DB)[0])[0])
    replica = story.replica()
    for host in near:
        story.luc.crash_host(host)
    story.pass_time(60.0)
    assert story.home() == replica not in near
    assert write in story.luc.fleet.lives(DB)[-1].disk.writes


def test_a_host_leaves_only_when_its_replicas_are_elsewhere() -> None:
    story = Story(3, shop())
    leaver = story.replica()
    story.do(requests.Drain(leaver))
    assert (story.replica(), f"{leaver} has replicas of {DB}" in story.said[-1]) == (leaver, True)
    story.do(requests.Depart(), leaver)
    assert story.replica() != leaver
    assert any(text.startswith("waiting until the replica of") for text in story.said)
    assert not story.events("vm.at-risk")


@pytest.mark.parametrize(
    ("nodes", "why"), [(2, "no other host answers"), (3, "no other host has free space for 20.0 GiB")]
)
def test_a_host_stays_if_no_other_can_take_its_replica(nodes: int, why: str) -> None:
    story = Story(nodes, shop())
    story.disks.drive_mib |= dict.fromkeys(story.luc.names, GIB)
    for host in story.luc.names:
        story.agent(host).runtime.deliver(VOLUME_MANAGER, VolumesChanged(), "test")
    story.pass_time(1.0)
    with pytest.raises(Refused, match=why):
        story.do(requests.Depart(), story.replica())
    assert not story.disks.leaving


def test_a_host_stays_while_the_disk_of_its_replica_is_unreadable(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story(3, shop())
    leaver, report = story.replica(), story.disks.report
    story.do(requests.Stop(DB))
    failed = {"unavailable": "the pool fast has failed", "replica": "", "whole": False}
    monkeypatch.setattr(
        story.disks, "report", lambda host: tuple(replace(it, **failed) for it in report(host))
    )
    with pytest.raises(Refused, match=r"may have the only replica .* the pool fast has failed"):
        story.do(requests.Depart(), leaver)


def test_a_host_stays_if_only_the_source_of_a_migrated_disk_answers() -> None:
    story = Story(3, shop())
    survey = (agent := story.agent()).run(survey_of(agent))
    lineage = (agent := story.agent()).run(lineages_of(agent))[DB]
    migrated = lineage.put(replace(lineage.current, hosts=(story.home(), "lost")))
    with pytest.raises(Refused, match="may have the only replica"):
        check_primaries(story.replica(), survey, {DB: migrated})


def test_a_host_leaves_with_the_replica_of_a_stopped_vm_once_that_is_stored() -> None:
    story = Story(2, shop())
    leaver = story.replica()
    story.do(requests.Stop(DB))
    story.do(requests.Depart(), leaver)
    assert DB not in story.luc.fleet.store.replicas


def test_a_start_waits_only_once_for_the_lost_host_of_all_its_disks() -> None:
    disks = "".join(f'[[disk]]\nname = "d{n}"\nvm = "db"\nsize_gib = 1\n' for n in range(3))
    story = Story(3, shop(vm=disks))
    home, replica = story.home(), story.replica()
    story.do(requests.Stop("shop"))
    story.luc.crash_host(home)
    story.pass_time(20.0)
    began_s = story.luc.simulation.now_s
    story.do(requests.Start("shop"))
    assert story.home() == replica
    assert story.luc.simulation.now_s - began_s < 2 * ANSWER_S


def test_the_plan_says_that_a_vm_may_restart_with_older_data() -> None:
    story = Story(3, shop())
    proposal = story.do(requests.Plan(shop('durability = "host"')))
    assert (DB, "may restart with older data") in [(each.subject, each.new) for each in proposal.diff]
