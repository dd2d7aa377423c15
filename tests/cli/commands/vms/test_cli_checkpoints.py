"""`luc checkpoint`, `checkpoints` and `restore` against VEs in the simulated world."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec
import pytest

from lucos.api.answers import CheckpointRow, Outcome
from lucos.environments.workflows.disks import sealing
from lucos.model import Event
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

Luc = Callable[..., Any]

SHOP = """
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "web"
count = 8

[[vm]]
name = "db"
"""
VMS = sorted(["shop.db", *(f"shop.web{n}" for n in range(1, 9))])


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, luc: Luc) -> Iterator[SimulatedAgent]:
    """They run `shop`."""
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    agent = SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings())
    file = tmp_path / "shop.luc"
    file.write_text(SHOP)
    ran = luc("run", file)
    assert ran.code == 0, ran.err
    yield agent
    agent.close()


def rows(luc: Luc, *of: str) -> list[CheckpointRow]:
    return msgspec.json.decode(luc("checkpoints", *of, "-o", "json").out, type=list[CheckpointRow])


def fails(luc: Luc, code: int, *words: object) -> str:
    ran = luc(*words)
    assert ran.code == code, ran
    return str(ran.err)


def test_checkpoints_are_listed_restored_and_removed(hosts: SimulatedAgent, luc: Luc) -> None:
    assert luc("checkpoints", "shop").out == "no checkpoint; luc checkpoint create shop makes one\n"
    assert luc("checkpoint", "shop", "--note", "before the upgrade").code == 0
    assert "luc checkpoint restore shop --checkpoint 2 " in luc("checkpoint", "shop").out
    first, second = rows(luc, "shop")
    assert (first.ve, first.number, first.note, second.number) == ("shop", 1, "before the upgrade", 2)
    assert first.images == {vm: f"{vm}@1" for vm in VMS}
    table = luc("checkpoints").out
    assert "before the upgrade" in table
    assert "shop.web8@1" in table

    assert "--yes" in fails(luc, 2, "restore", "shop")
    ran = luc("restore", "shop", "--checkpoint", 1, "--yes", "-o", "json")
    assert ran.code == 0, ran.err
    outcomes = msgspec.json.decode(ran.out, type=list[Outcome])
    assert {o.vm: o.image for o in outcomes} == first.images

    assert luc("kill", "shop", "--yes").code == 0
    assert luc("restore", "shop", "--yes").out.count("running") == len(VMS)
    assert luc("kill", "shop", "--yes").code == 0
    for number in (1, 2):
        assert luc("checkpoints", "shop", "--rm", number, "--yes").code == 0
    assert rows(luc) == []


def test_what_cannot_be_says_why(hosts: SimulatedAgent, luc: Luc) -> None:
    assert "did you mean shop?" in fails(luc, 2, "restore", "shap", "--yes")
    assert "did you mean shop?" in fails(luc, 2, "checkpoints", "shap")
    assert "shop has no checkpoint" in fails(luc, 2, "restore", "shop", "--yes")
    assert luc("checkpoint", "shop").code == 0
    assert "there are: 1" in fails(luc, 2, "restore", "shop", "--checkpoint", 4, "--yes")
    assert "there are: 1" in fails(luc, 2, "checkpoints", "shop", "--rm", 4, "--yes")
    assert "of which VE?" in fails(luc, 2, "checkpoints", "--rm", 1)
    with patch.object(sealing, "all_upgraded", AsyncMock(return_value=False)):  # so it is uploaded
        assert luc("checkpoint", "shop").code == 0
    del hosts.cell.storage.store.images["shop.db"].versions[2]
    why = fails(luc, 5, "restore", "shop", "--yes")
    assert "checkpoint 2 of shop is not whole any more: image shop.db has no version 2" in why
    assert luc("ps", "shop").out.count("running") == len(VMS)


@pytest.mark.usefixtures("hosts")
def test_nobody_is_asked_about_what_is_not_there(luc: Luc) -> None:
    assert "did you mean shop" in luc("rm", "shpo").err
    assert "no disk is called shop" in luc("disk", "rm", "shop").err
    assert "no terminal to ask" in luc("rm", "shop").err


def test_commands_say_what_happened_and_what_to_type(hosts: SimulatedAgent, luc: Luc) -> None:
    assert "shop.db is started already" in luc("start", "shop.db").out
    assert " stopped " in luc("stop", "shop.db").out
    assert "luc image import day.iso " in fails(luc, 2, "cdrom", "insert", "shop.db", "day.iso")


def test_a_disk_is_as_large_as_its_image(hosts: Any, luc: Luc) -> None:
    async def sizes(_images):
        return {"mini": 64 * 2**20}

    hosts.image_sizes = sizes
    luc("disk", "create", "seed", "--image", "mini")
    assert "64 MiB" in luc("disk", "ls").out
    luc("disk", "resize", "seed", "2g")
    assert "2 GiB" in luc("disk", "ls").out


def test_info_shows_a_suspended_vm_whose_host_is_lost(hosts: SimulatedAgent, luc: Luc) -> None:
    suspended = msgspec.json.decode(luc("suspend", "shop", "-o", "json").out, type=list[Outcome])
    hosts.luc.crash_host("h2")
    hosts.pass_time(10.0)
    ran = luc("info", next(outcome.vm for outcome in suspended if outcome.node == "h2"))
    assert ran.code == 0, ran.err
    assert "none that answers; luc info shop" in ran.out


def test_watch_shows_the_events_of_its_target_only(hosts: SimulatedAgent, luc: Luc) -> None:
    def follow() -> asyncio.Queue[Event]:
        queue = asyncio.Queue[Event]()
        for subject in ("shop", "shop.db", "shop.web1", "blog.shop2", "h1"):
            queue.put_nowait(Event(0.0, "h1", "vm.pause", subject, ""))
        return queue

    hosts.events.follow = follow
    for target, shown in (("db", ["shop.db"]), ("shop", ["shop", "shop.db", "shop.web1"])):
        lines = luc("stop", target, "--watch").err.splitlines()
        assert [line.split()[-1] for line in lines] == shown
