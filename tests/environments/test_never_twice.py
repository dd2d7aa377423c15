"""VMs that are started again when they are lost, and never run twice for it."""

from __future__ import annotations

from functools import partial

import msgspec
import pytest
from ve_stories import Story

from lucos.actors.ports import SWITCHED_OFF
from lucos.environments.messages import ENVIRONMENTS, MoveVm, SwitchVe
from lucos.environments.name_lookup import locations
from lucos.model import Constraint, Restart, VeState
from lucos.overlay.ring import Ring, ring_position
from lucos.resources.leases import LeaseSettings
from lucos.resources.ownership import VMS, Claim

LEASE = LeaseSettings()


def claim(story: Story, vm: str) -> Claim | None:
    record = story.luc.registry.records.get(VMS.key(vm))
    return msgspec.json.decode(record.value, type=Claim) if record else None


def reconciler_of(story: Story, ve: str) -> str:
    return Ring(story.luc.names).after(ring_position(ve), 1)[0]


def shop(story: Story, *vms: str, restart: Restart = Restart.ON_FAILURE, heartbeat_s: float = 0.0) -> None:
    story.started("shop", *vms, restart=restart, memory_mib=300, heartbeat_s=heartbeat_s)


def until_runs(story: Story, vm: str, timeout_s: float = 60.0) -> float:
    """How long it takes until the VM runs."""
    simulation = story.luc.simulation
    began_s = simulation.now_s
    assert simulation.run(began_s + timeout_s, stop=lambda: vm in story.luc.fleet.running()), vm
    return simulation.now_s - began_s


def test_a_vm_whose_host_dies_is_started_again_when_the_lease_of_that_host_is_over(story: Story) -> None:
    shop(story, "web", "db")
    home = story.where("shop.web")
    assert claim(story, "shop.web") == Claim((home,), 1)
    story.luc.crash_host(home)
    took_s = until_runs(story, "shop.web")
    assert LEASE.ttl_s * 0.7 < took_s < LEASE.ttl_s + 10.0
    assert story.where("shop.web") not in ("", home)
    assert claim(story, "shop.web") == Claim((story.where("shop.web"),), 2, fenced=(home,))
    story.check()


@pytest.mark.parametrize("later_s", [0.0, 2.5, 5.0, 7.5])
def test_a_reconciler_that_dies_with_its_vm_has_a_successor_at_once(story: Story, later_s: float) -> None:
    """That had no VE to look after, and so looked at the records now and then only."""
    shop(story, "web")
    reconciler = reconciler_of(story, "shop")
    if story.where("shop.web") != reconciler:
        assert not story.move("shop.web", reconciler).error
    story.pass_time(later_s)
    story.luc.crash_host(reconciler)
    assert until_runs(story, "shop.web") < LEASE.ttl_s + 1.0


@pytest.mark.parametrize("later_s", [3.0, 4.0, 5.0, 6.0, 7.0, 8.0])
def test_a_host_keeps_its_lease_for_a_vm_that_comes_soon_after_the_last_one_left(
    story: Story, later_s: float
) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    assert not story.move("shop.web", next(name for name in story.luc.names if name != home)).error
    story.pass_time(later_s)
    assert not story.move("shop.web", home).error
    story.pass_time(LEASE.ttl_s)
    assert story.where("shop.web") == home
    assert "lease.lost" not in story.kinds(home)


def test_a_host_that_loses_the_registry_freezes_its_vms_before_others_start_them(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.isolate(home)
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 20.0, stop=lambda: not story.luc.fleet.running())
    took_s = until_runs(story, "shop.web")
    assert took_s > LEASE.margin_s
    assert story.where("shop.web") != home
    # It comes back, and finds that its VM is somebody else's.
    story.mend()
    story.pass_time(20.0)
    assert "vm.fenced" in story.kinds("shop.web")
    assert story.where("shop.web") != home
    story.check()


def test_a_vm_is_where_it_runs_not_where_it_is_frozen(story: Story) -> None:
    """A host that was cut off is back, and has yet to learn what others took over."""
    shop(story, "web")
    assert story.where("shop.web") == "h3" or not story.move("shop.web", "h3").error
    story.isolate("h3")
    story.pass_time(30.0)
    home = story.where("shop.web")
    assert home in ("h1", "h2")
    story.mend()
    asked = 0
    while "vm.fenced" not in story.kinds("shop.web"):
        assert locations(story.survey())["shop.web"] == home
        story.pass_time(0.01)
        asked += 1
    assert asked > 1
    story.check()


