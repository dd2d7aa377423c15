"""Owners of VEs ask hosts that run the whole agent, and VEs are what they last asked for."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from lucos.actors import Message
from lucos.actors.links import Arrange
from lucos.hypervisors.simulated.links import SimulatedLinks
from lucos.simulator.run import ClusterRun, run_one
from lucos.simulator.scenario import Scenario

Small = Callable[..., Scenario]

OWNERS = """
[owners]
ves = 6
interval_s = 60

[hypervisor]
disks_stay = true

[[faults.at]]
at_s = 120
kind = "crash"
target = "h2"
duration_s = 60
"""


@pytest.fixture
def owned(small: Small) -> Scenario:
    return small("vms_per_host=4", "duration_s=400", "mean_pct=30", more=OWNERS)


def test_owners_have_their_ves_changed_suspended_and_stopped_and_no_invariant_is_broken(
    owned: Scenario,
) -> None:
    summary = run_one(owned, 2)
    assert (summary["laws_broken"], summary["actors_failed"]) == ([], [])
    assert summary["owners"].keys() >= {"start", "change", "suspend", "resume", "stop"}
    assert summary["happened"]["vm.lost"] > 0
    assert summary["owners"]["not_as_asked"]["count"] > 0


def test_vms_that_stay_frozen_break_the_invariant_of_owners(owned: Scenario) -> None:
    run = ClusterRun(owned, 1)
    run.to(70)
    run.luc.registry.unavailable = True
    run.to(300)
    assert not run.invariants.broken
    run.to(500)  # a new request restarts the deadline
    assert "does not run" in run.summary()["laws_broken"][0]


def test_hosts_that_do_not_learn_where_vms_are_break_the_invariant_of_networks(
    owned: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = SimulatedLinks.receive

    def forget(self: SimulatedLinks, message: Message, sender: str) -> None:
        if isinstance(message, Arrange):
            bare = tuple(replace(segment, neighbours=()) for segment in message.segments)
            receive(self, replace(message, segments=bare), sender)

    monkeypatch.setattr(SimulatedLinks, "receive", forget)
    run = ClusterRun(owned, 1)
    run.to(110)
    assert "on no host, not on h" in run.summary()["laws_broken"][0]
