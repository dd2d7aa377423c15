"""`luc job` from the command line to a queue that runs in the simulated world."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from fake_agent import FakeAgent

from lucos.api.answers import VjobRow
from lucos.api.client import Client
from lucos.model.ve.vjob import Exit
from lucos.resources.schedulers.queue import QueueSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

Luc = Callable[..., Any]

CRUNCH = """
[ve]
name = "crunch"
image = "mini"

[[vm]]
name = "w"
count = 4
workload = "cpu:60"

[job]
priority = 1
"""


@pytest.fixture
def crunch(tmp_path: Path) -> Path:
    path = tmp_path / "crunch.luc"
    path.write_text(CRUNCH)
    return path


def started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, strategy: str) -> SimulatedAgent:
    """Two hosts of two cores."""
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    return SimulatedAgent(
        tmp_path / "agent.sock", SchedulerSettings(strategy, queue=QueueSettings(period_s=5.0))
    )


@pytest.fixture
def queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedAgent]:
    agent = started(tmp_path, monkeypatch, "queue")
    yield agent
    agent.close()


def rows(luc: Luc) -> dict[str, VjobRow]:
    found = msgspec.json.decode(luc("queue", "ls", "-o", "json").out, type=list[VjobRow])
    return {row.name: row for row in found}


def test_vjobs_wait_run_and_are_cancelled(queue: SimulatedAgent, luc: Luc, crunch: Path) -> None:
    assert "luc job submit" in luc("queue", "ls").out
    ran = luc("queue", "submit", crunch)
    assert ran.code == 0, ran.err
    assert ran.out.splitlines()[1].split() == ["crunch", "waiting", "4", "1", "0", "s"]
    ran = luc("queue", "submit", crunch, "--name", "later", "--priority", "0", "--deadline", "2h")
    assert ran.code == 0, ran.err

    queue.pass_time(30.0)
    first, later = rows(luc).values()
    assert (first.name, first.state, first.priority, first.why) == ("crunch", "running", 1, "")
    assert (later.name, later.state, later.priority, later.deadline_s) == ("later", "waiting", 0, 7200.0)
    table = luc("queue", "ls").out
    assert "its VMs do not fit beside crunch" in table
    assert "in 1 h 59 min" in table
    assert max(map(len, table.splitlines())) <= 100

    assert luc("ps", "crunch").out.count("running") == 4
    assert luc("ps", "later").code == 0
    info = luc("info", "crunch").out
    assert info.startswith("vjob crunch\n")
    assert "crunch.w3" in info

    refused = luc("queue", "cancel", "crunch")
    assert (refused.code, "--yes" in refused.err) == (2, True)
    assert luc("queue", "cancel", "crunch", "--yes").out.splitlines()[1].split()[:2] == [
        "crunch",
        "cancelled",
    ]
    queue.pass_time(30.0)
    assert {name: row.state for name, row in rows(luc).items()} == {"later": "running"}


def test_what_cannot_be_is_refused_and_nothing_submitted(
    queue: SimulatedAgent, luc: Luc, crunch: Path, tmp_path: Path
) -> None:
    def refused(code: int, *words: object) -> str:
        ran = luc("queue", *words)
        assert ran.code == code, ran
        return str(ran.err)

    large = tmp_path / "large.luc"
    large.write_text(CRUNCH.replace("crunch", "large").replace("count = 4", "count = 7"))
    assert "large is too large: 7 VMs with 60 % of a core each and 672 MiB" in refused(
        5, "submit", crunch, large
    )
    assert "a vjob called crunch is in the queue already" in refused(2, "submit", crunch, crunch)
    assert "there is no image maxi" in refused(2, "submit", _with(crunch, '"mini"', '"maxi"'))
    assert "'No Name' is not a name" in refused(2, "submit", crunch, "--name", "No Name")
    assert "--name x is for one file" in refused(2, "submit", crunch, large, "--name", "x")
    assert rows(luc) == {}

    assert luc("queue", "submit", crunch).code == 0
    assert "did you mean crunch?" in refused(2, "cancel", "cruch", "--yes")
    assert "a vjob called crunch is in the queue" in luc("run", crunch).err


def _with(path: Path, old: str, new: str) -> Path:
    other = path.with_name("other.luc")
    other.write_text(path.read_text().replace(old, new))
    return other


def test_another_scheduler_has_no_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, luc: Luc, crunch: Path
) -> None:
    agent = started(tmp_path, monkeypatch, "dvms")
    try:
        for command in (["ls"], ["submit", crunch], ["cancel", "crunch", "--yes"]):
            ran = luc("queue", *command)
            assert ran.code == 5
            assert "this cluster has no queue: its scheduler is dvms" in ran.err
            assert "luc lab up --scheduler queue" in ran.err
        assert "no VM, VE, vjob or host is called crunch" in luc("info", "crunch").err
    finally:
        agent.close()


def test_the_table_says_how_long(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["queue"] = [
        VjobRow("night", "sleeping", 9, 0, 30000.0, 90.0, 28800.0, (), "it has just been suspended")
    ]
    assert luc("queue", "ls").out.splitlines() == [
        "VJOB   STATE      VMS         AGE         RAN  DEADLINE  HOSTS, OR WHY NOT",
        "night  suspended    9  8 h 20 min  1 min 30 s    missed  it has just been suspended",
    ]


def test_an_array_is_handled_by_its_name(queue: SimulatedAgent, luc: Luc, crunch: Path) -> None:
    crunch.write_text(CRUNCH.replace("cpu:60", "work:6@60") + "array = 3\n[network]\n")
    assert "crunch-[1..3]  waiting" in luc("queue", "submit", crunch).out
    assert luc("queue", "priority", "Crunch-1", "-4").code == 0
    queue.pass_time(8.0)
    assert [row.state for row in rows(luc).values()] == ["waiting", "running", "waiting"]
    assert queue.luc.fleet.lives("crunch-2.w1")[0].spec.interface
    assert luc("queue", "wait", "--timeout", "0").code == 4
    assert "has not ended" in luc("queue", "rm", "crunch", "--yes").err
    luc("queue", "cancel", "crunch-3", "--yes")
    queue.pass_time(40.0)
    ran = luc("queue", "wait", "crunch")
    assert (ran.code, ran.out, "crunch-3 was cancelled" in ran.err) == (6, "2 finished, 1 cancelled\n", True)
    assert luc("queue", "submit", crunch, "--only", "3").code == 0
    queue.pass_time(20.0)
    assert luc("queue", "wait", "crunch")[:2] == (0, "3 finished\n")
    assert "cancelled" in luc("queue", "history", "crunch-3@3").out
    assert "has no command" in luc("queue", "results", "crunch").err
    assert luc("queue", "rm", "crunch", "--yes").out == "deleted 3 jobs\n"


def test_mistakes_in_the_job_table_are_named(queue: SimulatedAgent, luc: Luc, crunch: Path) -> None:
    for lines, words in {
        'results = ["/out"]': "results needs a command",
        'run = "true"\nresults = ["../x"]': "cannot be a result",
        'run = "true"\ninput = ["absent"]': "absent: No such file",
        'run = "true"\ninput = ["/a/x", "x"]': "two inputs would be /job/x",
        "duration_hard = true": "needs a duration",
        'after = ["prepare"]': "submit prepare first",
    }.items():
        crunch.write_text(CRUNCH + lines)
        ran = luc("queue", "submit", crunch)
        assert (ran.code, words in ran.err) == (2, True), ran
    assert rows(luc) == {}


def test_the_console_of_a_suspended_vm_says_so(queue: SimulatedAgent, luc: Luc, crunch: Path) -> None:
    luc("queue", "submit", crunch)
    queue.pass_time(130.0)
    luc("queue", "submit", crunch, "--name", "urgent", "--priority", "9")
    queue.pass_time(10.0)
    ran = luc("console", "crunch.w1")
    assert (ran.code, ran.out, "crunch.w1 is suspended" in ran.err) == (5, "", True)


def test_ctrl_c_says_that_the_work_goes_on(
    agent: FakeAgent, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(Client, "call", interrupted)
    ran = luc("node", "drain", "h2")
    assert (ran.code, "interrupted while draining h2; the hosts continue" in ran.err) == (130, True)


def test_results_get_a_folder_for_each_job_and_stay_in_it(agent: FakeAgent, luc: Luc, tmp_path: Path) -> None:
    def stored(name: str) -> None:
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            archive.addfile(tarfile.TarInfo(name))
        agent.answers["download"] = packed.getvalue()

    row = VjobRow("a-1", "finished", 2, 0, 9.0, 9.0, 0.0, (), array="a", key="k", ended=True)
    agent.answers["history"] = [msgspec.structs.replace(row, exits={"a-1.w2": Exit(0, results="k.1")})]
    out = tmp_path / "out"
    stored("deep/sum")
    assert luc("queue", "results", "a", "-o", out).code == 0
    assert "is not empty" in luc("queue", "results", "a", "-o", out).err
    stored("../sum")
    assert "would lie outside" in luc("queue", "results", "a", "-o", out, "--force").err
    assert list(tmp_path.rglob("sum")) == [out / "a-1/w2/deep/sum"]
