"""Programs that were written for the socket of an earlier release.

`released-requests.jsonl` has what that release's client `sent` for each operation. `fields` are those of the
result that it read; null for a request that simulated hosts cannot serve.
"""

from __future__ import annotations

import json
import socket
from contextlib import closing
from pathlib import Path

import pytest

from lucos.api import Client, requests
from lucos.api.protocol import read_request
from lucos.model import Outcome
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

STORY = [
    json.loads(line) for line in Path(__file__).with_name("released-requests.jsonl").read_text().splitlines()
]


def test_all_that_an_earlier_client_sends_is_understood() -> None:
    for step in STORY:
        assert read_request(json.dumps(step["sent"]).encode()).op == step["sent"]["op"]


def test_an_earlier_client_gets_its_answers_and_no_line_that_it_does_not_know(tmp_path: Path) -> None:
    with closing(SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings())):
        for step in (step for step in STORY if step["fields"] is not None):
            with socket.socket(socket.AF_UNIX) as agent, agent.makefile() as lines:
                agent.connect(str(tmp_path / "agent.sock"))
                agent.sendall(json.dumps(step["sent"]).encode() + b"\n")
                *items, last = map(json.loads, lines)
            assert all(item.keys() == {"item"} for item in items)
            assert last["ok"], (step["sent"]["op"], last)
            first = last["result"][0] if isinstance(last["result"], list) else last["result"]
            assert {*step["fields"]} <= {*(first or ())}, step["sent"]["op"]


def test_a_program_of_0_1_calls_an_operation_by_its_name(tmp_path: Path) -> None:
    with closing(SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings())):
        client = Client(tmp_path / "agent.sock")
        client.call(requests.Launch("mini", "web"))
        with pytest.warns(DeprecationWarning, match="lucos.api.requests"):
            (paused,) = client.call("pause", list[Outcome], target="web", answer_timeout_s=None)
        assert (paused.vm, paused.state) == ("web.web", "paused")
        with pytest.raises(TypeError, match="'ve'"):
            client.call(requests.Ps(), ve="web")
