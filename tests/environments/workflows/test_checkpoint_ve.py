"""A checkpoint has all VMs of a VE at one instant and is in the store, or it does not count."""

from __future__ import annotations

from math import inf
from random import Random
from typing import Any

import msgspec
import pytest
from ve_stories import Story

from lucos.actors import Actor, Calls, Message, World, perform
from lucos.actors.ports import Hold
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, Evacuate, Managed
from lucos.environments.records.checkpoints import CHECKPOINTS, newest
from lucos.environments.workflows.checkpoint import READY_S, STILL_S
from lucos.hypervisors.simulated.adapter import SimulatedHypervisor
from lucos.model import Constraint, VeCheckpoint, VirtualEnvironment, VmState, from_json
from lucos.resources.host.orders import FLUSH_MAX_S, SILENCE_S

VMS = ("web", "db", "cart")


def begin(story: Story, ve: str = "shop", note: str = "", at: str = "h1") -> int:
    return story.client.tell(at, ENVIRONMENTS, lambda c: CheckpointVe(c, ve, note))


def checkpoint(story: Story, ve: str = "shop", note: str = "", at: str = "h1") -> Managed:
    return story.wait(begin(story, ve, note, at))


def on_record(story: Story, ve: str = "shop") -> list[VeCheckpoint]:
    records = story.luc.registry.records
    found = [
        from_json(records[key].value, VeCheckpoint)
        for key in sorted(records)
        if key.startswith(CHECKPOINTS.prefix)
    ]
    return [each for each in found if each.ve.name == ve and not each.void]


def check_whole(story: Story) -> None:
    """Of each checkpoint on record every part is in the store, and all stood still at one moment."""
    for found in on_record(story):
        assert set(found.disks) == {vm.id for vm in found.ve.vms}
        parts = [image.split("@") for image in found.disks.values()]
        instants = [story.luc.fleet.checkpoints.versions[vm][int(number)] for vm, number in parts]
        assert max(i.since_s for i in instants) <= min(i.until_s for i in instants)


def states(story: Story) -> dict[str, str]:
    """Of all VMs, as the hypervisors of hosts with power have them."""
    hosts = [host for host in story.luc.fleet.hosts if host.up]
    return {vm: domain.state for host in hosts for vm, domain in host.domains.items()}


def held(story: Story) -> list[str]:
    """The VMs that stand still just now."""
    return [vm for vm, state in states(story).items() if state == VmState.PAUSED]


def test_all_vms_are_kept_at_one_instant_and_run_on(story: Story) -> None:
    story.started("shop", *VMS)
    answer = checkpoint(story, note="first", at="h2")
    assert not answer.error
    assert {o.vm: o.image for o in answer.outcomes} == {f"shop.{vm}": f"shop.{vm}@1" for vm in VMS}
    (found,) = on_record(story)
    assert (found.number, found.note) == (1, "first")
    assert found.disks == {o.vm: o.image for o in answer.outcomes}
    assert set(states(story).values()) == {VmState.RUNNING}
    assert not checkpoint(story).error
    assert [each.number for each in on_record(story)] == [1, 2]
    check_whole(story)


def test_nobody_sees_a_pause(story: Story) -> None:
    story.started("shop", *VMS)
    begin(story)
    story.until(lambda: bool(held(story)))
    survey = story.survey("h3")
    assert {i.state for snap in survey.snapshots.values() for i in snap.instances} == {VmState.RUNNING}


def test_vms_that_do_not_run_are_kept_as_they_are(story: Story) -> None:
    story.started("shop", *VMS)
    assert not story.manage("pause", "shop.db").error
    before = states(story)
    assert not checkpoint(story).error
    assert states(story) == before
    check_whole(story)


def test_the_leader_may_die_while_all_stand_still(story: Story) -> None:
    story.started("shop", *VMS, rules=(Constraint("ban", tuple(f"shop.{vm}" for vm in VMS), ("h1",)),))
    begin(story, at="h1")
    story.until(lambda: len(held(story)) == len(VMS))
    story.luc.fleet.crash_host("h1")
    story.pass_time(STILL_S)
    assert set(states(story).values()) == {VmState.RUNNING}
    assert on_record(story) == []
    assert not checkpoint(story, at="h2").error


def test_the_leader_may_die_while_guests_freeze(story: Story) -> None:
    story.started("shop", *VMS, rules=(Constraint("ban", tuple(f"shop.{vm}" for vm in VMS), ("h1",)),))
    story.luc.fleet.long.flushes_s["shop.db"] = 60.0
    begin(story, at="h1")
    story.pass_time(30.0)
    (web,) = (host.domains["shop.web"] for host in story.luc.fleet.hosts if "shop.web" in host.domains)
    assert web.busy
    story.luc.fleet.crash_host("h1")
    story.pass_time(READY_S + 0.1)
    assert not web.busy


