"""Simulated live migration between two cells."""

import pytest
from simulated_hosts import Hosts

from lucos.actors.crossing import Arrival, ContinueVm, DescribeVm, SendVm
from lucos.actors.ports import Performed
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Boot, Kill, Resume, Unpause, VmSpec

VM = "ve.a"


@pytest.fixture
def hosts():
    hosts = Hosts(settings=FleetSettings(disks_stay=True), cells=2)
    hosts.boot("h1", VM)
    machine = hosts.ask("h1", DescribeVm(1, VM)).machine
    spec = machine.fit(VmSpec(VM, "ve", "mini", 1, 100))
    assert hosts.perform("h2", Boot(VM, "h2"), spec=spec, arrival=Arrival("key", "s1", machine)).ok
    hosts.tell("h1", SendVm(7, VM, "key", "s2", "h2"))
    hosts.pass_time(0.5)
    return hosts


def outcome(hosts):
    hosts.pass_time(30.0)
    return next(it for it in hosts.answers["h1"] if isinstance(it, Performed) and it.call_id == 7)


def write(hosts):
    disks = hosts.fleet.storage_of("h1").disks
    return disks.write(*disks.of(hosts.fleet.host("h1").domains[VM]))


def test_only_the_decision_runs_a_guest_that_has_crossed(hosts):
    number = write(hosts)
    assert outcome(hosts).ok
    assert hosts.sample("h2")[VM].crosses_in
    for host in ("h1", "h2"):
        assert "between sites" in hosts.perform(host, Unpause(VM, host)).error
        assert not hosts.ask(host, ContinueVm(1, VM, "other")).ok
    assert hosts.fleet.running() == {}
    assert hosts.ask("h2", ContinueVm(1, VM, "key")).ok
    assert hosts.perform("h1", Kill(VM, "h1")).ok
    assert hosts.fleet.running() == {VM: ["h2"]}
    assert hosts.fleet.lives(VM)[0].disk.writes == {number}
    assert (hosts.changes("h1"), hosts.changes("h2")) == (["started", "left"], ["incoming", "arrived"])


def test_a_cut_leaves_the_guest_running_at_its_source(hosts):
    hosts.simulation.network.cut(["h1"], ["h2"])
    assert not outcome(hosts).ok
    assert "not arrived completely" in hosts.ask("h2", ContinueVm(1, VM, "key")).error
    assert hosts.fleet.running() == {VM: ["h1"]}


def test_the_hold_and_the_writes_outlast_a_power_cut(hosts):
    number = write(hosts)
    assert outcome(hosts).ok
    for host in ("h1", "h2"):
        hosts.fleet.crash_host(host)
        hosts.fleet.repair_host(host)
        hosts.pass_time(1.0)
        assert "between sites" in hosts.perform(host, Resume(VM, host)).error
    assert hosts.ask("h2", ContinueVm(1, VM, "key")).ok
    assert hosts.perform("h2", Resume(VM, "h2")).ok
    assert hosts.fleet.host("h2").domains[VM].disk.writes == {number}
