"""A VE that sleeps needs none of the hosts where it fell asleep."""

from __future__ import annotations

import pytest
from ve_stories import Story

from lucos.environments.messages import ENVIRONMENTS, SwitchVe
from lucos.model import Constraint, Restart, RestartFrom, VeState
from lucos.resources.messages import HOST, SetDraining

VMS = ("web", "db")
IDS = [f"shop.{vm}" for vm in VMS]
WORK = "work:100@50"  # 100 s of CPU at half a core


@pytest.fixture
def asleep() -> Story:
    """Two VMs that had worked for some time when they fell asleep."""
    story = Story(nodes=4)
    story.started("shop", *VMS, memory_mib=600, workload=WORK, restart=Restart.ON_FAILURE)
    story.pass_time(60.0)
    answer = story.switch("suspend", "shop")
    assert not answer.error
    assert {o.vm: (o.state, o.image) for o in answer.outcomes} == {vm: ("sleeping", f"{vm}@1") for vm in IDS}
    return story


def other_than(story: Story, *hosts: str) -> str:
    return next(name for name in story.luc.names if name not in hosts)


def test_vms_of_a_dead_host_go_on_where_they_were_on_another(asleep: Story) -> None:
    home, work_s = asleep.luc.fleet.where("shop.web"), asleep.left_s("shop.web")
    assert work_s < 100.0
    asleep.luc.crash_host(home)
    asleep.pass_time(30.0)
    answer = asleep.switch("resume", "shop", at=other_than(asleep, home))
    assert not answer.error
    assert {o.vm: o.state for o in answer.outcomes} == dict.fromkeys(IDS, "running")
    assert asleep.where("shop.web") not in ("", home)
    assert 0.0 < asleep.left_s("shop.web") <= work_s
    went_on_s = [event.time_s for event in asleep.luc.simulation.events if event.kind == "vm.unpause"]
    assert len(went_on_s) == 2
    assert went_on_s[1] - went_on_s[0] < 0.1
    record = asleep.records["ve/shop"]
    assert (record.state, record.settled, record.sleep) == (VeState.RUNNING, True, 0)
    asleep.check()


def test_the_time_of_a_resume_includes_the_loading_of_memory(asleep: Story) -> None:
    assert min(outcome.duration_s for outcome in asleep.switch("resume", "shop").outcomes) > 0.5


def test_vms_of_a_drained_host_wake_on_another(asleep: Story) -> None:
    home, work_s = asleep.luc.fleet.where("shop.web"), asleep.left_s("shop.web")
    assert asleep.client.ask(home, HOST, lambda c: SetDraining(c, True))
    assert [outcome.state for outcome in asleep.switch("resume", "shop").outcomes] == ["running"] * 2
    assert asleep.where("shop.web") != home
    assert asleep.left_s("shop.web") <= work_s


def test_a_host_that_comes_back_gives_up_what_woke_elsewhere(asleep: Story) -> None:
    home = asleep.luc.fleet.where("shop.web")
    asleep.luc.crash_host(home)
    asleep.pass_time(30.0)
    assert not asleep.switch("resume", "shop", at=other_than(asleep, home)).error
    asleep.luc.repair_host(home)
    asleep.pass_time(20.0)
    assert "vm.fenced" in asleep.kinds("shop.web")
    assert not asleep.luc.fleet.host(home).domains
    assert sorted(asleep.luc.fleet.running()) == sorted(IDS)
    asleep.check()


@pytest.mark.parametrize("early_ms", range(-6, 12, 2))
def test_a_pause_that_outlasts_its_suspend_is_undone(early_ms: int) -> None:
    """The resume begins as a hung agent continues, and may find the suspend's order under way there."""
    story = Story(nodes=4)
    story.started("shop", *VMS, memory_mib=600, restart=Restart.ON_FAILURE)
    slow = story.where("shop.db")
    at = other_than(story, slow, story.where("shop.web"))
    story.client.tell(at, ENVIRONMENTS, lambda c: SwitchVe(c, "shop", "suspend"))
    story.until(lambda: story.records["ve/shop"].state is VeState.SLEEPING)
    story.luc.simulation.nodes[slow].stall(3.0)
    story.pass_time(3.0 - early_ms / 1000)
    story.switch("resume", "shop", at=at)
    story.pass_time(30.0)
    assert "vm.pause" in story.kinds("shop.db")
    assert sorted(story.luc.fleet.running()) == sorted(IDS)
    assert story.records["ve/shop"].settled
    story.check()


def test_a_vm_that_fails_later_boots_from_the_disk_it_had(asleep: Story) -> None:
    """What its memory was is long over."""
    assert not asleep.switch("resume", "shop").error
    asleep.disk("shop.web").written = 7
    asleep.luc.fleet.crash_vm("shop.web")
    simulation = asleep.luc.simulation
    assert simulation.run(simulation.now_s + 30.0, stop=lambda: bool(asleep.where("shop.web")))
    assert asleep.disk("shop.web").written == 7
    assert asleep.left_s("shop.web") == 100.0