def test_all_wait_for_a_vm_that_is_slow_to_flush(story: Story) -> None:
    story.started("shop", *VMS)
    story.luc.fleet.long.flushes_s["shop.db"] = 120.0
    assert not checkpoint(story).error
    check_whole(story)
    assert not held(story)


def test_no_guest_is_frozen_for_a_disk_that_never_gets_ready(
    story: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold, frozen = SimulatedHypervisor._hold, []

    def hang_at_db(port: SimulatedHypervisor, order: Hold, sender: str) -> None:
        if order.vm != "shop.db":
            frozen.append(order.freeze or order.still)
            hold(port, order, sender)

    story.started("shop", "web", "db")
    monkeypatch.setattr(SimulatedHypervisor, "_hold", hang_at_db)
    assert "shop.db" in checkpoint(story).error
    assert frozen == [False]


def test_a_flush_that_never_ends_does_not_hold_the_others_permanently(story: Story) -> None:
    story.started("shop", *VMS)
    story.luc.fleet.long.flushes_s["shop.db"] = inf
    assert f"shop.db: its disks have not taken its writes within {FLUSH_MAX_S:g} s" in checkpoint(story).error
    story.pass_time(0.1)
    assert not any(domain.busy for host in story.luc.fleet.hosts for domain in host.domains.values())


def test_a_host_that_shuts_down_saves_a_vm_that_waits_for_others(story: Story) -> None:
    rules = Constraint("fence", ("shop.web",), ("h2",)), Constraint("fence", ("shop.db",), ("h3",))
    story.started("shop", "web", "db", rules=rules)
    story.luc.fleet.long.flushes_s["shop.db"] = 60.0
    call = begin(story, at="h1")
    story.pass_time(10.0)
    (saved,) = story.wait(story.client.tell("h2", ENVIRONMENTS, Evacuate)).outcomes
    assert (saved.ok, saved.error) == (True, "")
    assert "h2 shuts down" in story.wait(call).error


def test_when_a_host_dies_the_others_go_on_at_once(story: Story) -> None:
    story.started("shop", *VMS, rules=(Constraint("spread", tuple(f"shop.{vm}" for vm in VMS)),))
    call = begin(story, at="h1")
    story.until(lambda: len(held(story)) == len(VMS))
    story.luc.fleet.crash_host("h3")
    answer = story.wait(call)
    assert answer.error.endswith("h3 did not answer; no checkpoint was made")
    story.pass_time(0.1)
    assert list(states(story).values()) == [VmState.RUNNING] * 2
    assert on_record(story) == []


def test_an_agent_that_restarts_lets_its_vms_go_on(story: Story) -> None:
    story.started("shop", "db", rules=(Constraint("fence", ("shop.db",), ("h2",)),))
    begin(story, at="h1")
    story.until(lambda: bool(held(story)))
    agent = story.luc.simulation.nodes["h2"]
    agent.crash()
    story.pass_time(2 * STILL_S)
    assert held(story)  # nobody is there who could let it
    agent.start()
    story.pass_time(0.1)
    assert not held(story)


def test_a_vm_that_went_on_by_itself_is_not_kept_with_the_others(story: Story) -> None:
    """h3 hears too late that all stand still."""
    story.started("shop", *VMS, rules=(Constraint("spread", tuple(f"shop.{vm}" for vm in VMS)),))
    call = begin(story, at="h1")
    story.until(lambda: len(held(story)) == len(VMS))
    story.luc.simulation.network.cut(["h3"], ["h1"])
    story.pass_time(STILL_S)
    story.luc.simulation.network.heal()
    assert story.wait(call).error
    assert set(states(story).values()) == {VmState.RUNNING}
    assert on_record(story) == []


def test_two_at_once_do_not_mix(story: Story) -> None:
    story.started("shop", *VMS)
    calls = [begin(story, at="h1"), begin(story, at="h2")]
    answers = [story.wait(call) for call in calls]
    assert len(on_record(story)) == sum(not answer.error for answer in answers)
    check_whole(story)
    story.pass_time(0.1)
    assert set(states(story).values()) == {VmState.RUNNING}


def test_without_the_registry_nothing_stands_still(story: Story) -> None:
    story.started("shop", *VMS)
    story.luc.registry.unavailable = True
    assert "registry" in checkpoint(story).error
    assert "shop" not in story.luc.fleet.checkpoints.versions


def test_what_is_unknown_or_lost_is_refused(story: Story) -> None:
    story.started("shop", *VMS)
    assert (checkpoint(story, "shap").kind, checkpoint(story, "shap").hint) == (
        "UnknownObject",
        "did you mean shop?",
    )
    story.luc.fleet.crash_vm("shop.db")
    story.pass_time(0.1)
    assert checkpoint(story).error == "shop.db is on no host that answers"


def from_newest(story: Story, ve: VirtualEnvironment) -> dict[str, str]:
    """Ask for the images to start the VMs of `ve` again from."""
    given: list[dict[str, str]] = []

    class Asker(Actor):
        def __init__(self, world: World) -> None:
            super().__init__(world)
            self.calls = Calls(world)
            perform(self.ask())

        async def ask(self) -> None:
            given.append((await newest(self.calls, ve)).images)

        def receive(self, message: Message, sender: str) -> None:
            self.calls.settle(message)

    story.luc.simulation.nodes["h1"].spawn(f"asker{story.luc.simulation.now_s}", Asker)
    story.until(lambda: bool(given))
    return given[0]


def test_the_newest_checkpoint_is_what_vms_start_again_from(story: Story) -> None:
    story.started("shop", *VMS)
    ve = story.records["ve/shop"]
    assert from_newest(story, ve) == {}
    for number in (1, 2):
        assert not checkpoint(story).error
        assert from_newest(story, ve) == {f"shop.{vm}": f"shop.{vm}@{number}" for vm in VMS}


def test_a_new_ve_does_not_start_from_checkpoints_of_an_old_one(story: Story) -> None:
    story.started("shop", *VMS)
    assert not checkpoint(story).error
    assert not story.manage("remove", "shop").error
    story.started("shop", *VMS)
    assert from_newest(story, story.records["ve/shop"]) == {}
    assert not checkpoint(story).error
    assert from_newest(story, story.records["ve/shop"])["shop.db"] == "shop.db@1"  # of another volume


@pytest.mark.parametrize("change", [{"image": "shop.db"}, {"memory_mib": 999}])
def test_a_vm_that_was_stopped_and_changed_does_not_go_back_to_before_that(
    story: Story, change: dict[str, Any]
) -> None:
    """`luc stop shop.db`, another image or memory in the file, `luc apply`, and its host is lost."""
    story.started("shop", *VMS)
    assert not checkpoint(story).error
    ve = story.records["ve/shop"]
    vms = [msgspec.structs.replace(vm, **change) if vm.id == "shop.db" else vm for vm in ve.vms]
    images = from_newest(story, msgspec.structs.replace(ve, vms=tuple(vms)))
    assert sorted(images) == ["shop.cart", "shop.web"]


def test_a_checkpoint_under_way_does_not_count_once_vms_start_again(story: Story) -> None:
    story.started("shop", *VMS)
    ve = story.records["ve/shop"]
    assert not checkpoint(story).error
    call = begin(story)
    story.until(lambda: bool(held(story)))
    images = from_newest(story, ve)
    assert "started again meanwhile" in story.wait(call).error
    assert from_newest(story, ve) == images == on_record(story)[-1].disks


def test_the_newest_stay_and_those_with_a_note(story: Story) -> None:
    story.started("shop", *VMS)
    for number in range(1, 8):
        assert not checkpoint(story, note="by hand" if number == 2 else "").error
    assert [each.number for each in on_record(story)] == [2, 5, 6, 7]
    assert sorted(story.luc.fleet.checkpoints.versions["shop.db"]) == [2, 5, 6, 7]


def test_what_could_not_be_forgotten_goes_the_next_time(story: Story) -> None:
    story.started("shop", *VMS)
    for _ in range(3):
        checkpoint(story)
    call = begin(story)
    story.until(lambda: not all(each.number == 1 for each in on_record(story)[:1]))
    story.luc.simulation.nodes["h1"].crash()  # it was about to drop what only the first needs
    story.pass_time(1.0)
    story.luc.simulation.nodes["h1"].start()
    story.pass_time(20.0)
    assert call not in story.client.answers
    assert 1 in story.luc.fleet.checkpoints.versions["shop.db"]
    assert not checkpoint(story, at="h2").error
    assert [each.number for each in on_record(story)] == [3, 4, 5]
    assert sorted(story.luc.fleet.checkpoints.versions["shop.db"]) == [3, 4, 5]


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.sample(6)
def test_whatever_dies_nothing_stands_still_permanently_and_no_checkpoint_is_half(seed: int) -> None:
    """Checkpoints are asked for on all sides while hosts, agents and connections fail at any moment."""
    story = Story(seed=seed)
    chance = Random(seed)
    story.started("shop", *VMS, "cache", "mail")
    noted = []
    for number in range(8):
        call = begin(story, note="stays" if number % 2 else "", at=chance.choice(story.luc.names))
        noted += [call] * (number % 2)
        story.pass_time(chance.uniform(0.0, 0.5))
        story.break_something(chance, 8.0)
        story.pass_time(chance.uniform(0.0, 12.0))
        story.mend()
    story.pass_time(SILENCE_S)
    assert set(states(story).values()) == {VmState.RUNNING}
    check_whole(story)
    counted = {tuple(sorted(each.disks.items())) for each in on_record(story)}
    for call in noted:
        answer = story.client.answers.get(call)
        if answer is not None and not answer.error:
            assert tuple(sorted((o.vm, o.image) for o in answer.outcomes)) in counted
    assert not checkpoint(story).error
    story.check()
