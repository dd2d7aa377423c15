"""Commands for guests that go away, run Windows, or have switched requests off."""

from __future__ import annotations

import asyncio
import json
import shlex
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import libvirt
import pytest

from lucos.actors.ports import Ran, RunCommand
from lucos.common.errors import (
    Busy,
    EnvironmentMissing,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    ResultLost,
    UnknownObject,
)
from lucos.hypervisors.common.guest import powershell
from lucos.hypervisors.common.guest.commands import Commands
from lucos.hypervisors.libvirt.guest.agent import GuestAgents
from lucos.model.vm.guest_commands import FilePiece

FROZEN = ("ping", "info", "sync", "fsfreeze-status", "fsfreeze-thaw")
RED_HAT = (*FROZEN, "fsfreeze-freeze", "get-osinfo")
ALL = (*RED_HAT, "exec", "exec-status", "file-open", "file-close", "file-read", "file-write", "file-seek")


class Agent:
    """Answers as qemu-ga does. A text in `answers` is an error, and a function gets the arguments."""

    def __init__(self) -> None:
        self.enabled: tuple[str, ...] = ALL
        self.work = ""
        self.asked: list[tuple[str, dict[str, Any]]] = []
        self.answers: dict[str, Any] = {
            "exec": {"pid": 7},
            "exec-status": {"exited": True, "exitcode": 0},
            "get-osinfo": {"id": "debian"},
            "file-open": 1000,
            "info": lambda _: {
                "supported_commands": [{"name": f"guest-{n}", "enabled": n in self.enabled} for n in ALL]
            },
        }

    def serve(self, _domain: Any, question: str, *_: int) -> str:
        command, arguments = json.loads(question).values()
        name = command.removeprefix("guest-")
        self.asked.append((name, arguments))
        answer = (
            self.answers.get(name, {}) if name in self.enabled else f"Command {command} has been disabled"
        )
        answer = answer(arguments) if callable(answer) else answer
        if isinstance(answer, str):
            text, answer = (
                f"unable to execute QEMU agent command '{command}': {answer}",
                libvirt.libvirtError(""),
            )
            answer.err = libvirt.VIR_ERR_INTERNAL_ERROR, 0, text
        if isinstance(answer, Exception):
            raise answer
        return json.dumps({"return": answer})

    def run(self, line: str = "true", **more: Any) -> Ran:
        async def call(_vm: str, ask: Callable[[Any], Any], _pool: object) -> Any:
            return ask(Mock())

        with closing(GuestAgents(Mock(), call)) as agents:
            commands = Commands(agents, lambda _vm: False, lambda _vm: self.work)
            return asyncio.run(commands.run(RunCommand(1, "ve.a", line, **more)))


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Agent:
    agent = Agent()
    monkeypatch.setattr("libvirt.open", Mock())
    monkeypatch.setattr("libvirt_qemu.qemuAgentCommand", agent.serve)
    return agent


@pytest.fixture
def windows(agent: Agent) -> Agent:
    agent.answers["get-osinfo"] = {"id": "mswindows"}
    agent.answers["exec"] = lambda asked: {"pid": 7} if asked["path"] == "powershell.exe" else "No such file"
    return agent


def test_a_command_of_a_vm_that_moved_can_be_followed(agent: Agent) -> None:
    agent.answers["exec-status"] = UnknownObject("no VM ve.a on this host")
    assert agent.run() == Ran(7)


@pytest.mark.parametrize(
    ("said", "kind"), [("Invalid parameter 'pid'", "ResultLost"), ("it has been disabled", "OperationFailed")]
)
def test_only_a_forgotten_command_is_lost(agent: Agent, said: str, kind: str) -> None:
    agent.answers["exec-status"] = said
    with pytest.raises(LucError) as raised:
        agent.run()
    assert raised.value.kind == kind


@pytest.mark.parametrize("data", [b"", b"input"])
def test_requests_that_are_switched_off_are_named(agent: Agent, data: bytes) -> None:
    agent.enabled = RED_HAT
    with pytest.raises(
        EnvironmentMissing, match="switched off guest-exec, guest-exec-status, guest-f"
    ) as raised:
        agent.run(data=data)
    assert "/etc/sysconfig/qemu-ga" in raised.value.hint


def test_a_freeze_is_not_taken_for_that(agent: Agent) -> None:
    agent.enabled = FROZEN
    with pytest.raises(Refused, match="frozen for a checkpoint"):
        agent.run()


@pytest.mark.parametrize("refusal", [Refused("domain is not running"), "it has been disabled"])
def test_a_guest_that_a_checkpoint_paused_is_busy(agent: Agent, refusal) -> None:
    agent.answers["exec"] = refusal
    with pytest.raises(LucError) as raised:
        agent.run()
    assert not isinstance(raised.value, Busy), "no work is under way, so a wait would never end"
    agent.work = "checkpoint"
    with pytest.raises(Busy, match="checkpoint is under way"):
        agent.run()


def test_no_piece_of_a_file_is_appended_twice(agent: Agent) -> None:
    answers = iter([Refused("domain is not running"), UnknownObject("no VM ve.a on this host")])
    agent.work, agent.answers["file-write"] = "migrate", lambda _: next(answers)
    with pytest.raises(ResultLost):
        agent.run(data=b"text", piece=FilePiece("C:/a"))


def test_a_denial_points_to_selinux(agent: Agent) -> None:
    agent.answers["file-open"] = "failed to open file: Permission denied"
    with pytest.raises(OperationFailed) as raised:
        agent.run(data=b"input")
    assert "semanage" in raised.value.hint


def test_windows_gets_words_in_the_quotes_of_powershell(windows: Agent) -> None:
    windows.answers["exec-status"] = {"exited": True, "signal": 0xC0000005}
    assert windows.run(shlex.join(["dir", "-Force", "C:\\Bob's"]), shell="any").code == 0xC0000005
    script = b64decode(windows.asked[-2][1]["arg"][-1]).decode("utf-16-le")
    assert powershell.quote("& dir -Force 'C:\\Bob''s'") in script
    assert powershell.from_words("dir 'a b' | sort") == "dir 'a b' | sort"
    with pytest.raises(InputError, match="10 KiB"):
        windows.run("#" * 12_000, shell="any")


def test_a_script_for_sh_never_reaches_powershell(windows: Agent) -> None:
    with pytest.raises(EnvironmentMissing, match="runs Windows, and this needs /bin/sh"):
        windows.run("rm -r /job")
    assert [asked["path"] for name, asked in windows.asked if name == "exec"] == ["/bin/sh"]


def test_a_piece_is_read_and_a_file_is_closed_after_an_error(windows: Agent) -> None:
    windows.answers |= {"file-read": {"buf-b64": b64encode(b"abc").decode()}, "file-write": "disk full"}
    assert windows.run(piece=FilePiece("/a", 5, 3)).out == b"abc"
    assert ("file-seek", {"handle": 1000, "offset": 5, "whence": 0}) in windows.asked
    with pytest.raises(OperationFailed, match="disk full"):
        windows.run(piece=FilePiece("/a"), data=b"abc")
    assert windows.asked[-1] == ("file-close", {"handle": 1000})
