"""What every scheduler owes hosts (see its module `strategies`), as stories that all of them must pass."""

from __future__ import annotations

from collections import Counter

import pytest
from central_stories import Story
from msgspec.structs import replace

from lucos.actors import Message, address
from lucos.actors.ports import SetSpec, Solve, Solved
from lucos.actors.simulated.solver import SimulatedSolver, SimulatedThought
from lucos.model import Constraint
from lucos.model.vm.pools import PoolRow
from lucos.resources.messages import (
    HOST,
    SCHEDULER,
    VOLUME_MANAGER,
    PoolsMeasured,
    SetDraining,
    VolumesChanged,
)
from lucos.resources.schedulers.entropy import EntropySettings
from lucos.resources.schedulers.none import Nobody
from lucos.resources.schedulers.queue import QueueSettings
from lucos.resources.schedulers.snooze import SnoozeSettings
from lucos.resources.schedulers.strategies import STRATEGIES, SchedulerSettings
from lucos.resources.schedulers.threshold import ThresholdSettings
from lucos.volumes.settings import QUIET_S

pytestmark = pytest.mark.sample(1)

PATIENCE_S = 240.0


def under(strategy: str, nodes: int = 5) -> Story:
    """Hosts of 200 % CPU."""
    settings = SchedulerSettings(
        strategy.partition("-")[0],
        snooze=SnoozeSettings(engine="greedy") if strategy == "snooze-greedy" else SnoozeSettings(),
        entropy=EntropySettings(period_s=8.0),
        queue=QueueSettings(period_s=8.0),
        threshold=ThresholdSettings(period_s=8.0),
    )
    return Story(settings, nodes)


@pytest.fixture(params=sorted(STRATEGIES.keys() - {"none"}))
def story(request: pytest.FixtureRequest) -> Story:
    """Five hosts, with VMs that are no batch jobs."""
    told = under(request.param)
    told.boot({"h2": 4, "h3": 2, "h4": 1})
    return told


@pytest.fixture(params=[*sorted(STRATEGIES), "snooze-greedy"])
def busy(request: pytest.FixtureRequest) -> Story:
    """Four hosts with four VMs each, which use 160 of its 200 % CPU."""
    told = under(request.param, 4)
    told.boot(dict.fromkeys(told.luc.names, 4), cpu_pct=40.0, memory_mib=64)
    return told


def counts(story: Story) -> dict[str, int]:
    return Counter(nodes[0] for nodes in story.luc.fleet.running().values())


def bind(story: Story, vm: str, rule: Constraint) -> None:
    (domain,) = story.luc.fleet.lives(vm)
    node = story.luc.fleet.where(vm)
    order = SetSpec(0, replace(domain.spec, constraints=(rule,)))
    story.simulation.transmit(node, "test", address(node, HOST), order)
    story.pass_time(3.0)


def drained(story: Story, node: str, moves: int) -> None:
    """So many VMs move, and then none for a long time."""
    before = len(story.events("migration.start"))
    drain(story, node)
    story.pass_time(PATIENCE_S / 2)
    assert [e.data["source"] for e in story.events("migration.start")[before:]] == [node] * moves
    story.invariants.check_vms()
    assert story.simulation.failures == []


def until_calm(story: Story) -> None:
    """No host is in violation for a while."""
    story.pass_time(PATIENCE_S)
    story.check()


def drain(story: Story, node: str) -> None:
    story.simulation.transmit(node, "test", address(node, HOST), SetDraining(0, True))


@pytest.mark.sample(7)
def test_an_overload_ends(story: Story) -> None:
    story.load("h2", 90, 90, 90, 10)
    until_calm(story)
    assert story.events("violation.start")
    assert story.events("migration.end")


def give_disks(story: Story, disk_mib: int, *vms: str) -> None:
    """Their guests have written so much, and their hosts have noticed."""
    for vm in vms:
        (domain,) = story.luc.fleet.lives(vm)
        domain.disk.written += disk_mib
    story.pass_time(QUIET_S + 1.0)


def moved(story: Story) -> list[str]:
    return [event.subject for event in story.events("migration.start")]


@pytest.fixture(params=[*sorted(STRATEGIES.keys() - {"none"}), "snooze-greedy"])
def large(request: pytest.FixtureRequest) -> Story:
    """Three of the four VMs of h2 take 205 s to move."""
    told = under(request.param, 3)
    told.boot({"h2": 4})
    give_disks(told, 20_000, "ve.h2a", "ve.h2b", "ve.h2c")
    return told


