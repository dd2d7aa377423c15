"""CPU that is short makes VMs slow. It keeps none from starting or moving; memory and rules do."""

from __future__ import annotations

from collections import Counter

import pytest
from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, Evacuate, RestoreVe, SwitchVe
from lucos.environments.vefile.reader import parse_fleet
from lucos.model import Constraint, Restart
from lucos.simulator.fleets import deploy_simulated

SIX = "abcdef"


def start(story: Story, name: str, vms: str, cpu_pct: int = 90, **more: object) -> None:
    story.started(name, *vms, workload=f"cpu:{cpu_pct}", memory_mib=64, **more)


def counts(story: Story, ve: str = "") -> dict[str, int]:
    return Counter(nodes[0] for vm, nodes in story.luc.fleet.running().items() if vm.startswith(ve))


def events(story: Story, kind: str) -> list[str]:
    return [event.subject for event in story.luc.simulation.events if event.kind == kind]


def stays_put(story: Story) -> None:
    moves = events(story, "migration.start")
    story.pass_time(90.0)
    assert events(story, "migration.start") == moves


@pytest.fixture
def full(story: Story) -> Story:
    """Each of three hosts has two VMs, which use 180 of its 200 % CPU."""
    start(story, "shop", SIX, restart=Restart.ON_FAILURE)
    assert not events(story, "node.overbooked")
    return story


def test_a_ve_that_wants_more_than_all_hosts_have_is_spread(story: Story) -> None:
    start(story, "shop", "abcdefghi")
    assert counts(story) == {"h1": 3, "h2": 3, "h3": 3}
    assert set(events(story, "node.overbooked")) == {"h1", "h2", "h3"}
    stays_put(story)


def test_idle_vms_start_although_all_hosts_are_overloaded(story: Story) -> None:
    start(story, "shop", "abcdefgh")
    start(story, "more", "a", cpu_pct=30)
    story.pass_time(40.0)
    assert all(snapshot.violation for snapshot in story.survey().snapshots.values())
    story.started("new", "a", workload="idle")
    assert story.where("new.a") == story.where("more.a")


def test_memory_still_refuses_and_the_reason_is_not_cpu(full: Story) -> None:
    error = full.run(environment("big", "a", workload="cpu:90", memory_mib=1000)).error
    assert "big cannot be placed" in error
    assert "CPU" not in error
    assert not full.where("big.a")


def test_a_rule_forbids_overloads(story: Story) -> None:
    rule = Constraint("overbook", nodes=("h1", "h2", "h3"), resource="cpu_pct", amount=1.0)
    start(story, "shop", SIX, rules=(rule,))
    assert "cannot be placed" in story.run(environment("more", "a", workload="cpu:90")).error
    other = next(node for node in story.luc.names if node != story.where("shop.a"))
    assert f"{rule} forbids an overload" in story.move("shop.a", other).outcomes[0].error


def test_a_limit_on_cpu_holds(story: Story) -> None:
    rule = Constraint("resourceCapacity", nodes=("h1",), resource="cpu_pct", amount=100.0)
    start(story, "shop", "abcdefghi", rules=(rule,))
    assert counts(story) == {"h1": 1, "h2": 4, "h3": 4}


def test_a_preserved_vm_gets_a_host_that_is_not_overloaded(story: Story) -> None:
    rule = Constraint("preserve", ("shop.a",), resource="cpu_pct", amount=90.0)
    start(story, "shop", "abcdefghij", rules=(rule,))
    assert counts(story)[story.where("shop.a")] == 2
    assert sorted(counts(story).values()) == [2, 4, 4]
    rule = Constraint("preserve", ("more.a",), resource="cpu_pct", amount=90.0)
    error = story.run(environment("more", "a", workload="cpu:90", rules=(rule,))).error
    assert "preserve" in error


def test_vms_of_a_dead_host_restart(full: Story) -> None:
    full.luc.crash_host("h3")
    full.until(lambda: counts(full) == {"h1": 3, "h2": 3})
    stays_put(full)


def test_a_host_that_shuts_down_is_emptied_and_takes_vms_back(full: Story) -> None:
    outcomes = full.wait(full.client.tell("h3", ENVIRONMENTS, lambda c: Evacuate(c, 30.0))).outcomes
    assert sorted((outcome.state, outcome.node) for outcome in outcomes) == [
        ("running", "h1"),
        ("running", "h2"),
    ]
    full.luc.stop_agent("h3")
    full.pass_time(1.0)
    full.luc.fleet.crash_host("h3")
    full.luc.repair_host("h3")
    full.until(lambda: counts(full) == {"h1": 2, "h2": 2, "h3": 2}, 240.0)


def test_vms_that_went_down_with_their_host_return_to_an_overload() -> None:
    story = Story(1)
    start(story, "shop", "abc")
    story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: Evacuate(c, 30.0)))
    story.luc.stop_agent("h1")
    story.pass_time(1.0)
    story.luc.fleet.crash_host("h1")
    story.luc.repair_host("h1")
    story.until(lambda: counts(story) == {"h1": 3})
    story.check()


def test_a_stopped_ve_starts(full: Story) -> None:
    assert not full.manage("shutdown", "shop").error
    start(full, "other", SIX)
    vms = tuple(f"shop.{vm}" for vm in SIX)
    answer = full.wait(
        full.client.tell("h1", ENVIRONMENTS, lambda c: SwitchVe(c, "shop", "start", restart=vms))
    )
    assert not answer.error
    assert counts(full) == {"h1": 4, "h2": 4, "h3": 4}


def test_a_suspended_ve_resumes(full: Story) -> None:
    assert not full.switch("suspend", "shop").error
    start(full, "other", SIX)
    assert not full.switch("resume", "shop").error
    assert counts(full) == {"h1": 4, "h2": 4, "h3": 4}


def test_a_suspended_vm_rather_resumes_elsewhere_than_in_an_overload(story: Story) -> None:
    start(story, "shop", "a")
    home = story.where("shop.a")
    assert not story.switch("suspend", "shop").error
    start(story, "other", "ab", rules=(Constraint("fence", ("other.a", "other.b"), (home,)),))
    assert not story.switch("resume", "shop").error
    assert story.where("shop.a") not in ("", home)
    assert not events(story, "node.overbooked")


def test_a_ve_is_restored(full: Story) -> None:
    assert not full.wait(full.client.tell("h1", ENVIRONMENTS, lambda c: CheckpointVe(c, "shop"))).error
    start(full, "other", SIX)
    answer = full.wait(full.client.tell("h1", ENVIRONMENTS, lambda c: RestoreVe(c, "shop")))
    assert [outcome.ok for outcome in answer.outcomes] == [True] * 6
    assert counts(full) == {"h1": 4, "h2": 4, "h3": 4}


@pytest.mark.parametrize("how", ["boot", "clone"])
def test_a_fleet_starts(full: Story, how: str) -> None:
    vms = '[[vm]]\nname = "w"\ncount = 12\nmemory_mib = 32\nworkload = "cpu:20"\n'
    fleet = parse_fleet(f'[ve]\nname = "storm"\nimage = "mini"\n{vms}[fleet]\nstart = "{how}"\n')
    assert all(outcome.ok for outcome in deploy_simulated(full.luc, fleet))
    assert counts(full, "storm") == {"h1": 4, "h2": 4, "h3": 4}
