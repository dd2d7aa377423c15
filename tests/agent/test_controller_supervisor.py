"""Restarts of controllers, and what doctor reports about them, in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from lucos.actors.ports import Record
from lucos.common.clock import now_s
from lucos.common.errors import Unreachable
from lucos.control.controller import Controller
from lucos.control.supervisor import ControllerSupervisor
from lucos.registry.encoding import value_of
from support.virtual_time import in_virtual_time


class Sweeper(Controller):
    name, period_s = "sweeper", 5.0

    def __init__(self, error=None, takes_s=0):
        super().__init__()
        self.error, self.takes_s, self.steps_s, self.events = error, takes_s, [], []
        self.supervisor = ControllerSupervisor(SimpleNamespace(node="h1"), lambda *e: self.events.append(e))
        self.supervisor.start(self)

    async def step(self):
        self.steps_s.append(round(now_s()))
        await asyncio.sleep(self.takes_s)
        if self.error:
            raise self.error

    async def findings_after(self, seconds):
        await asyncio.sleep(seconds)
        return [finding.text for finding in self.supervisor.findings()]


def test_a_controller_that_raises_is_restarted_with_backoff_and_reported_until_it_recovers():
    async def story():
        sweeper = Sweeper(KeyError("x"))
        assert await sweeper.findings_after(100) == []
        assert sweeper.steps_s == [0, 5, 15, 35, 65, 95]
        assert sweeper.events == [("actor.restart", "KeyError: 'x'", "sweeper")]
        (text,) = await sweeper.findings_after(600)
        assert "sweeper has not succeeded" in text
        assert "KeyError" in text
        sweeper.error = None
        assert await sweeper.findings_after(60) == []
        assert sweeper.steps_s[-1] - sweeper.steps_s[-2] == 5

    in_virtual_time(story())


@pytest.mark.parametrize("error", [None, Unreachable("no quorum")])
def test_a_healthy_or_waiting_controller_is_not_reported(error):
    async def story():
        sweeper = Sweeper(error)
        assert await sweeper.findings_after(999) == sweeper.events == []
        assert len(sweeper.steps_s) == 200

    in_virtual_time(story())


def test_a_damaged_record_is_a_failure_and_not_an_outage():
    with pytest.raises(Unreachable) as damaged:
        value_of(Record("usage/2026-01", b"{", 1), dict)

    async def story():
        (text,) = await Sweeper(damaged.value).findings_after(999)
        assert "usage/2026-01" in text

    in_virtual_time(story())


def test_a_failed_task_of_a_controller_is_an_event_and_delays_no_step():
    async def fail():
        raise KeyError("x")

    async def story():
        sweeper = Sweeper()
        sweeper.spawn(fail())
        sleeping = sweeper.spawn(asyncio.sleep(999))
        await asyncio.sleep(16)
        await sweeper.close()
        assert sweeper.events == [("actor.restart", "KeyError: 'x'", "sweeper")]
        assert sweeper.steps_s == [0, 5, 10, 15]
        assert sleeping.cancelled()

    in_virtual_time(story())


def test_a_hung_controller_is_reported():
    async def story():
        (text,) = await Sweeper(takes_s=9999).findings_after(700)
        assert text.endswith("a step hangs")

    in_virtual_time(story())


def test_a_controller_woken_during_a_step_runs_again_at_once_and_a_stopped_one_never():
    async def story():
        sweeper = Sweeper(takes_s=2)
        await asyncio.sleep(1)
        sweeper.wake()
        await asyncio.sleep(9)
        await sweeper.close()
        assert await sweeper.findings_after(999) == []
        assert sweeper.steps_s == [0, 2, 9]

    in_virtual_time(story())
