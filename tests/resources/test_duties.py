"""What every scheduler owes hosts (see its module `strategies`), as stories that all of them must pass."""

from __future__ import annotations

import pytest
from central_stories import Story
from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.ports import SetSpec
from lucos.model import Constraint
from lucos.resources.messages import HOST, SetDraining
from lucos.resources.schedulers.entropy import EntropySettings
from lucos.resources.schedulers.queue import QueueSettings
from lucos.resources.schedulers.strategies import STRATEGIES, SchedulerSettings
from lucos.resources.schedulers.threshold import ThresholdSettings

PATIENCE_S = 240.0


@pytest.fixture(params=sorted(STRATEGIES.keys() - {"none"}))
def story(request: pytest.FixtureRequest) -> Story:
    """Five hosts of 200 % CPU, with VMs that are no batch jobs."""
    settings = SchedulerSettings(
        request.param,
        entropy=EntropySettings(period_s=8.0),
        queue=QueueSettings(period_s=8.0),
        threshold=ThresholdSettings(period_s=8.0),
    )
    told = Story(settings)
    told.boot({"h2": 4, "h3": 2, "h4": 1})
    return told


def until_calm(story: Story) -> None:
    """No host is in violation for a while."""
    story.pass_time(PATIENCE_S)
    story.check()


def drain(story: Story, node: str) -> None:
    story.simulation.transmit(node, "test", address(node, HOST), SetDraining(0, True))


def test_an_overload_ends(story: Story) -> None:
    story.load("h2", 90, 90, 90, 10)
    until_calm(story)
    assert story.events("violation.start")
    assert story.events("migration.end")


def test_a_broken_rule_is_repaired(story: Story) -> None:
    (domain,) = story.luc.fleet.lives("ve.h4a")
    banned = replace(domain.spec, constraints=(Constraint("ban", ("ve.h4a",), ("h4",)),))
    story.simulation.transmit("h4", "test", address("h4", HOST), SetSpec(0, banned))
    until_calm(story)
    assert story.luc.fleet.where("ve.h4a") not in ("", "h4")


def test_a_violation_without_a_solution_is_reported(story: Story) -> None:
    for node in story.luc.names:
        drain(story, node)
    story.pass_time(PATIENCE_S)
    assert "h2" in {event.subject for event in story.events("violation.unresolved")}


def test_a_draining_host_ends_up_empty(story: Story) -> None:
    drain(story, "h2")
    until_calm(story)
    assert "h2" not in {node for nodes in story.luc.fleet.running().values() for node in nodes}


@pytest.mark.parametrize("lost", ["h1", "h5"])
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