def test_a_ve_that_starts_from_its_image_after_failures_wakes_with_its_memory_too() -> None:
    story = Story()
    story.started("shop", "web", workload=WORK, restart=Restart.ALWAYS, restart_from=RestartFrom.IMAGE)
    story.pass_time(60.0)
    assert not story.switch("suspend", "shop").error
    home, work_s = story.luc.fleet.where("shop.web"), story.left_s("shop.web")
    story.luc.crash_host(home)
    story.pass_time(30.0)
    assert not story.switch("resume", "shop", at=other_than(story, home)).error
    assert story.left_s("shop.web") <= work_s


def test_who_cannot_keep_a_sleeping_ve_says_so() -> None:
    story = Story()
    story.started("shop", *VMS, restart=Restart.ON_FAILURE)
    home = story.where("shop.web")
    at = other_than(story, home)
    call = story.client.tell(at, ENVIRONMENTS, lambda c: SwitchVe(c, "shop", "suspend"))
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 10.0, stop=lambda: "ve.sleeping" in story.kinds("shop"))
    story.luc.crash_host(home)
    answer = story.wait(call)
    assert "shop is suspended, and can resume only on its present hosts" in answer.error
    assert answer.hint == "luc checkpoint create shop tries again"
    story.luc.repair_host(home)
    story.pass_time(20.0)
    assert not story.switch("resume", "shop", at=at).error
    assert sorted(story.luc.fleet.running()) == sorted(IDS)
    story.check()


@pytest.fixture(params=[Restart.NEVER, Restart.ON_FAILURE])
def full(request: pytest.FixtureRequest) -> Story:
    """Where `shop.web` sleeps there is no room for it any more; nothing else runs on h1."""
    story = Story(nodes=4)
    rules = tuple(Constraint("fence", (vm,), ("h2", "h3", "h4"), continuous=False) for vm in IDS)
    story.started("shop", *VMS, memory_mib=600, workload=WORK, restart=request.param, rules=rules)
    story.pass_time(60.0)
    home = story.luc.fleet.where("shop.web")
    assert not story.switch("suspend", "shop").error
    story.started("blog", "db", memory_mib=900, rules=(Constraint("fence", ("blog.db",), (home,)),))
    return story


def test_a_vm_whose_host_is_full_wakes_on_another(full: Story) -> None:
    home, work_s = full.luc.fleet.where("shop.web"), {vm: full.left_s(vm) for vm in IDS}
    assert not full.switch("resume", "shop").error
    assert sorted(full.luc.fleet.running()) == ["blog.db", *sorted(IDS)]
    assert full.where("shop.web") != home
    assert all(full.left_s(vm) <= work_s[vm] for vm in IDS)
    assert not full.luc.fleet.asleep()
    assert full.records["ve/shop"].settled
    full.check()


@pytest.mark.parametrize("after", ["vm.kill", "vm.resume"])
def test_who_fails_on_the_way_elsewhere_loses_nothing(full: Story, after: str) -> None:
    work_s = full.left_s("shop.web")
    full.client.tell("h1", ENVIRONMENTS, lambda c: SwitchVe(c, "shop", "resume"))
    simulation = full.luc.simulation
    assert simulation.run(simulation.now_s + 10.0, stop=lambda: after in full.kinds("shop.web"))
    full.luc.crash_host("h1")
    full.pass_time(15.0)
    full.luc.repair_host("h1")
    full.pass_time(60.0)
    assert sorted(full.luc.fleet.running()) == ["blog.db", *sorted(IDS)]
    assert full.left_s("shop.web") <= work_s
    assert full.records["ve/shop"].settled
    full.check()


def test_where_there_is_no_room_for_all_some_wake() -> None:
    """The others do when there is, with all that they knew."""
    story = Story(nodes=2)
    story.started("shop", *VMS, memory_mib=600, workload=WORK, restart=Restart.ON_FAILURE)
    story.pass_time(60.0)
    assert not story.switch("suspend", "shop").error
    home, work_s = story.luc.fleet.where("shop.web"), story.left_s("shop.web")
    story.luc.crash_host(home)
    story.pass_time(30.0)
    story.switch("resume", "shop", at=other_than(story, home))
    assert list(story.luc.fleet.running()) == ["shop.db"]
    story.luc.repair_host(home)
    story.pass_time(60.0)
    assert sorted(story.luc.fleet.running()) == sorted(IDS)
    assert story.left_s("shop.web") <= work_s
    assert story.records["ve/shop"].settled
    story.check()