def test_a_short_loss_of_the_registry_only_freezes(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.registry.unavailable = True
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 20.0, stop=lambda: not story.luc.fleet.running())
    story.pass_time(30.0)
    story.luc.registry.unavailable = False
    assert until_runs(story, "shop.web") < 10.0
    assert story.where("shop.web") == home
    assert [k for k in story.kinds(home) if k.startswith("lease")] == ["lease.lost", "lease.regained"]
    story.check()


def test_guests_outlive_their_agent_only_as_long_as_its_lease(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.simulation.nodes[home].crash()
    story.pass_time(LEASE.ttl_s / 2)
    assert story.where("shop.web") == home
    took_s = until_runs(story, "shop.web") if not story.where("shop.web") else 0.0
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 30.0, stop=lambda: story.where("shop.web") not in ("", home))
    assert took_s == 0.0
    story.luc.simulation.nodes[home].start()
    story.pass_time(20.0)
    assert story.where("shop.web") not in ("", home)
    story.check()


def test_an_agent_that_is_back_in_time_keeps_its_vms_running(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    story.luc.simulation.nodes[home].crash()
    story.pass_time(2.0)
    story.luc.simulation.nodes[home].start()
    for _ in range(60):
        story.pass_time(0.5)
        assert story.where("shop.web") == home


def test_a_guest_that_dies_is_started_again_and_ever_more_slowly(story: Story) -> None:
    shop(story, "web")
    waits_s = []
    for _ in range(5):
        story.luc.fleet.crash_vm("shop.web")
        story.pass_time(0.1)
        waits_s.append(until_runs(story, "shop.web", 120.0))
    assert waits_s[0] < 5.0
    assert waits_s[-1] > waits_s[0] + 5.0


def test_who_loses_its_host_again_and_again_does_not_wait_for_that(story: Story) -> None:
    reconciler = reconciler_of(story, "shop")  # it remembers, so it lives on
    others = tuple(name for name in story.luc.names if name != reconciler)
    story.started(
        "shop", "web", rules=(Constraint("fence", ("shop.web",), others),), restart=Restart.ON_FAILURE
    )
    for _ in range(8):
        story.luc.crash_host(home := story.where("shop.web"))
        assert until_runs(story, "shop.web", 120.0) < LEASE.ttl_s + 5.0
        story.luc.repair_host(home)
        story.pass_time(5.0)
    story.check()


@pytest.mark.parametrize("restart", [Restart.ON_FAILURE, Restart.ALWAYS])
def test_a_guest_that_switches_itself_off_is_only_started_again_if_it_shall_always_run(
    story: Story, restart: Restart
) -> None:
    shop(story, "web", restart=restart)
    fleet = story.luc.fleet
    (domain,) = fleet.lives("shop.web")
    fleet._guests.remove(domain, "stopped", SWITCHED_OFF)
    story.pass_time(20.0)
    assert "vm.off" in story.kinds("shop.web")
    assert bool(story.where("shop.web")) is (restart is Restart.ALWAYS)


def test_a_leased_vm_moves_with_its_claim(story: Story) -> None:
    shop(story, "web")
    home = story.where("shop.web")
    away = next(name for name in story.luc.names if name != home)
    assert story.move("shop.web", away).outcomes[0].ok
    story.pass_time(LEASE.ttl_s)
    assert claim(story, "shop.web") == Claim((away,), 1)
    story.luc.crash_host(home)
    for _ in range(40):
        story.pass_time(0.5)
        assert story.where("shop.web") == away


def test_what_is_stopped_stays_stopped(story: Story) -> None:
    shop(story, "web", "db")
    assert all(outcome.ok for outcome in story.manage("kill", "shop").outcomes)
    story.pass_time(30.0)
    assert story.is_stopped()
    assert claim(story, "shop.web") is None


def test_a_ve_is_suspended_and_resumed_as_a_whole(story: Story) -> None:
    shop(story, "web", "db", "mail")
    asleep = story.switch("suspend", "shop", at="h2")
    assert (asleep.error, [o.state for o in asleep.outcomes]) == ("", ["sleeping"] * 3)
    assert story.records["ve/shop"].state is VeState.SLEEPING
    assert not story.luc.fleet.running()
    story.pass_time(60.0)
    assert story.luc.fleet.asleep() == {"shop.web", "shop.db", "shop.mail"}
    awake = story.switch("resume", "shop", at="h3")
    assert (awake.error, [o.state for o in awake.outcomes]) == ("", ["running"] * 3)
    assert sorted(story.luc.fleet.running()) == ["shop.db", "shop.mail", "shop.web"]
    assert story.records["ve/shop"].state is VeState.RUNNING
    story.check()


def test_a_switch_whose_leader_dies_is_finished_by_another() -> None:
    story = Story(nodes=4)
    shop(story, "web", "db", "mail")
    leader = next(name for name in story.luc.names if [name] not in story.luc.fleet.running().values())
    story.client.tell(leader, ENVIRONMENTS, lambda c: SwitchVe(c, "shop", "suspend"))
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 5.0, stop=lambda: "vm.pause" in story.kinds("shop.web"))
    simulation.nodes[leader].crash()
    assert simulation.run(simulation.now_s + 90.0, stop=lambda: len(story.luc.fleet.asleep()) == 3)


