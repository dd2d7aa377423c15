"""A move that copies disks keeps its place at the destination, and gives way to what cannot wait."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.actors import Message, UnderWay, address
from lucos.actors.ports import AbortMigration, Perform, Performed
from lucos.environments.messages import ENVIRONMENTS, ApplyVe, MoveVm, PlanVe
from lucos.hypervisors.simulated.adapter import SimulatedHypervisor
from lucos.model import Constraint, Migrate, Restart, VirtualEnvironment
from lucos.resources.messages import VOLUME_MANAGER, VolumesChanged
from lucos.volumes.settings import QUIET_S

COPY_S = 300.0
SHOP = environment("shop", "db", "web", restart=Restart.ON_FAILURE)


def fenced(db: str) -> VirtualEnvironment:
    rules = Constraint("fence", ("shop.db",), (db,), False), Constraint("ban", ("shop.web",), ("h2", "h4"))
    return replace(SHOP, constraints=rules)


@pytest.fixture
def story(monkeypatch: pytest.MonkeyPatch) -> Story:
    """shop.db has a large disk on h2. Its hypervisor reports progress for `COPY_S` before memory moves."""
    story, receive, aborted = Story(4), SimulatedHypervisor.receive, set[str]()

    def copy(port: SimulatedHypervisor, order: Perform, sender: str, left_s: float) -> None:
        if order.action.vm in aborted:
            port.world.send(sender, Performed(order.call_id, False, "aborted", "OperationFailed"))
        elif left_s > 0:
            port.world.send(sender, UnderWay(order.call_id, "copying its disks"))
            story.luc.simulation.schedule(5.0, partial(copy, port, order, sender, left_s - 5.0))
        else:
            receive(port, order, sender)

    def slowly(port: SimulatedHypervisor, message: Message, sender: str) -> None:
        if isinstance(message, Perform) and isinstance(message.action, Migrate):
            aborted.discard(message.action.vm)
            copy(port, message, sender, COPY_S)
        elif isinstance(message, AbortMigration):
            aborted.add(message.vm)
        else:
            receive(port, message, sender)

    assert not story.run(fenced("h2")).error
    story.disk("shop.db").written += 2048
    story.pass_time(QUIET_S + 1.0)
    monkeypatch.setattr(SimulatedHypervisor, "receive", slowly)
    return story


def apply(story: Story, ve: VirtualEnvironment) -> int:
    plan = story.client.ask("h4", ENVIRONMENTS, lambda call: PlanVe(call, ve)).proposal.plan
    return story.client.tell("h4", ENVIRONMENTS, lambda call: ApplyVe(call, ve, plan))


def begin_move(story: Story) -> int:
    assert not story.wait(apply(story, SHOP)).error
    call = story.client.tell("h1", ENVIRONMENTS, lambda call: MoveVm(call, "shop.db", "h4"))
    story.pass_time(30.0)
    return call


def test_a_destination_whose_agent_restarts_expects_the_vm_again(story: Story) -> None:
    move = begin_move(story)
    story.luc.simulation.nodes["h4"].crash()
    story.luc.simulation.nodes["h4"].start()
    story.pass_time(30.0)
    assert story.survey().snapshots["h4"].incoming == ("shop.db",)
    assert story.wait(move).outcomes[0].ok
    story.pass_time(60.0)
    assert (story.where("shop.db"), story.volume("shop.db").hosts) == ("h4", ("h4",))
    assert not {"vm.fenced", "vm.lost"} & {*story.kinds("shop.db")}
    story.check()


def test_the_part_of_a_disk_that_has_come_counts_once(story: Story) -> None:
    drives_mib = story.luc.fleet.disks.drive_mib
    drives_mib["h4"] = 3000
    story.luc.simulation.transmit("h4", "test", address("h4", VOLUME_MANAGER), VolumesChanged())
    begin_move(story)
    drives_mib["h4"] -= 1500
    story.pass_time(QUIET_S)
    assert story.survey().snapshots["h4"].node.drive_mib == 3000 - 2048


def test_a_move_ends_when_its_vm_is_told_to_stay(story: Story) -> None:
    move = begin_move(story)
    assert story.move("shop.db", "h2").outcomes[0].ok
    assert not story.wait(move).outcomes[0].ok
    assert (story.where("shop.db"), story.survey().snapshots["h4"].incoming) == ("h2", ())


@pytest.mark.parametrize("verb", ["shutdown", "kill", "pause"])
def test_a_command_need_not_wait_for_the_copy(story: Story, verb: str) -> None:
    move = begin_move(story)
    assert [(outcome.ok, outcome.node) for outcome in story.manage(verb, "shop.db").outcomes] == [
        (True, "h2")
    ]
    assert not story.wait(move).outcomes[0].ok
    story.check()


@pytest.mark.parametrize(("verb", "vm"), [("kill", "shop.db"), ("shutdown", "shop.web")])
def test_an_apply_that_copies_does_not_hold_up_a_stop(story: Story, verb: str, vm: str) -> None:
    change = apply(story, fenced("h4"))
    story.pass_time(30.0)
    assert [outcome.ok for outcome in story.manage(verb, vm).outcomes] == [True]
    assert not story.wait(change).outcomes[0].ok
    story.check()


def test_an_apply_that_copies_does_not_hold_up_the_restart_of_another_vm(story: Story) -> None:
    lost, change = story.where("shop.web"), apply(story, fenced("h4"))
    story.pass_time(30.0)
    story.luc.crash_host(lost)
    story.until(lambda: story.where("shop.web") not in ("", lost), 60.0)
    assert not story.wait(change).outcomes[0].ok
    story.check()
