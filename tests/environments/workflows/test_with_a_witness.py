"""The simulated host h1 is a witness."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.cli.output.columns import NODE_COLUMNS
from lucos.control.queries.listings import node_rows
from lucos.environments.exposure import exposure_of
from lucos.model import Restart
from lucos.model.events import EventKind
from lucos.monitoring.doctor.checks.witness import judge_witness
from lucos.overlay import Member
from lucos.overlay.members import WITNESS_TAG
from lucos.placement.losses.live import live_losses
from lucos.resources.host.actor import Host
from lucos.resources.schedulers.strategies import STRATEGIES, SchedulerSettings
from lucos.simulator import SimulatedCluster, cluster


def member(node, *fields):
    return Member(node, *fields, tags={WITNESS_TAG: "1"} if node == "h1" else {})


@pytest.fixture(autouse=True)
def _witness(monkeypatch):
    monkeypatch.setattr(
        cluster, "Host", lambda world, it: Host(world, replace(it, witness=world.node == "h1"))
    )
    monkeypatch.setattr(cluster, "Member", member)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_no_scheduler_relieves_an_overload_onto_the_witness(strategy, monkeypatch):
    small = partial(SimulatedCluster.small, scheduler=SchedulerSettings(strategy))
    monkeypatch.setattr(SimulatedCluster, "small", small)
    story = Story()
    ve = story.started("shop", "a", "b", "c", workload="cpu:90", restart=Restart.ON_FAILURE)
    story.luc.crash_host("h2")
    story.pass_time(120.0)
    assert {story.where(vm.id) for vm in ve.vms} == {"h3"}
    assert EventKind.ACTOR_RESTART not in story.kinds("scheduler") + story.kinds("host")


def test_the_witness_counts_as_a_vote_and_not_as_capacity():
    story = Story()
    story.started("shop", "db", memory_mib=600, restart=Restart.ON_FAILURE)
    assert "h1 is a witness" in story.move("shop.db", "h1").error
    assert story.run(environment("more", "a", "b", memory_mib=600)).error
    survey = story.survey()
    assert [NODE_COLUMNS[-1].cell(row) for row in node_rows(survey, ())] == ["witness", "", ""]
    exposure = exposure_of(survey, {}, ("h1", "h2", "h3"))
    assert [bool(loss.stranded) for loss in live_losses(exposure, "1")] == [False] * 3
    assert all("quorum" in loss.stranded["shop.db"] for loss in live_losses(exposure, "2"))


@pytest.mark.parametrize(
    ("sites", "voters", "text"),
    [
        ({"h2": "", "h3": ""}, ["h2"], "join --witness"),
        ({"h1": "", "h2": ""}, ["h2"], "only beside two other hosts"),
        ({"h1": "a", "h2": "a", "h3": "b"}, ["h1", "h2", "h3"], "in one of the two sites"),
        ({"h1": "c", "h2": "a", "h3": "b"}, ["h1", "h2", "h3"], "h1 is a voter"),
    ],
)
def test_doctor_says_whether_a_witness_helps(sites, voters, text):
    (finding,) = judge_witness("h2", [member(node, node, 1, 1, site) for node, site in sites.items()], voters)
    assert text in finding.text
