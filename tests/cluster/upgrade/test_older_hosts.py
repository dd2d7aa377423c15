"""What hosts of 0.2.0 would lose is refused until the last of them is upgraded."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.cluster.upgrade.installer import Installer
from lucos.cluster.upgrade.messages import BeginInstall, PackagePiece, PlanReboot
from lucos.common.errors import Refused
from lucos.compat.older_hosts import hold_collections, note_upgraded, older_hosts
from lucos.control.roster import Named
from lucos.model.vefile import VeFile
from lucos.overlay import Member, Status
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.storage.library import Library
from lucos.volumes.manager import VOLUMES_TAG

NEW = {VOLUMES_TAG: "1"}


def agent_of(luc: SimulatedCluster, node: str, state: Path, *others: Member) -> Any:
    agent: Any = SimulatedAgent(luc, node)
    agent.config = replace(agent.config, agent=replace(agent.config.agent, state_dir=str(state)))
    agent.members = lambda: [Member(node, node, 0, 0, tags=NEW), *others]
    return agent


@pytest.fixture
def luc() -> SimulatedCluster:
    luc = SimulatedCluster.small(1, 3)
    luc.settle()
    return luc


def file(line: str) -> VeFile:
    return VeFile(f'[ve]\nname = "shop"\nimage = "mini"\n{line}\n[[vm]]\nname = "vm"\n', "shop.luc")


def test_settings_that_they_would_drop_are_refused(luc: SimulatedCluster, tmp_path: Path) -> None:
    agent = agent_of(luc, "h1", tmp_path, Member("h2", "h2", 0, 0))

    async def story() -> None:
        for request in (
            *(
                requests.Run(file=file(f))
                for f in (
                    'tags = ["a"]',
                    'after = ["db"]',
                    'replica = "other-site"',
                    'os = "windows"',
                    "threads = 1",
                    'network_boot = "first"',
                )
            ),
            requests.TagVe("shop", ("a",)),
            requests.TagDisk("data", ("a",)),
            requests.CreateDisk("data", 1, tags=("a",)),
        ):
            with pytest.raises(Refused, match=r"cannot have .*: LUC OS on h2 is too old for that"):
                await agent.call(request)
        told: list[Any] = []
        await agent.call(requests.Run(file=file("")), told.append)
        assert any("may drop the owner" in event.text for event in told)

    agent.run(story())


def test_a_host_that_is_off_counts_and_holds_collections_until_it_is_upgraded(
    luc: SimulatedCluster, tmp_path: Path
) -> None:
    async def story(agent: Any) -> None:
        for node in luc.names:
            await agent.roster.hold(node, Named(node, node))
        assert await hold_collections(agent) == ["h2", "h3"]
        images = Library(tmp_path)
        with pytest.raises(Refused, match="no space is freed while h2, h3"):
            images.collect()
        await agent.roster.remove("h2", "h1", 0.0)
        await note_upgraded(SimpleNamespace(node="h3", runtime=agent, roster=agent.roster))
        assert await older_hosts(agent) == await hold_collections(agent) == []
        images.collect()
        images.close()

    agent = agent_of(luc, "h1", tmp_path, Member("h2", "h2", 0, 0, status=Status.LEFT))
    agent.run(story(agent))


def test_an_agent_that_is_no_service_of_the_package_installs_and_reboots_nothing(
    luc: SimulatedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.cluster.upgrade.package.run", lambda *words: pytest.fail(f"it runs {words}"))
    agent = agent_of(luc, "h1", tmp_path)

    async def story() -> None:
        answers: asyncio.Queue[Any] = asyncio.Queue()
        agent.deliver = lambda _to, answer, _sender: answers.put_nowait(answer)
        installer = Installer(agent)
        for order in (PackagePiece(1, 0, b"x"), BeginInstall(2, ""), PlanReboot(3, now=True)):
            installer.receive(order, "h2/api")
            failure = (await asyncio.wait_for(answers.get(), 60)).failure
            assert failure.message == "the agent of h1 does not run as a service of the package"

    agent.run(story())
    assert not [*tmp_path.iterdir()]


def test_a_host_that_has_just_joined_is_not_too_old(luc: SimulatedCluster, tmp_path: Path) -> None:
    agent = agent_of(luc, "h1", tmp_path)

    async def story() -> None:
        await agent.roster.claim("h4", Named("key", "192.0.2.4", witness=False))
        assert await older_hosts(agent) == []

    agent.run(story())