def test_what_waits_for_a_host_is_told_once(story: Story) -> None:
    shop(story, "a", "b", "c")
    reconciler = reconciler_of(story, "shop")
    away = next(home for vm in "abc" if (home := story.where(f"shop.{vm}")) != reconciler)
    story.client.tell(reconciler, ENVIRONMENTS, lambda c: SwitchVe(c, "shop", "suspend"))
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 20.0, stop=lambda: "vm.suspend" in story.kinds("shop.a"))
    story.isolate(away)
    story.pass_time(40.0)
    told = [event.text for event in simulation.events if event.kind == "ve.unfinished"]
    assert told == [f"{away} is gone"]
    assert story.kinds("shop")[-1] == "ve.sleeping"
    story.check()


def test_a_guest_that_hangs_is_ended_and_started_again(story: Story) -> None:
    shop(story, "web", "db", heartbeat_s=5.0)
    story.pass_time(20.0)
    story.luc.fleet.hang_vm("shop.web")
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 25.0, stop=lambda: "vm.hung" in story.kinds("shop.web"))
    story.pass_time(0.1)
    until_runs(story, "shop.web", 10.0)
    story.pass_time(60.0)
    assert story.kinds("shop.web").count("vm.hung") == 1
    assert "vm.hung" not in story.kinds("shop.db")


def test_a_ve_with_a_vm_on_its_way_is_not_suspended(story: Story) -> None:
    shop(story, "web", "db")
    home = story.where("shop.web")
    away = next(name for name in story.luc.names if name not in (home, story.where("shop.db")))
    story.client.tell("h1", ENVIRONMENTS, lambda c: MoveVm(c, "shop.web", away))
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 5.0, stop=lambda: bool(story.luc.fleet.migrations()))
    answer = story.switch("suspend", "shop", at="h2")
    assert (answer.kind, answer.error) == ("Refused", f"shop.web is migrating to {away}")
    story.pass_time(20.0)
    assert len(story.luc.fleet.running()) == 2
    assert story.records["ve/shop"].state is VeState.RUNNING


def test_only_a_whole_ve_is_suspended_and_only_a_sleeping_one_resumed(story: Story) -> None:
    story.started("shop", "web", "db", memory_mib=900)
    assert story.switch("resume", "shop").error == "a VE that is running cannot resume"
    assert story.switch("suspend", "shp").error == "no VE is called shp"
    assert story.switch("suspend", "shop.web").error == "shop.web is a VM, not a VE"
    lost = story.where("shop.web")
    story.luc.crash_host(lost)
    story.pass_time(10.0)
    at = next(name for name in story.luc.names if name != lost)
    answer = story.switch("suspend", "shop", at=at)
    assert answer.error == "shop.web is on no host that answers"
    assert story.where("shop.db")


