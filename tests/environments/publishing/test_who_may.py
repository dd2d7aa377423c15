"""Who may reach a VM: its rules are where it runs, change with the file, and bind callers from outside."""

from __future__ import annotations

import pytest
from test_addressing import change
from test_published_ports import Ports

from lucos.actors.links import Passing
from lucos.environments.messages import ENVIRONMENTS, PlanVe
from lucos.environments.vefile.reader import parse_ve
from lucos.model import mac_of

RANGE = "192.0.2.0/24"
WEB, DB = "10.1.0.2:80", "10.1.0.3"


def shop(network: str = "", db: str = "") -> str:
    return f"""
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "web"

[[vm]]
name = "db"
{db}

[network]
subnet = "10.1.0.0/24"
{network}

[[publish]]
port = 80
to = "web"
"""


@pytest.fixture
def story() -> Ports:
    return Ports()


def rules(story: Ports) -> dict[str, dict[str, tuple[str, ...]]]:
    """By host and MAC address."""
    found: dict[str, dict[str, tuple[str, ...]]] = {}
    for node, segments in story.luc.segments.items():
        for segment in segments:
            if segment.allow:
                found.setdefault(node, {}).update(segment.allow)
    return found


def test_rules_are_where_the_vm_is_and_change_while_it_runs(story: Ports) -> None:
    assert not story.run(parse_ve(shop())).error
    story.everywhere(Passing(80, (WEB,)))
    assert not rules(story)
    db, web = (mac_of(story.records["ve/shop"].network.number, n) for n in (3, 2))  # type: ignore[union-attr]
    assert not change(story, parse_ve(shop(db='allow = ["tcp/5432 from ve:shop", "tcp/22 from ve:ops"]')))
    story.until(lambda: rules(story) == {story.where("shop.db"): {db: ("tcp/5432",)}})
    segment = story.luc.segments[story.where("shop.db")][0]
    assert len(segment.hosts) == 3, "hosts reach it all the same"
    goal = next(node for node in story.luc.names if node != story.where("shop.db"))
    assert not story.move("shop.db", goal).error
    story.until(lambda: rules(story) == {goal: {db: ("tcp/5432",)}})
    all_of_it = f'allow = ["tcp/80 from {RANGE}"]'
    assert not change(story, parse_ve(shop(network=all_of_it, db="allow = []")))
    story.everywhere(Passing(80, (WEB,), callers=(RANGE,)))
    both = {db: (), web: (f"tcp/80 from {RANGE}",)}
    story.until(lambda: {mac: r for allow in rules(story).values() for mac, r in allow.items()} == both)
    assert not change(story, parse_ve(shop()))
    story.until(lambda: not rules(story))
    story.everywhere(Passing(80, (WEB,)))
    story.check()


def test_a_plan_says_who_may_reach_vms_from_then_on(story: Ports) -> None:
    assert not story.run(parse_ve(shop(network='allow = ["tcp/80"]'))).error
    ve = parse_ve(shop(db='allow = ["tcp/22"]'))
    planned = story.client.ask("h1", ENVIRONMENTS, lambda c: PlanVe(c, ve))
    assert planned.proposal.settings == (
        "allow: tcp/80 -> no rules",
        "allow of shop.db: no rules -> tcp/22",
    )
