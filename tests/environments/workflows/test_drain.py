"""A host is drained as far as rules let it be, and says what keeps the others there."""

from __future__ import annotations

import pytest
from ve_stories import Story

from lucos.model import Constraint
from lucos.resources.messages import HOST, SetDraining


def drain(story: Story, node: str) -> str:
    """Why it is not empty in the end."""
    assert story.client.ask(node, HOST, lambda c: SetDraining(c, True))
    since_s = story.luc.simulation.now_s
    story.pass_time(60.0)
    told = [e for e in story.luc.simulation.events if e.subject == node and e.time_s >= since_s]
    return next((e.text for e in reversed(told) if e.kind == "violation.unresolved"), "")


@pytest.fixture
def bound(story: Story) -> Story:
    """Three VMs on h1, which `shop.web` must not leave."""
    rule = Constraint("fence", ("shop.web",), ("h1",))
    story.started("shop", "web", "db", "cart", rules=(rule,))
    for vm in ("shop.db", "shop.cart"):
        if story.where(vm) != "h1":
            assert not story.move(vm, "h1").error
    return story


def test_all_leave_but_the_one_that_must_not(bound: Story) -> None:
    why = drain(bound, "h1")
    assert "shop.web" in why
    assert "fence({shop.web}, {h1})" in why
    assert bound.where("shop.web") == "h1"
    assert "h1" not in (bound.where("shop.db"), bound.where("shop.cart"))
    bound.check()


def test_nobody_comes_to_a_host_that_cannot_be_emptied(bound: Story) -> None:
    drain(bound, "h1")
    drain(bound, "h2")
    assert {bound.where(vm) for vm in ("shop.db", "shop.cart")} == {"h3"}
    assert bound.where("shop.web") == "h1"
    bound.check()
