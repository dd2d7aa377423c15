"""The mini guest's agent as a local process. Freezing needs a guest: see tests/guests."""

from __future__ import annotations

import json
import os
import platform
import subprocess
from base64 import b64decode, b64encode
from pathlib import Path

import pytest

from lucos.hypervisors.common.guest.commands import SEND_BYTES_MAX, STREAM_BYTES_MAX
from lucos.images.mini import build_program

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="the guest is a PC")


class Agent(subprocess.Popen):
    def ask(self, command, arguments=None, before=b""):
        request = json.dumps({"execute": command, "arguments": arguments or {}}, separators=(",", ":"))
        self.stdin.write(before + request.encode() + b"\n")
        self.stdin.flush()
        answer = json.loads(self.stdout.readline())
        return answer["return"] if "return" in answer else answer["error"]["desc"]

    def begin(self, line):
        return self.ask("guest-exec", {"input-data": b64encode(line.encode()).decode()})

    def result(self, begun):
        while not (status := self.ask("guest-exec-status", begun))["exited"]:
            pass
        return status | {name: b64decode(status[f"{name}-data"], validate=True) for name in ("out", "err")}


@pytest.fixture
def agent(tmp_path: Path):
    pipe = subprocess.PIPE
    with Agent(
        [build_program("agent", tmp_path)], stdin=pipe, stdout=pipe, cwd=tmp_path, start_new_session=True
    ) as process:
        yield process
        process.kill()


def test_a_command_gives_its_streams_and_how_it_ended(agent: Agent) -> None:
    first, second = agent.begin('cat; echo "it\'s ü"; echo no >&2; exit 3'), agent.begin("kill -9 0")
    assert agent.result(second)["signal"] == 9
    done = agent.result(first)
    assert (done["exitcode"], done["out"].decode(), done["err"]) == (3, "it's ü\n", b"no\n")
    assert agent.ask("guest-exec-status", first) == "no such command"


@pytest.mark.parametrize("size", [0, 1, 2, 3, 12288, 12289, STREAM_BYTES_MAX, 2 * STREAM_BYTES_MAX])
def test_a_file_goes_in_and_comes_out_up_to_the_limit(agent: Agent, tmp_path: Path, size: int) -> None:
    data, file = os.urandom(size), {"handle": agent.ask("guest-file-open", {"path": "data"})}
    for at in range(0, size, SEND_BYTES_MAX):
        piece = b64encode(data[at : at + SEND_BYTES_MAX]).decode()
        assert agent.ask("guest-file-write", {**file, "buf-b64": piece}) == {}
    assert agent.ask("guest-file-close", file) == {}
    assert (tmp_path / "data").read_bytes() == data
    done = agent.result(agent.begin("cat data; cat data >&2"))
    assert done["out"] == done["err"] == data[: STREAM_BYTES_MAX + 1]


def test_output_that_nobody_wants_takes_no_room_and_stops_nobody(agent: Agent, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "go"), os.mkfifo(tmp_path / "done")
    flood = "head -c 50000000 /dev/zero && echo all >done"
    assert agent.result(agent.begin(f"{{ cat go; {flood}; }} & echo begun"))["out"] == b"begun\n"
    (tmp_path / "go").write_text("after the result")
    assert (tmp_path / "done").read_text() == "all\n"
    agent.begin(flood)
    assert (tmp_path / "done").read_text() == "all\n"
    resident_pages = int(Path(f"/proc/{agent.pid}/statm").read_text().split()[1])
    assert resident_pages < 1000


def test_failures_are_named_and_the_agent_goes_on(agent: Agent) -> None:
    full = agent.ask("guest-file-open", {"path": "/dev/full"})
    assert "no space left" in agent.ask("guest-file-write", {"handle": full, "buf-b64": "AA=="})
    assert agent.ask("guest-file-open", {"path": "absent/file"}) == "errno 2"
    assert agent.ask("guest-file-close", {"handle": 1}) == "errno 9"
    assert "no such command" in agent.ask("guest-shutdown")
    assert agent.ask("guest-sync", {"id": 2**62 + 1}, before=b'{"execute":"guest-pi\n') == 2**62 + 1


def test_results_that_nobody_fetches_make_room_and_running_commands_stay(
    agent: Agent, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "go")
    long, forgotten = agent.begin("cat go"), agent.begin("true")
    try:
        for _ in range(300):
            last = agent.begin("echo last")
    finally:
        (tmp_path / "go").write_text("at last")
    assert agent.ask("guest-exec-status", forgotten) == "no such command"
    assert (agent.result(long)["out"], agent.result(last)["out"]) == (b"at last", b"last\n")
