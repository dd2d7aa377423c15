"""A VM keeps its mainboard UUID for life, and the memory that its file leaves open."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, ApplyVe, CheckpointVe, PlanVe, RestoreVe
from lucos.model import Restart, VirtualEnvironment, VmSpec, to_json

EARLIER = "8c6bdc1e-0c1f-4d1c-9c43-0d6b1d7c2f11"


def running(story: Story, vm: str = "shop.a") -> VmSpec:
    return story.luc.fleet.host(story.where(vm)).domains[vm].spec


def apply(story: Story, ve: VirtualEnvironment) -> None:
    planned = story.client.ask("h1", ENVIRONMENTS, lambda c: PlanVe(c, ve))
    assert not planned.error, planned.error
    assert not planned.proposal.settings
    call = story.client.tell("h1", ENVIRONMENTS, lambda c: ApplyVe(c, ve, planned.proposal.plan))
    assert not story.wait(call).error


def lose_host(story: Story) -> None:
    story.luc.crash_host(home := story.where("shop.a"))
    story.until(lambda: story.where("shop.a") not in ("", home))


def test_a_board_lasts_as_long_as_its_vm(story: Story) -> None:
    ve = story.started("shop", "a", "b", restart=Restart.ON_FAILURE)
    board = running(story).uuid
    assert board not in ("", running(story, "shop.b").uuid)
    assert not story.client.ask("h1", ENVIRONMENTS, lambda c: CheckpointVe(c, "shop")).error
    for start in (lambda: story.switch("start", "shop"), lambda: story.run(ve), lambda: apply(story, ve)):
        assert not story.manage("shutdown", "shop").error
        start()
        assert running(story).uuid == board
    apply(story, ve)
    assert not story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: RestoreVe(c, "shop", 1))).error
    assert running(story).uuid == board
    assert not story.manage("remove", "shop.a").error
    apply(story, ve)
    assert (second := running(story).uuid) not in ("", board)
    lose_host(story)
    assert running(story).uuid == second


def test_another_cluster_has_other_boards() -> None:
    stories = [Story(nodes=1, seed=seed) for seed in (1, 2)]
    for story in stories:
        story.started("shop", "a")
    assert len({running(story).uuid for story in stories}) == 2


def as_of_an_earlier_release(story: Story) -> None:
    """The record names no UUID, and the hypervisor tells that of the domain."""
    records, ve = story.luc.registry.records, story.records["ve/shop"]
    ve = replace(ve, vms=tuple(replace(vm, uuid="") for vm in ve.vms))
    records["ve/shop"] = replace(records["ve/shop"], value=to_json(ve))
    if home := story.where("shop.a"):
        story.luc.fleet.host(home).domains["shop.a"].spec = replace(running(story), uuid=EARLIER)


@pytest.mark.parametrize("how", ["upgrade", "move"])
def test_a_vm_of_an_earlier_release_keeps_the_board_that_it_has(story: Story, how: str) -> None:
    story.started("shop", "a", restart=Restart.ON_FAILURE)
    as_of_an_earlier_release(story)
    home = story.where("shop.a")
    if how == "upgrade":
        story.luc.simulation.nodes[home].crash()
        story.luc.simulation.nodes[home].start()
    else:
        assert story.move("shop.a", "h3" if home != "h3" else "h2").outcomes[0].ok
    story.pass_time(30.0)
    lose_host(story)
    assert running(story).uuid == EARLIER


def test_a_stopped_vm_of_an_earlier_release_gets_one_permanently(story: Story) -> None:
    story.started("shop", "a")
    assert not story.manage("shutdown", "shop").error
    as_of_an_earlier_release(story)
    assert not story.switch("start", "shop").error
    assert running(story).uuid == story.records["ve/shop"].vms[0].uuid != ""


def test_a_file_without_memory_resizes_no_vm(story: Story) -> None:
    story.started("shop", "a", memory_mib=96)
    ve = environment("shop", "a", "new", memory_mib=512)  # as the agent sizes them by their image
    ve = replace(ve, vms=tuple(replace(vm, unset=("memory_mib",)) for vm in ve.vms))
    apply(story, ve)
    assert not story.manage("shutdown", "shop").error
    assert not story.run(ve).error
    assert (running(story).memory_mib, running(story, "shop.new").memory_mib) == (96, 512)
