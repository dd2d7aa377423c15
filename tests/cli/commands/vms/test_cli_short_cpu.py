"""Commands say which hosts they give more VMs than their CPU carries, in the simulated world."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from lucos.actors import Message
from lucos.environments.messages import Surveyed
from lucos.model import Event
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

Luc = Callable[..., Any]
File = Callable[[str, int], Path]


class Agent(SimulatedAgent):
    """Time passes after each survey, so that hosts get on with a drain while the command watches."""

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Any:
        answer = await super().ask(to, question, timeout_s)
        if isinstance(answer, Surveyed):
            self.pass_time(10.0)
        return answer


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Agent]:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    agent = Agent(tmp_path / "agent.sock", SchedulerSettings())
    yield agent
    agent.close()


@pytest.fixture
def file(tmp_path: Path, agent: Agent) -> File:
    """Writes a VE of so many VMs that want 90 % CPU each, for two hosts of 200 %."""

    def write(name: str, count: int) -> Path:
        path = tmp_path / f"{name}.luc"
        vms = f'[[vm]]\nname = "w"\ncount = {count}\nmemory_mib = 96\nworkload = "cpu:90"\n'
        path.write_text(f'[ve]\nname = "{name}"\nimage = "mini"\n{vms}')
        return path

    return write


def warnings(ran: Any) -> list[str]:
    assert ran.code == 0, ran.err
    return sorted(line for line in ran.err.splitlines() if "overloaded" in line)


def warning(node: str, load_pct: int) -> str:
    return f"warning: {node} will be overloaded: its VMs want {load_pct} % CPU, and it has 200 %"


def test_run_and_start_warn_only_of_an_overload(file: File, luc: Luc) -> None:
    both = [warning("h1", 270), warning("h2", 270)]
    assert warnings(luc("run", file("shop", 4))) == []
    assert warnings(luc("run", file("more", 2))) == both
    assert warnings(luc("stop", "more")) == []
    assert warnings(luc("start", "more")) == both
    assert warnings(luc("suspend", "more")) == []
    assert warnings(luc("resume", "more")) == both


def test_plan_foresees_what_apply_does(file: File, luc: Luc) -> None:
    luc("run", file("shop", 4))
    grown, both = file("shop", 6), [warning("h1", 270), warning("h2", 270)]
    assert luc("plan", grown).out.splitlines()[-2:] == both
    first, _ = json.loads(luc("plan", grown, "-o", "json").out)["overloads"]
    assert first == {"node": "h1", "load_pct": 270.0, "capacity_pct": 200.0}
    assert warnings(luc("apply", grown, "--yes")) == both


def test_a_move_by_hand_is_done_with_a_warning(file: File, luc: Luc) -> None:
    luc("run", file("shop", 4))
    vm = next(row["id"] for row in json.loads(luc("ps", "-o", "json").out) if row["node"] == "h1")
    assert warnings(luc("migrate", vm, "h2")) == [warning("h2", 270)]


def test_drain_names_the_hosts_that_bear_it(file: File, luc: Luc) -> None:
    luc("run", file("shop", 4))
    assert warnings(luc("node", "drain", "h2")) == [warning("h1", 360)]


def test_a_drain_is_not_ended_by_the_verdict_on_an_earlier_overload(
    agent: Agent, file: File, luc: Luc
) -> None:
    luc("run", file("shop", 6))
    agent.pass_time(120.0)
    *_, verdict = (event for event in agent.luc.simulation.events if event.data.get("nowhere"))

    def follow() -> asyncio.Queue[Event]:
        events: asyncio.Queue[Event] = asyncio.Queue()
        events.put_nowait(verdict)
        return events

    agent.events.follow = follow
    ran = luc("node", "drain", verdict.subject)
    assert warnings(ran)[-1] == warning("h1" if verdict.subject == "h2" else "h2", 540)
