"""An agent or a whole host goes and comes back: its VMs are as they were, and none runs twice."""

from __future__ import annotations

import pytest
from ve_stories import Story

from lucos.control.queries.listings import node_rows, vm_rows
from lucos.environments.messages import ENVIRONMENTS, Evacuate, SwitchVe
from lucos.model import Constraint, Restart
from lucos.resources.leases import LeaseSettings
from lucos.resources.messages import HOST, SetDraining

LEASE = LeaseSettings()


def shop(story: Story, *vms: str) -> None:
    story.started("shop", *vms, restart=Restart.ON_FAILURE, memory_mib=300)


def until_runs(story: Story, vm: str) -> float:
    """How long it takes until the VM runs."""
    simulation = story.luc.simulation
    began_s = simulation.now_s
    assert simulation.run(began_s + 60.0, stop=lambda: vm in story.luc.fleet.running()), vm
    return simulation.now_s - began_s


def stays(story: Story, vm: str, home: str, seconds: float) -> None:
    """The VM runs on there all the time."""
    simulation = story.luc.simulation
    assert not simulation.run(simulation.now_s + seconds, stop=lambda: story.where(vm) != home)


@pytest.mark.parametrize("away_s", [1.0, 60.0, LEASE.stopped_s - 20.0])
def test_guests_run_on_while_their_agent_is_stopped(story: Story, away_s: float) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.stop_agent(home)
    stays(story, "shop.web", home, away_s)
    assert not story.luc.simulation.nodes[home].up
    story.luc.simulation.nodes[home].start()
    stays(story, "shop.web", home, 60.0)
    story.check()


