"""`luc operation cancel` of moves that are under way, over simulated hosts in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from lucos.agent.catalog import TABLE, answer
from lucos.api import requests
from lucos.api.answers import OperationRow
from lucos.control.context import Caller, Context
from lucos.control.journal import Run
from lucos.model import Event
from lucos.model.vefile import VeFile
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\ncount = 6\nmemory_mib = 1024\n'


class Story:
    def __init__(self, strategy: str = "dvms") -> None:
        self.luc = SimulatedCluster.small(1, 4, scheduler=SchedulerSettings(strategy=strategy))
        self.luc.settle()
        self.do(requests.Run(file=VeFile(SHOP)))
        self.home = self.luc.fleet.where("shop.db1")
        self.other = "h2" if self.home == "h1" else "h1"

    def do(self, request: requests.Request[Any]) -> None:
        agent = SimulatedAgent(self.luc, "h1")
        agent.run(agent.call(request))

    def places(self) -> dict[str, str]:
        return {vm: self.luc.fleet.where(vm) for vm in self.luc.fleet.running()}

    def count(self, kind: str) -> int:
        return sum(event.kind == kind for event in self.luc.simulation.events)

    def interrupt(self, request: requests.Request[Any], *hows: str) -> OperationRow:
        """Begin an operation, and interrupt it while a VM moves. Returns how it stands five minutes later."""
        agent = SimulatedAgent(self.luc, "h1")

        async def ignore(_: Event) -> None:
            pass

        async def work(run: Run) -> Any:
            context = Context(agent, Caller.local(0), ignore, cancellation=run.cancellation)
            return await answer(context, request)

        async def story() -> OperationRow:
            interruptible = TABLE[type(request)].interruptible
            run = await agent.journal.start(
                "root", request, "", work, keeps_result=True, interruptible=interruptible
            )
            while not self.count("migration.start"):
                await asyncio.sleep(0.1)
            for how in hows:
                if how == "Ctrl-C":
                    run.cancel("its client went away")
                else:
                    assert (await agent.call(requests.CancelOperation(run.row.id))).ended_s
            await asyncio.sleep(300.0)
            return run.row

        return agent.run(story())


@pytest.mark.parametrize(("hows", "anywhere"), [(["cancel"], False), (["Ctrl-C", "cancel"], True)])
def test_a_cancelled_migration_leaves_the_vm_where_it_is(hows: list[str], anywhere: bool) -> None:
    story = Story()
    before = story.places()
    row = story.interrupt(requests.Migrate("shop.db1", "" if anywhere else story.other), *hows)
    assert row.state == "cancelled"
    assert row.error.message.endswith(f"root cancelled it; shop.db1 stays on {story.home}")
    assert (story.places(), story.count("migration.start")) == (before, 1)


def test_ctrl_c_aborts_no_move() -> None:
    story = Story()
    assert story.interrupt(requests.Migrate("shop.db1", story.other), "Ctrl-C").state == "done"
    assert story.places()["shop.db1"] == story.other


@pytest.mark.parametrize("strategy", ["dvms", "entropy", "snooze"])
def test_a_cancelled_drain_leaves_the_vms_where_they_are(strategy: str) -> None:
    story = Story(strategy)
    before = story.places()
    row = story.interrupt(requests.Drain(story.home), "cancel")
    assert (row.state, f"{story.home} takes VMs again" in row.error.message) == ("cancelled", True)
    assert (story.places(), story.count("node.undrained")) == (before, 1)


def test_a_cancel_does_not_take_back_an_earlier_drain() -> None:
    story = Story()
    story.do(requests.Drain(story.home, wait=False))
    row = story.interrupt(requests.Drain(story.home), "cancel")
    assert f"luc host undrain {story.home}" in row.error.message
    assert story.home not in story.places().values()
