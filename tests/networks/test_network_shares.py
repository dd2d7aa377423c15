"""A host queues all its VMs apart while one of them has other shares than the usual ones."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from network_stories import Story, spec

from lucos.actors.links import Arrange
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.model import Boot
from lucos.model.vm.limits import Limits


def test_shares_follow_their_vm(monkeypatch: pytest.MonkeyPatch) -> None:
    shares, receive = {}, SimulatedLinks.receive

    def spy(links: SimulatedLinks, message: Any, sender: str) -> None:
        if isinstance(message, Arrange):
            shares[links.world.node] = [rate.shares for rate in message.rates]
        receive(links, message, sender)

    monkeypatch.setattr(SimulatedLinks, "receive", spy)
    story = Story(2)
    story.boot("shop.a1", "h2")
    story.specs["shop.a2"] = replace(spec("shop.a2", 1), limits=Limits(network_shares=300))
    story.order("h1", Boot("shop.a2", "h1"))
    story.boot("shop.a3", "h1")
    story.pass_time(1.0)
    assert shares == {"h1": [300, 100], "h2": []}
    story.move("shop.a2", "h2")
    story.pass_time(1.0)
    assert shares == {"h1": [], "h2": [100, 300]}