def test_large_disks_move_only_for_an_overload_that_has_lasted_as_long(large: Story) -> None:
    large.load("h2", 70, 70, 70, 30)
    large.pass_time(150.0)
    assert moved(large) == ["ve.h2d"]
    (event,) = large.events("violation.deferred")
    assert event.text.endswith(
        "ve.h2a stays until that has lasted 3 min, as its move copies 19.5 GiB of disk"
    )
    assert not large.events("violation.unresolved")
    large.pass_time(100.0)
    assert len(moved(large)) == 2
    large.check()


@pytest.fixture(params=[*sorted(STRATEGIES.keys() - {"none"}), "snooze-greedy"])
def replicated(request: pytest.FixtureRequest) -> Story:
    """The three VMs of h2 take hours to move, except to h5, which no scheduler would choose otherwise."""
    told = under(request.param, 6)
    told.boot({"h2": 3, "h5": 1, "h3": 2})
    told.luc.fleet.disks.leaving = {*told.luc.names} - {"h5"}
    for vm in ("ve.h2a", "ve.h2b", "ve.h2c"):
        (domain,) = told.luc.fleet.lives(vm)
        order = SetSpec(0, replace(domain.spec, durability="replicated"))
        told.simulation.transmit("h2", "test", address("h2", HOST), order)
    give_disks(told, 1 << 20, "ve.h2a", "ve.h2b", "ve.h2c")
    return told


def destinations(story: Story) -> list[object]:
    assert not any("copies" in event.text for event in story.events("migration.start"))
    return [event.data["destination"] for event in story.events("migration.start")]


def test_an_overload_moves_a_large_disk_to_its_replica_at_once(replicated: Story) -> None:
    replicated.load("h2", 75, 75, 75)
    replicated.pass_time(60.0)
    assert {*destinations(replicated)} == {"h5"}
    replicated.check()


@pytest.mark.slow
def test_a_large_disk_waits_while_the_host_of_its_replica_takes_no_vm(replicated: Story) -> None:
    drain(replicated, "h5")
    replicated.pass_time(40.0)
    replicated.load("h2", 75, 75, 75)
    replicated.pass_time(120.0)
    assert moved(replicated) == ["ve.h5a"]
    assert "stays until that has lasted" in replicated.events("violation.deferred")[-1].text
    replicated.simulation.transmit("h5", "test", address("h5", HOST), SetDraining(0, False))
    replicated.pass_time(560.0)
    assert {*destinations(replicated)[1:]} == {"h5"}


def test_a_drain_moves_large_disks_to_their_replicas(replicated: Story) -> None:
    drain(replicated, "h2")
    replicated.pass_time(60.0)
    assert destinations(replicated) == ["h5"] * 3


def test_large_disks_leave_a_draining_host_at_once(large: Story) -> None:
    drain(large, "h2")
    large.pass_time(60.0)
    assert "h2" not in counts(large)


def test_a_rule_moves_a_large_disk_at_once_and_the_overload_beside_it_none(story: Story) -> None:
    give_disks(story, 1 << 20, "ve.h2a", "ve.h2b", "ve.h2c", "ve.h2d")
    story.load("h2", 80, 80, 80, 80)
    story.pass_time(20.0)
    bind(story, "ve.h2a", Constraint("ban", ("ve.h2a",), ("h2",)))
    story.pass_time(60.0)
    assert moved(story) == ["ve.h2a"]


def test_an_overload_that_must_wait_holds_up_no_other(story: Story) -> None:
    give_disks(story, 1 << 20, "ve.h2a", "ve.h2b")
    bind(story, "ve.h2c", Constraint("fence", ("ve.h2c",), ("h2",)))
    story.load("h2", 10, 10, 10, 1)
    story.pass_time(10.0)
    story.load("h2", 90, 90, 90, 1)
    story.luc.boot("ve.h3c", "h3", 10.0)
    story.pass_time(25.0)
    story.invariants.expect("ve.h3c")
    story.load("h3", 90, 90, 90)
    story.pass_time(60.0)
    assert {vm[:5] for vm in moved(story)} == {"ve.h3"}
    assert [event.subject for event in story.events("violation.end")] == ["h3"]