def test_others_start_them_when_no_agent_comes_back(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.stop_agent(home)
    stays(story, "shop.web", home, LEASE.stopped_s * 0.9)
    simulation = story.luc.simulation
    until_s = simulation.now_s + LEASE.stopped_s * 0.1 + 30.0
    assert simulation.run(until_s, stop=lambda: story.where("shop.web") not in ("", home))
    simulation.nodes[home].start()
    story.pass_time(30.0)
    assert "vm.fenced" in story.kinds("shop.web")
    story.check()


def test_the_next_agent_has_a_short_lease_again(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.stop_agent(home)
    story.pass_time(20.0)
    story.luc.simulation.nodes[home].start()
    story.pass_time(5.0)
    story.luc.simulation.nodes[home].crash()
    simulation = story.luc.simulation
    until_s = simulation.now_s + LEASE.ttl_s + 5.0
    assert simulation.run(until_s, stop=lambda: story.where("shop.web") not in ("", home))
    story.check()


@pytest.mark.parametrize("lived_s", [0.01 * n for n in range(1, 12)])
@pytest.mark.sample(3)
def test_a_next_agent_that_dies_at_once_does_no_harm(story: Story, lived_s: float) -> None:
    """Whatever it had written by then, no VM may run for longer than the registry waits for its host."""
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.stop_agent(home)
    story.pass_time(20.0)
    story.luc.simulation.nodes[home].start()
    story.pass_time(lived_s)
    story.luc.simulation.nodes[home].crash()
    story.pass_time(LEASE.stopped_s + 30.0)
    assert story.where("shop.web") not in ("", home)
    story.check()


def test_without_the_registry_the_short_lease_holds(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.registry.cut_off.add(home)
    story.luc.stop_agent(home)
    simulation = story.luc.simulation
    until_s = simulation.now_s + LEASE.ttl_s + 10.0
    assert simulation.run(until_s, stop=lambda: story.where("shop.web") not in ("", home))
    story.check()


def test_a_next_agent_that_finds_no_registry_leaves_all_as_it_is(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.stop_agent(home)
    story.pass_time(20.0)
    story.luc.registry.unavailable = True
    story.luc.simulation.nodes[home].start()
    stays(story, "shop.web", home, 60.0)
    story.luc.registry.unavailable = False
    stays(story, "shop.web", home, 60.0)
    story.check()


# --- the host itself ------------------------------------------------------------------------------------


def shut_down(story: Story, node: str) -> None:
    """As its units do it: VMs leave or sleep, then the agent stops, then the power goes."""
    answer = story.wait(story.client.tell(node, ENVIRONMENTS, lambda c: Evacuate(c, 30.0)))
    assert all(outcome.ok for outcome in answer.outcomes)
    story.luc.stop_agent(node)
    story.pass_time(1.0)
    story.luc.fleet.crash_host(node)


def test_vms_leave_a_host_that_shuts_down(story: Story) -> None:
    story.started("shop", "a", "b", "c", workload="cpu:10")
    home = story.where("shop.a")
    shut_down(story, home)
    assert sorted(story.luc.fleet.running()) == ["shop.a", "shop.b", "shop.c"]
    story.luc.repair_host(home)
    story.pass_time(20.0)
    assert not story.survey().snapshots[home].node.draining
    story.check()


@pytest.mark.parametrize("restart", [Restart.NEVER, Restart.ON_FAILURE])
def test_who_cannot_leave_sleeps_until_the_host_is_back(story: Story, restart: Restart) -> None:
    rule = Constraint("fence", ("shop.web",), ("h2",))
    story.started("shop", "web", "db", rules=(rule,), restart=restart)
    shut_down(story, "h2")
    assert story.luc.fleet.asleep() == {"shop.web"}
    story.pass_time(60.0)
    assert story.luc.fleet.asleep() == {"shop.web"}
    story.luc.repair_host("h2")
    assert until_runs(story, "shop.web") < 10.0
    assert "vm.lost" not in story.kinds("shop.web")
    story.check()


def test_a_drained_host_stays_drained(story: Story) -> None:
    rule = Constraint("fence", ("shop.web",), ("h2",))
    story.started("shop", "web", rules=(rule,))
    assert story.client.ask("h2", HOST, lambda c: SetDraining(c, True))
    shut_down(story, "h2")
    story.luc.repair_host("h2")
    until_runs(story, "shop.web")
    assert story.survey().snapshots["h2"].node.draining
    story.check()


@pytest.mark.parametrize("restart", [Restart.NEVER, Restart.ON_FAILURE])
def test_a_lone_host_reboots_with_its_vms(restart: Restart) -> None:
    story = Story(nodes=1)
    story.started("shop", "a", "b", restart=restart)
    shut_down(story, "h1")
    story.pass_time(30.0)
    story.luc.repair_host("h1")
    until_runs(story, "shop.a")
    until_runs(story, "shop.b")
    story.check()


def test_a_ve_that_ended_meanwhile_does_not_come_back(story: Story) -> None:
    rule = Constraint("fence", ("shop.web",), ("h2",))
    story.started("shop", "web", rules=(rule,))
    shut_down(story, "h2")
    story.manage("kill", "shop")
    story.luc.repair_host("h2")
    story.pass_time(30.0)
    assert story.is_stopped()


def test_a_ve_that_people_suspended_sleeps_on(story: Story) -> None:
    story.started("shop", "web", "db")
    assert not story.switch("suspend", "shop").error
    home = story.luc.fleet.where("shop.web")
    story.luc.crash_host(home)
    story.luc.repair_host(home)
    story.pass_time(60.0)
    assert story.luc.fleet.asleep() == {"shop.web", "shop.db"}


# --- a power cut ----------------------------------------------------------------------------------------


def test_after_a_power_cut_vms_boot_again_from_their_own_disks(story: Story) -> None:
    story.started("shop", "web")
    home = story.where("shop.web")
    story.luc.crash_host(home)
    story.pass_time(120.0)
    assert not story.where("shop.web")
    story.luc.repair_host(home)
    assert until_runs(story, "shop.web") < 10.0
    assert story.where("shop.web") == home
    story.pass_time(1.0)
    assert "shop.web" in story.luc.host(home)._inventory.demands._booting, "its load would cause migrations"
    story.check()


@pytest.mark.parametrize("away_s", [1.0, 5.0, 8.0, 9.0, 10.0, 11.0, 12.0, 15.0, 60.0])
def test_a_leased_vm_runs_once_whoever_is_first(story: Story, away_s: float) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.crash_host(home)
    story.pass_time(away_s)
    story.luc.repair_host(home)
    story.pass_time(40.0)
    assert story.where("shop.web")
    if not LEASE.ttl_s * 0.7 < away_s < LEASE.ttl_s + 1.0:
        assert (story.where("shop.web") == home) is (away_s < LEASE.ttl_s)
    assert not story.luc.fleet.asleep()
    story.check()


def test_after_a_power_cut_of_all_all_run_again(story: Story) -> None:
    story.started("shop", "a", "b", "c")
    story.started("blog", "a", "b", restart=Restart.ON_FAILURE)
    for name in story.luc.names:
        story.luc.crash_host(name)
    story.pass_time(30.0)
    for name in story.luc.names:
        story.luc.repair_host(name)
    for vm in ("shop.a", "shop.b", "shop.c", "blog.a", "blog.b"):
        until_runs(story, vm)
    story.check()


# --- what others know meanwhile -------------------------------------------------------------------------


def test_others_tell_where_the_vms_of_a_stopped_agent_are(story: Story) -> None:
    story.started("shop", "web", "db", rules=(Constraint("spread", ("shop.web", "shop.db")),))
    home = story.where("shop.web")
    at = next(name for name in story.luc.names if name != home)
    story.luc.stop_agent(home)
    story.pass_time(5.0)
    survey = story.survey(at)
    assert survey.away == {"shop.web": (home, "running")}
    rows = {row.id: (row.state, row.node) for row in vm_rows(survey)}
    assert rows["shop.web"] == ("running", home)
    (row,) = (row for row in node_rows(survey, ()) if row.name == home)
    assert (row.vms, row.violation) == (1, "its agent is stopped")
    story.luc.simulation.nodes[home].start()
    story.pass_time(10.0)
    assert not story.survey(at).away


def test_a_vm_that_is_never_restarted_is_not_started_elsewhere_while_its_agent_is_stopped(
    story: Story,
) -> None:
    """Not even when its VE is brought to what it shall be."""
    story.started("shop", "web", "db", rules=(Constraint("spread", ("shop.web", "shop.db")),))
    home = story.where("shop.web")
    at = next(name for name in story.luc.names if name != home)
    story.luc.stop_agent(home)
    story.pass_time(5.0)
    story.wait(story.client.tell(at, ENVIRONMENTS, lambda c: SwitchVe(c, "shop", restart=("shop.web",))))
    story.pass_time(60.0)
    assert story.where("shop.web") == home
    story.check()


@pytest.mark.parametrize("target", ["shop", "shop.web"])
@pytest.mark.parametrize("restart", list(Restart)[:2])
def test_a_vm_whose_agent_is_stopped_does_not_leave_the_record_while_it_runs(
    story: Story, target: str, restart: Restart
) -> None:
    """Nobody would end it later."""
    apart = (Constraint("spread", ("shop.web", "shop.db")),)
    story.started("shop", "web", "db", rules=apart, restart=restart)
    home = story.where("shop.web")
    at = next(name for name in story.luc.names if name != home)
    story.luc.stop_agent(home)
    story.pass_time(5.0)
    outcomes = {outcome.vm: outcome for outcome in story.manage("shutdown", target, at=at).outcomes}
    assert outcomes["shop.web"].error.startswith(f"it runs on {home}, whose agent is stopped")
    assert "shop.web" in {vm.id for vm in story.records["ve/shop"].vms}
    story.luc.simulation.nodes[home].start()
    story.pass_time(60.0)
    if target == "shop":
        assert story.is_stopped()
    else:
        assert story.records["ve/shop"].off == ("shop.web",)
        assert not story.where("shop.web")
    story.check()
