"""The schedulers that others are compared with: none moves nothing, threshold does what is published."""

from __future__ import annotations

from central_stories import Story

from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.resources.schedulers.threshold import ThresholdSettings


def moves(story: Story) -> dict[str, str]:
    return {event.subject: str(event.data["destination"]) for event in story.events("migration.end")}


def test_none_tells_each_violation_once_and_moves_nothing() -> None:
    story = Story(SchedulerSettings("none"), nodes=2)
    story.boot({"h1": 3})
    for load in (90, 10, 90):
        story.load("h1", load, load, load)
        story.pass_time(60.0)
    told = [(event.subject, event.text) for event in story.events("violation.unresolved")]
    assert len(told) == len(story.events("violation.start")) == 2
    assert told[0][0] == "h1"
    assert "the strategy none moves no VMs" in told[0][1]
    assert not moves(story)


def test_threshold_relieves_a_host_with_the_shortest_moves_into_the_fullest_others() -> None:
    story = Story(SchedulerSettings("threshold", threshold=ThresholdSettings(period_s=8.0)), nodes=4)
    story.boot({"h2": 3, "h3": 2, "h4": 1})
    story.load("h3", 40, 40)
    story.load("h4", 70)
    story.pass_time(30.0)
    story.load("h2", 60, 60, 60)
    story.pass_time(60.0)
    assert moves(story) == {"ve.h2a": "h3"}, "180 of 200 % is above 80 %; h3 has 80 % and is fullest"


def test_threshold_empties_hosts_that_are_hardly_used() -> None:
    settings = ThresholdSettings(period_s=8.0, lower=0.3)
    story = Story(SchedulerSettings("threshold", threshold=settings), nodes=3)
    story.boot({"h2": 2, "h3": 3}, cpu_pct=30)
    story.pass_time(60.0)
    assert moves(story) == {"ve.h2a": "h3", "ve.h2b": "h3"}
    assert set(story.luc.fleet.running()["ve.h2a"]) == {"h3"}


def test_threshold_says_where_there_is_no_room() -> None:
    settings = ThresholdSettings(period_s=8.0)
    story = Story(SchedulerSettings("threshold", threshold=settings), nodes=2)
    story.boot({"h1": 3, "h2": 3})
    story.load("h1", 90, 90, 90)
    story.load("h2", 50, 50, 50)
    story.pass_time(60.0)
    assert not moves(story)
    assert "no host has capacity below 80% of its CPU" in {
        e.text for e in story.events("violation.unresolved")
    }