def test_what_ves_lost_with_one_host_does_not_go_to_one_host() -> None:
    """Though not all of them have their reconciler on the same."""
    story, names = Story(nodes=4), ("shop", "mail", "wiki")
    ring = Ring(["h2", "h3", "h4"])
    assert len({ring.after(ring_position(name), 1)[0] for name in names}) > 1
    for name in names:
        story.started(name, "web", restart=Restart.ON_FAILURE)
        if story.where(f"{name}.web") != "h1":
            assert not story.move(f"{name}.web", "h1").error
    story.luc.crash_host("h1")
    story.pass_time(40.0)
    assert sorted(story.where(f"{name}.web") for name in names) == ["h2", "h3", "h4"]
    story.check()


def test_vms_lost_with_one_host_boot_on_different_ones() -> None:
    """Where one boots is no place for the other, though less runs there; who has less choice goes first."""
    story = Story(nodes=4)
    story.started(
        "old", "a", "b", workload="cpu:30", rules=(Constraint("fence", ("old.a", "old.b"), ("h3", "h4")),)
    )
    bound = Constraint("fence", ("shop.a",), ("h1", "h2"))
    story.started("shop", "a", "b", rules=(bound,), restart=Restart.ON_FAILURE)
    story.started("blog", "a", restart=Restart.ON_FAILURE)
    moves = {"old.a": "h3", "old.b": "h4", "shop.a": "h1", "shop.b": "h3", "blog.a": "h1"}
    for vm, node in moves.items():
        assert story.where(vm) == node or not story.move(vm, node).error
    story.luc.crash_host("h1")
    story.pass_time(40.0)
    assert story.where("shop.a") == "h2"
    assert story.where("blog.a") in ("h3", "h4")


def test_a_vm_goes_back_to_a_host_that_has_yet_to_drop_it(story: Story) -> None:
    story.started("shop", "a", restart=Restart.ALWAYS)
    home = story.where("shop.a")
    story.luc.crash_host(home)
    story.until(lambda: story.where("shop.a") not in ("", home))
    at = story.where("shop.a")
    story.luc.registry.cut_off.add(home)
    story.luc.repair_host(home)
    story.until(lambda: home in story.survey(at).snapshots)
    call = story.client.tell(at, ENVIRONMENTS, partial(MoveVm, vm="shop.a", node=home))
    story.pass_time(3.0)
    story.luc.registry.cut_off.clear()
    (outcome,) = story.wait(call).outcomes
    assert (outcome.ok, outcome.node, outcome.error) == (True, home, "")


@pytest.mark.parametrize(("durability", "kept"), [("host", 0), ("every 1 min", 5), ("replicated", 7)])
def test_a_lost_host_costs_what_the_ve_file_allows(story: Story, durability: str, kept: int) -> None:
    story.started("shop", "web", restart=Restart.ON_FAILURE, durability=durability)
    story.disk("shop.web").written = 5
    story.pass_time(61.0)
    story.disk("shop.web").written = 7
    home = story.where("shop.web")
    story.luc.crash_host(home)
    story.until(lambda: story.where("shop.web") not in ("", home))
    assert story.disk("shop.web").written == kept


@pytest.mark.parametrize("verb", ["remove", "shutdown"])
@pytest.mark.parametrize("after_s", [5.0, 30.0], ids=["before its restart", "after its restart"])
def test_a_vm_that_was_stopped_while_its_host_was_cut_off_stays_off(story, verb, after_s):
    shop(story, "web")
    assert story.where("shop.web") == "h3" or not story.move("shop.web", "h3").error
    story.isolate("h3")
    story.pass_time(after_s)
    assert not story.manage(verb, "shop").error
    story.pass_time(20.0)
    story.mend()
    simulation = story.luc.simulation
    assert not simulation.run(simulation.now_s + 30.0, stop=lambda: bool(story.luc.fleet.running()))
    assert not story.luc.fleet.lives("shop.web")
    assert claim(story, "shop.web") is None


def test_a_dead_host_does_not_keep_the_name_of_a_removed_vm(story):
    shop(story, "web")
    assert story.where("shop.web") == "h3" or not story.move("shop.web", "h3").error
    story.luc.crash_host("h3")
    story.pass_time(5.0)
    assert not story.manage("remove", "shop").error
    story.pass_time(LEASE.ttl_s)
    shop(story, "web")
    story.luc.repair_host("h3")
    story.pass_time(30.0)
    assert claim(story, "shop.web") == Claim((story.where("shop.web"),), 2)
    assert len(story.luc.fleet.lives("shop.web")) == 1