def give_drives(story: Story, **drive_mib: int) -> None:
    story.luc.fleet.disks.drive_mib |= drive_mib
    for node in drive_mib:
        story.simulation.transmit(node, "test", address(node, VOLUME_MANAGER), VolumesChanged())
    story.pass_time(1.0)


def test_an_overload_goes_to_a_drive_with_room(large: Story) -> None:
    give_drives(large, h1=21_000)
    large.load("h2", 70, 70, 70, 1)
    until_calm(large)
    assert "h1" not in {large.luc.fleet.where(f"ve.h2{letter}") for letter in "abc"}
    assert not large.events("migration.failed")


def test_a_drain_fills_no_drive_and_names_those_that_lack_room(large: Story) -> None:
    give_drives(large, h1=30_000, h3=30_000)
    drained(large, "h2", 3)
    assert sorted(large.luc.fleet.where(f"ve.h2{letter}") for letter in "abc") == ["h1", "h2", "h3"]
    assert not large.events("migration.failed")
    assert "free space on its drive" in large.events("violation.unresolved")[-1].text


@pytest.mark.slow
@pytest.mark.parametrize("drains", [True, False])
def test_no_plan_overfills_a_pool(large: Story, monkeypatch: pytest.MonkeyPatch, drains: bool) -> None:
    """h3 lacks the pool, and that of h1 takes one of the large VMs."""
    fleet, vms = large.luc.fleet, [f"ve.h2{letter}" for letter in "abc"]
    report = fleet.disks.report
    monkeypatch.setattr(
        fleet.disks, "report", lambda at: tuple(replace(it, pool="fast") for it in report(at))
    )
    for vm in vms:
        order = SetSpec(0, replace(fleet.lives(vm)[0].spec, pool="fast"))
        large.simulation.transmit("h2", "test", address("h2", HOST), order)
    give_drives(large, h2=10**6)
    for step in range(2000):
        for node, size_mib in (("h1", 35_000), ("h2", 99_000)):
            free_mib = size_mib - sum(it.local_bytes >> 20 for it in report(fleet.host(node)))
            pools = PoolsMeasured((PoolRow("fast", node, "", size_mib << 20, free_mib << 20),))
            large.simulation.transmit(node, "test", address(node, HOST), pools)
        if step == 2:
            drain(large, "h2") if drains else large.load("h2", 80, 80, 80, 1)
        large.pass_time(0.25)
    assert sorted(map(fleet.where, vms)) == ["h1", "h2", "h2"]
    assert not large.events("migration.failed")


@pytest.mark.sample(7)
def test_a_broken_rule_is_repaired(story: Story) -> None:
    bind(story, "ve.h4a", Constraint("ban", ("ve.h4a",), ("h4",)))
    until_calm(story)
    assert story.luc.fleet.where("ve.h4a") not in ("", "h4")


def test_a_violation_without_a_solution_is_reported(story: Story) -> None:
    for node in story.luc.names:
        drain(story, node)
    story.pass_time(PATIENCE_S)
    assert "h2" in {event.subject for event in story.events("violation.unresolved")}


@pytest.mark.sample(7)
def test_a_draining_host_ends_up_empty(story: Story) -> None:
    drain(story, "h2")
    until_calm(story)
    assert "h2" not in {node for nodes in story.luc.fleet.running().values() for node in nodes}


def test_a_drain_overloads_as_little_as_it_can_and_says_so(busy: Story) -> None:
    drained(busy, "h2", 4)
    assert sorted(counts(busy).values()) == [5, 5, 6]
    (event,) = busy.events("node.overbooked")
    assert counts(busy)[event.subject] == 6
    assert f"{event.subject} will be overloaded: its VMs want 240 % CPU, and it has 200 %" in event.text


def starve_solvers(monkeypatch: pytest.MonkeyPatch, lasts_s: float) -> None:
    """Each problem takes so long. As with the real process, one with an earlier deadline fails."""
    usual = SimulatedSolver.receive

    def receive(solver: SimulatedSolver, message: Message, sender: str) -> None:
        if isinstance(message, Solve):
            solver.world.after(min(lasts_s, message.deadline_s), SimulatedThought(message, sender))
        elif isinstance(message, SimulatedThought) and message.request.deadline_s < lasts_s:
            solver.world.send(message.sender, Solved(message.request.call_id, error="it did not answer"))
        else:
            usual(solver, message, sender)

    monkeypatch.setattr(SimulatedSolver, "receive", receive)


