"""luc doctor, as it is typed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from fake_agent import FakeAgent

from lucos.api import requests
from lucos.api.answers import Finding, Status
from lucos.cli.commands.hosts import doctor
from lucos.common.errors import InputError
from lucos.model import Event

Luc = Callable[..., Any]

GOOD = Finding("h1", "qemu", Status.OK, "QEMU 10.0")
LOW = Finding("h1", "memory", Status.WARNING, "only 90 MiB are free", "luc host drain h1")
BAD = Finding("h1", "agent", Status.ERROR, "no agent answers", "systemctl restart luc-agent")


def _finds(monkeypatch: pytest.MonkeyPatch, *findings: Finding) -> None:
    monkeypatch.setattr("lucos.monitoring.doctor.examine_host", lambda _file: list(findings))


def test_one_line_for_each_check_and_what_repairs_it(luc: Luc, monkeypatch: pytest.MonkeyPatch) -> None:
    _finds(monkeypatch, GOOD, LOW, BAD)
    ran = luc("doctor")
    assert ran.code == 6
    assert ran.out.splitlines() == [
        "h1  qemu    ok       QEMU 10.0",
        "h1  memory  warning  only 90 MiB are free",
        "                     to repair: luc host drain h1",
        "h1  agent   error    no agent answers",
        "                     to repair: systemctl restart luc-agent",
        "",
        "3 checks: 1 error, 1 warning",
    ]


def test_warnings_are_no_failure(luc: Luc, monkeypatch: pytest.MonkeyPatch) -> None:
    _finds(monkeypatch, GOOD, LOW)
    ran = luc("doctor", "-o", "json")
    assert ran.code == 0
    assert msgspec.json.decode(ran.out, type=list[Finding]) == [GOOD, LOW]
    _finds(monkeypatch, GOOD)
    assert luc("doctor").out.endswith("1 check: all is well\n")


def test_after_a_setup_only_what_is_wrong_is_told(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    _finds(monkeypatch, GOOD, BAD)
    doctor.check_after_setup(Path("agent.toml"))
    said = capsys.readouterr().err
    assert "no agent answers" in said
    assert "QEMU" not in said
    assert said.endswith("luc doctor: 2 checks: 1 error\n")


def test_the_agent_is_asked_if_it_answers(luc: Luc, agent: FakeAgent) -> None:
    agent.answers["doctor"] = [BAD]
    ran = luc("doctor", "--all")
    assert agent.asked(requests.Doctor) == [requests.Doctor(everyone=True)]
    assert [line.split()[1] for line in ran.out.splitlines()[:2]] == ["agent", "agent"]
    agent.answers["ping"] = {"node": "h1", "version": "0.0.1", "pid": 1}
    assert "luc 0.0.1 runs, and" in luc("doctor").out


def test_an_agent_that_cannot_is_done_without(
    luc: Luc, agent: FakeAgent, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    _finds(monkeypatch, GOOD)
    agent.answers["doctor"] = InputError("no operation 'doctor'")
    assert "no operation" in luc("doctor").err
    config = tmp_path / "agent.toml"
    config.write_text(f'[agent]\nnode = "h1"\nlisten = "127.0.0.1"\nsocket = "{agent.path}"\n')
    assert "QEMU 10.0" in luc("doctor", "--config", config).out


def test_what_a_listing_lacks_is_told_beside_it(luc: Luc, agent: FakeAgent) -> None:
    agent.warnings = (Event(0.0, "h1", "warning", "registry", "2 of 3 members do not answer"),)
    for listing in (("ps",), ("node", "ls")):
        ran = luc(*listing, "-o", "json")
        assert (ran.code, ran.err) == (0, "warning: 2 of 3 members do not answer\n")
        assert msgspec.json.decode(ran.out)
