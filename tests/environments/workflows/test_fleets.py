"""Fleets on simulated hosts: the rolling start, clones, and what happens when guests and hosts fail."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from ve_stories import Story

from lucos.actors import Message
from lucos.actors.ports import Performed, RunCommand
from lucos.common.errors import InputError, OperationFailed, Refused, Unreachable
from lucos.environments.messages import ENVIRONMENTS, InterruptFleet
from lucos.environments.vefile.reader import parse_fleet
from lucos.hypervisors.simulated.adapter import SimulatedHypervisor
from lucos.model import Event, Outcome
from lucos.simulator.fleets import deploy_simulated

FILE = '[ve]\nname = "storm"\nimage = "mini"\n[[vm]]\nname = "w"\ncount = 12\nmemory_mib = 32\n[fleet]\n'
STARTS = pytest.mark.parametrize("start", ['start = "boot"\n', 'start = "clone"\n'])


def deploy(story: Story, more: str = "", count: int = 0) -> list[Outcome]:
    outcomes = deploy_simulated(story.luc, parse_fleet(f"{FILE}at_once = 1\n{more}", count=count))
    story.check()
    assert all(story.where(each.vm) == each.node for each in outcomes if each.ok)
    return outcomes


def at_start(story: Story, then: Callable[[Event], object]) -> None:
    simulation = story.luc.simulation

    def listen(event: Event) -> None:
        if event.kind in ("vm.boot", "vm.resume"):
            simulation.schedule(0.0, lambda: then(event))

    simulation.listeners.append(listen)


def events(story: Story, kind: str) -> list[Event]:
    return [event for event in story.luc.simulation.events if event.kind == kind]


@STARTS
def test_vms_start_in_turn_on_all_hosts_and_the_end_is_foreseen(start: str) -> None:
    story = Story()
    outcomes = deploy(story, f"{start}[network]", count=60)
    assert Counter(each.node for each in outcomes if each.ok) == {"h1": 20, "h2": 20, "h3": 20}
    assert len({round(each.duration_s, 1) for each in outcomes if each.node == "h2"}) == 20
    assert len(events(story, "vm.boot")) == (1 if "clone" in start else 60)
    assert len({vm.spec.interface for host in story.luc.names for vm in story.luc.fleet.sample(host)}) == 60
    assert not story.luc.fleet.checkpoints.memories
    ends_s = [e.time_s + e.data["left_s"] for e in events(story, "fleet.progress") if "left_s" in e.data]
    assert len(ends_s) > 3
    assert ends_s == pytest.approx([events(story, "ve.running")[0].time_s] * len(ends_s), abs=1.0)
    story.manage("remove", "storm")
    assert story.nothing_remains()


@STARTS
@pytest.mark.parametrize("fault", ["hang_vm", "crash_vm"])
def test_a_guest_that_fails_is_tried_on_another_host(start: str, fault: str) -> None:
    story = Story()
    at_start(story, lambda e: e == events(story, "vm.boot")[0] and getattr(story.luc.fleet, fault)(e.subject))
    outcomes = deploy(story, f"{start}timeout_s = 5")
    first = events(story, "vm.boot")[0]
    (again,) = (each for each in outcomes if each.note)
    assert all(each.ok for each in outcomes)
    assert (again.vm, again.node != first.node, first.node in again.note) == (first.subject, True, True)


def test_a_host_on_which_guests_hang_gets_no_more_and_what_has_no_room_stays_off() -> None:
    story = Story(2)
    at_start(story, lambda event: event.node == "h2" and story.luc.fleet.hang_vm(event.subject))
    failed = [each.vm for each in deploy(story, "timeout_s = 5", count=35) if not each.ok]
    assert (len(failed), len(events(story, "fleet.failed"))) == (3, 2)
    assert story.records["ve/storm"].off == tuple(failed)
    story.switch("start", "storm")
    assert all(map(story.where, failed))


@pytest.mark.parametrize("restart", ["never", "on-failure"])
def test_only_leased_vms_of_a_lost_host_start_again(restart: str) -> None:
    story = Story()
    at_start(story, lambda event: event.node == "h3" and story.luc.crash_host("h3"))
    errors = [each.error for each in deploy(story, f'[reliability]\nrestart = "{restart}"') if not each.ok]
    assert ["it may run there" in error for error in errors] == [True] * (restart == "never")


@STARTS
def test_an_image_without_the_agent_is_named_after_the_first_guests(start: str) -> None:
    story = Story()
    at_start(story, lambda event: story.luc.fleet.hang_vm(event.subject))
    with pytest.raises(OperationFailed, match="no guest of the image mini has an agent") as raised:
        deploy(story, f"{start}timeout_s = 5")
    assert "--ssh" in raised.value.hint
    assert len(events(story, "vm.boot")) <= 4
    assert story.nothing_remains()
    assert all(each.ok for each in deploy(story, "agent = false", count=3))


def test_an_agent_that_may_run_no_commands_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    receive = SimulatedHypervisor.receive

    def refuse(self: SimulatedHypervisor, message: Message, sender: str) -> None:
        if isinstance(message, RunCommand):
            self.world.send(sender, Performed(message.call_id, False, "exec is off", "EnvironmentMissing"))
        else:
            receive(self, message, sender)

    monkeypatch.setattr(SimulatedHypervisor, "receive", refuse)
    with pytest.raises(OperationFailed, match="started: exec is off"):
        deploy(Story(), "timeout_s = 5")


def test_half_of_the_hosts_are_full() -> None:
    story = Story(4)
    story.started("big", "a", "b", memory_mib=1024)
    with pytest.raises(Refused, match="room for 64 VMs of 32 MiB; full hosts: 2 of 4"):
        deploy(story, count=65)
    assert not story.kinds("storm")
    assert all(each.ok for each in deploy(story))


def test_an_interrupted_fleet_keeps_what_is_up() -> None:
    story = Story(1)
    send = story.luc.simulation.transmit
    at_start(
        story, lambda e: e.subject == "storm.w3" and send("h1", "api", ENVIRONMENTS, InterruptFleet("storm"))
    )
    assert [each.vm for each in deploy(story) if each.ok] == ["storm.w1", "storm.w2"]
    story.pass_time(15.0)
    assert len(story.luc.fleet.running()) == 2


def test_the_reconciler_finishes_when_the_agent_dies() -> None:
    story = Story()
    story.luc.simulation.schedule(1.5, story.luc.simulation.nodes["h1"].crash)
    with pytest.raises(Unreachable):
        deploy(story)
    story.mend()
    story.until(lambda: len(story.luc.fleet.running()) == 12)
    story.check()


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ('start = "fork"', "9:1: fleet.start"),
        ('start = "clone"\nagent = false', "9:1: a clone gets its identity"),
        ('start = "clone"\n[[disk]]\nname = "d"\nvm = "w2"', "storm.w2 has a data disk"),
    ],
)
def test_mistakes_in_the_file(more: str, said: str) -> None:
    with pytest.raises(InputError, match=said):
        parse_fleet(FILE + more, file="storm.luc")
