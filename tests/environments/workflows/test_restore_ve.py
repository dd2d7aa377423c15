"""A VE goes back to a checkpoint as a whole, whoever dies on the way; what cannot be done changes nothing."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from random import Random

import pytest
from ve_stories import Story

from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, Managed, RemoveCheckpoint, RestoreVe
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.model import Constraint, Restart, RestartFrom, VeCheckpoint, VeState, from_json

VMS = ("web", "db", "cart")
IDS = sorted(f"shop.{vm}" for vm in VMS)


@pytest.fixture(params=[Restart.NEVER, Restart.ON_FAILURE], ids=["plain", "leased"])
def shop(story: Story, request: pytest.FixtureRequest) -> Iterator[Story]:
    """Three VMs that have two checkpoints."""
    story.started("shop", *VMS, restart=request.param)
    for _ in range(2):
        assert not checkpoint(story).error
    yield story
    story.check()


def checkpoint(story: Story, ve: str = "shop") -> Managed:
    return story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: CheckpointVe(c, ve)))


def ask(story: Story, number: int = 0, ve: str = "shop", at: str = "h1") -> int:
    return story.client.tell(at, ENVIRONMENTS, lambda c: RestoreVe(c, ve, number))


def restore(story: Story, number: int = 0, ve: str = "shop", at: str = "h1") -> Managed:
    return story.wait(ask(story, number, ve, at))


def running(story: Story) -> dict[str, str]:
    """From which image each VM that runs was booted."""
    hosts = story.luc.fleet.hosts
    return {vm: d.image for host in hosts for vm, d in host.domains.items() if d.state == "running"}


def from_checkpoint(number: int) -> dict[str, str]:
    return {vm: f"{vm}@{number}" for vm in IDS}


@pytest.mark.parametrize("event", ["", "pause", "suspend", "kill", "stop"])
def test_all_vms_start_from_the_checkpoint_whatever_the_ve_did(shop: Story, event: str) -> None:
    if event == "suspend":
        assert not shop.switch(event, "shop").error
    elif event:
        assert not shop.manage("shutdown" if event == "stop" else event, "shop").error
    answer = restore(shop, 1, at="h2")
    assert not answer.error
    assert {o.vm: o.image for o in answer.outcomes if o.ok} == from_checkpoint(1) == running(shop)
    record = shop.records["ve/shop"]
    assert (record.state, record.settled, record.restored) == (VeState.RUNNING, True, 1)
    made = {o.vm: o.image for o in checkpoint(shop).outcomes}
    assert not restore(shop).error
    assert running(shop) == made
    assert event == "suspend" or made == from_checkpoint(3)  # its sleep has taken numbers


def test_a_changed_ve_is_again_what_it_was(story: Story) -> None:
    story.started("shop", *VMS)
    assert not checkpoint(story).error
    assert not story.manage("kill", "shop.db").error
    assert not restore(story).error
    assert running(story) == from_checkpoint(1)
    assert sorted(vm.id for vm in story.records["ve/shop"].vms) == IDS


def test_a_vm_that_was_lost_comes_back_with_the_others(shop: Story) -> None:
    shop.luc.fleet.crash_vm("shop.db")
    shop.pass_time(1.0)
    assert not restore(shop, 1).error
    shop.pass_time(20.0)
    assert running(shop) == from_checkpoint(1)


def refused(story: Story, answer: Managed, kind: str, error: str) -> None:
    """Nothing has changed: the same guests run on."""
    assert (answer.kind, answer.error) == (kind, error)
    assert running(story) == dict.fromkeys(IDS, "mini")
    assert story.records["ve/shop"].state is VeState.RUNNING
    assert "vm.kill" not in story.kinds("shop.db")


def test_what_is_not_there_is_named(shop: Story) -> None:
    answer = restore(shop, 7)
    refused(shop, answer, "UnknownObject", "shop has no checkpoint 7")
    assert answer.hint == "there are: 1, 2"
    refused(shop, restore(shop, ve="blog"), "UnknownObject", "blog has no checkpoint")


def test_without_room_the_ve_runs_on(shop: Story) -> None:
    """What was ended since its checkpoint has lost its room to others."""
    assert not shop.manage("remove", "shop.web").error
    shop.started("big", "a", memory_mib=800)
    shop.started("large", "a", "b", memory_mib=760)
    left = running(shop)
    assert "cannot be placed" in restore(shop, 1).error
    assert running(shop) == left
    assert shop.records["ve/shop"].state is VeState.RUNNING


def test_a_host_that_does_not_answer_may_have_a_vm(shop: Story) -> None:
    home = shop.where("shop.db")
    asked = next(name for name in shop.luc.names if name != home)
    shop.luc.simulation.nodes[home].stall(4.0)
    answer = restore(shop, 1, at=asked)
    assert answer.error == f"{min(ids_on(shop, home))} may run on {home}, which does not answer"


def ids_on(story: Story, home: str) -> list[str]:
    return [vm for vm in IDS if story.where(vm) == home]


@pytest.mark.parametrize(
    ("stopped", "moment"),
    [
        (False, "ve.restoring"),
        (False, "vm.kill"),
        (False, "vm.boot"),
        (True, "ve.restoring"),
        (True, "vm.boot"),
    ],
)
def test_when_the_leader_dies_another_goes_on(stopped: bool, moment: str) -> None:
    story = Story(nodes=4)
    story.started("shop", *VMS, restart=Restart.ON_FAILURE, rules=(Constraint("ban", tuple(IDS), ("h1",)),))
    assert not checkpoint(story).error
    assert not checkpoint(story).error
    if stopped:
        assert not story.manage("kill", "shop").error
    story.pass_time(1.0)
    known = len(story.luc.simulation.events)
    ask(story, 1)
    story.until(lambda: any(e.kind == moment for e in story.luc.simulation.events[known:]))
    story.luc.simulation.nodes["h1"].crash()
    story.until(lambda: running(story) == from_checkpoint(1))
    story.pass_time(30.0)
    assert running(story) == from_checkpoint(1)
    assert story.records["ve/shop"].settled
    story.check()


def test_vms_that_are_lost_after_it_start_from_there_again(story: Story) -> None:
    story.started("shop", *VMS, restart=Restart.ON_FAILURE)
    for _ in range(2):
        assert not checkpoint(story).error
    assert not restore(story, 1).error
    story.luc.fleet.crash_vm("shop.db")
    story.pass_time(10.0)
    assert running(story) == from_checkpoint(1)
    assert "it was lost, and starts again from its disk" in [e.text for e in story.luc.simulation.events]


@pytest.mark.parametrize("restart_from", RestartFrom)
def test_a_lost_vm_starts_again_as_it_was_at_its_newest_checkpoint_if_the_ve_asks_so(
    story: Story, restart_from: RestartFrom
) -> None:
    story.started("shop", *VMS, restart=Restart.ON_FAILURE, restart_from=restart_from)
    story.luc.fleet.crash_vm("shop.db")
    story.until(lambda: "vm.lost" in story.kinds("shop.db"))
    story.pass_time(5.0)
    assert running(story)["shop.db"] == "mini"  # there is no checkpoint yet
    for written in (1, 2):
        story.disk("shop.db").written = written
        assert not checkpoint(story).error
    story.disk("shop.db").written = 3
    home = story.where("shop.db")
    story.luc.crash_host(home)
    story.until(lambda: len(running(story)) == len(VMS))
    assert story.disk("shop.db").written == (2 if restart_from is RestartFrom.CHECKPOINT else 0)


def test_checkpoints_are_made_in_time_whoever_is_reconciler(story: Story) -> None:
    story.started("shop", *VMS, restart=Restart.ON_FAILURE, checkpoint_every_s=60.0, checkpoints_kept=2)

    def made() -> list[float]:
        return [e.time_s for e in story.luc.simulation.events if e.kind == "ve.checkpoint"]

    story.pass_time(300.0)
    assert 4 <= len(made()) <= 5
    assert len(numbers(story)) == 2
    for name in story.luc.names:
        story.luc.simulation.nodes[name].crash()
        story.pass_time(1.0)
        story.luc.simulation.nodes[name].start()
    story.pass_time(300.0)
    assert max(after - before for before, after in pairwise(made())) < 130.0
    assert not story.manage("pause", "shop").error
    known = len(made())
    story.pass_time(200.0)
    assert len(made()) == known


def remove(story: Story, number: int) -> Managed:
    return story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: RemoveCheckpoint(c, "shop", number)))


def numbers(story: Story) -> list[int]:
    """Of the checkpoints on record that count."""
    records = story.luc.registry.records
    found = [
        from_json(records[key].value, VeCheckpoint)
        for key in sorted(records)
        if key.startswith(CHECKPOINTS.prefix)
    ]
    return [each.number for each in found if not each.void]


def test_one_is_removed_and_its_number_is_not_used_again(shop: Story) -> None:
    assert not remove(shop, 2).error
    assert numbers(shop) == [1]
    assert list(shop.luc.fleet.checkpoints.versions["shop.db"]) == [1, 2]  # the disk's base
    assert remove(shop, 2).error == "shop has no checkpoint 2"
    assert not checkpoint(shop).error
    assert list(shop.luc.fleet.checkpoints.versions["shop.db"]) == [1, 3]
    assert numbers(shop)[0] == 1
    assert numbers(shop)[1] > 2


def test_nothing_is_left_of_a_ve_that_is_gone_with_its_checkpoints(shop: Story) -> None:
    assert remove(shop, 2).error == ""
    assert not shop.manage("remove", "shop").error
    assert not [key for key in shop.luc.registry.records if key.startswith(CHECKPOINTS.prefix)]


def test_what_a_ve_is_being_restored_to_stays(shop: Story) -> None:
    call = ask(shop, 1)
    shop.until(lambda: "vm.kill" in shop.kinds("shop.db"))
    shop.luc.simulation.nodes["h1"].crash()
    shop.luc.simulation.nodes["h1"].start()
    assert call not in shop.client.answers
    assert "being restored to it" in remove(shop, 1).error


def test_the_checkpoint_it_was_restored_to_outlives_newer_ones(shop: Story) -> None:
    assert not restore(shop, 1).error
    for _ in range(5):
        assert not checkpoint(shop).error
    assert numbers(shop) == [1, 5, 6, 7]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.sample(4)
def test_whatever_fails_it_ends_as_one_whole_ve(seed: int) -> None:
    """Restores are asked for on all sides while hosts, agents and connections fail at any moment."""
    story = Story(nodes=4, seed=seed)
    chance = Random(seed)
    story.started("shop", *VMS, restart=Restart.ON_FAILURE)
    assert not checkpoint(story).error
    assert not checkpoint(story).error
    for _ in range(4):
        ask(story, chance.choice((1, 2)), at=chance.choice(story.luc.names))
        story.pass_time(chance.uniform(0.0, 1.5))
        story.break_something(chance, 15.0)
        story.pass_time(chance.uniform(0.0, 20.0))
        story.mend()
    # An answer that was lost is not missed before.
    story.pass_time(ACTION_TIMEOUT_S + 60.0)
    record = story.records["ve/shop"]
    assert (record.state, record.settled) == (VeState.RUNNING, True)
    if record.restored:
        assert running(story) == from_checkpoint(record.restored)
    story.check()