def test_a_drain_ends_although_the_solver_gets_little_cpu(
    busy: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    starve_solvers(monkeypatch, 35.0)
    drain(busy, "h2")
    assert busy.simulation.run(busy.simulation.now_s + 400.0, stop=lambda: "h2" not in counts(busy))


def test_an_overload_ends_although_the_solver_must_start_first(
    story: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    starve_solvers(monkeypatch, 2.0)
    story.load("h2", 90, 90, 90, 10)
    story.pass_time(90.0)
    story.check()


def test_a_solver_that_does_not_answer_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    story = under("dvms")
    story.boot({"h2": 4, "h3": 2, "h4": 1})
    starve_solvers(monkeypatch, 1e6)
    bind(story, "ve.h2a", Constraint("ban", ("ve.h2a",), ("h2",)))
    story.pass_time(90.0)
    texts = {event.text for event in story.events("partition.failed")}
    assert any(text.startswith("no solution found: the solver") for text in texts), texts
    assert not any("anywhere" in text for text in texts)


def test_a_drain_fills_up_hosts_that_are_overloaded_already(busy: Story) -> None:
    for node, cpu_pct in {"h1": 90, "h2": 55, "h3": 55, "h4": 55}.items():
        busy.load(node, *[cpu_pct] * 4)
    busy.pass_time(60.0)
    drained(busy, "h2", 4)
    assert counts(busy) == {"h1": 4, "h3": 6, "h4": 6}


def test_rules_about_cpu_hold_in_a_drain(busy: Story) -> None:
    bind(busy, "ve.h1a", Constraint("overbook", nodes=("h1",), resource="cpu_pct", amount=1.0))
    bind(busy, "ve.h3a", Constraint("preserve", ("ve.h3a",), resource="cpu_pct", amount=40.0))
    for node in ("h1", "h3"):
        busy.load(node, 45, 45, 45, 45)
    busy.pass_time(30.0)
    drain(busy, "h2")
    busy.pass_time(PATIENCE_S / 4)
    assert counts(busy) == {"h1": 4, "h3": 4, "h4": 8}


@pytest.mark.slow
def test_a_vm_that_must_stay_keeps_no_other_on_a_draining_host(busy: Story) -> None:
    bind(busy, "ve.h2a", Constraint("fence", ("ve.h2a",), ("h2",)))
    for node in busy.luc.names:
        busy.load(node, 48, 48, 48, 48)
    busy.pass_time(30.0)
    drained(busy, "h2", 3)
    assert counts(busy) == {"h1": 5, "h2": 1, "h3": 5, "h4": 5}
    last = [event for event in busy.events("violation.unresolved") if event.subject == "h2"][-1]
    assert "CPU" not in last.text


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_dvms_empties_a_host_among_many_that_all_seek_help(seed: int) -> None:
    story = under("dvms", 16)
    story.boot(dict.fromkeys(story.luc.names, 4), cpu_pct=40.0, memory_mib=64)
    for node in story.luc.names:
        story.load(node, 60, 60, 60, 60)
    story.pass_time(8.0 + 3.0 * seed)
    drained(story, f"h{2 + seed}", 4)
    assert max(counts(story).values()) == 5


@pytest.mark.parametrize("lost", ["h1", "h5"])
@pytest.mark.sample(5)
def test_it_goes_on_when_a_host_is_lost(story: Story, lost: str) -> None:
    """One of these decides for others, if any host does."""
    story.luc.crash_host(lost)
    story.load("h2", 90, 90, 90, 10)
    until_calm(story)
    assert story.events("migration.end")


def test_a_vm_that_a_plan_left_asleep_is_resumed(story: Story) -> None:
    story.suspend("ve.h2a", "h2")
    until_calm(story)
    assert "ve.h2a" in story.luc.fleet.running()


def test_a_vm_that_a_plan_left_asleep_does_not_wait_for_cpu(busy: Story) -> None:
    for node in busy.luc.names:
        busy.load(node, 60, 60, 60, 60)
    busy.pass_time(20.0)
    busy.suspend("ve.h2a", "h2")
    resumed = busy.simulation.run(
        busy.simulation.now_s + PATIENCE_S, stop=lambda: not busy.luc.fleet.asleep()
    )
    assert resumed != isinstance(busy.simulation.nodes["h2"].actor(SCHEDULER), Nobody)
