"""A checkpoint with memory: what fails later, or is restored, goes on where it was instead of booting."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from ve_stories import Story

from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, RestoreVe
from lucos.model import Restart

IDS = ["shop.db", "shop.web"]
WORK_S = 100.0


@pytest.fixture
def shop() -> Iterator[Story]:
    """Two VMs at work that have a checkpoint with their memory, made when they had worked for a minute."""
    story = Story(nodes=4)
    story.started("shop", "web", "db", workload=f"work:{WORK_S:.0f}@50", restart=Restart.ON_FAILURE)
    story.pass_time(60.0)
    call = story.client.tell("h1", ENVIRONMENTS, lambda c: CheckpointVe(c, "shop", memory=True))
    assert not story.wait(call).error
    yield story
    story.check()


def left_s(story: Story) -> dict[str, float]:
    """The work that each guest has yet to do."""
    return {vm: story.left_s(vm) for vm in IDS}


def test_a_restored_ve_goes_on_at_one_instant(shop: Story) -> None:
    then = left_s(shop)
    assert max(then.values()) < WORK_S
    shop.pass_time(20.0)
    answer = shop.wait(shop.client.tell("h2", ENVIRONMENTS, lambda c: RestoreVe(c, "shop", 0)))
    assert not answer.error
    assert {o.vm: (o.state, o.image) for o in answer.outcomes} == {vm: ("running", f"{vm}@1") for vm in IDS}
    assert left_s(shop) == pytest.approx(then, abs=1.0)
    went_on_s = [event.time_s for event in shop.luc.simulation.events if event.kind == "vm.unpause"]
    assert len(went_on_s) == 2
    assert went_on_s[1] - went_on_s[0] < 0.1


def test_a_vm_that_is_lost_goes_on_where_it_was(shop: Story) -> None:
    then, home = left_s(shop), shop.where("shop.web")
    shop.luc.crash_host(home)
    shop.pass_time(40.0)
    assert shop.where("shop.web") not in ("", home)
    assert shop.left_s("shop.web") <= then["shop.web"]


def test_it_is_made_now_and_then_if_the_ve_says_so() -> None:
    story = Story()
    asked = {"checkpoint_every_s": 60.0, "checkpoint_memory": True}
    story.started("shop", "web", restart=Restart.ON_FAILURE, **asked)
    story.pass_time(130.0)
    assert set(story.luc.fleet.checkpoints.memories) == {f"shop.web@{n}" for n in (1, 2)}
