"""A host that has missed an offline upgrade stops changes and garbage collection."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.cluster.upgrade.installer import Installer
from lucos.cluster.upgrade.messages import BeginInstall, PackagePiece, PlanReboot
from lucos.common.errors import Refused
from lucos.common.releases import PREVIOUS_RELEASE
from lucos.control.outdated_hosts import ReleaseWatcher
from lucos.control.roster import Named
from lucos.registry.releases import all_upgraded
from lucos.resources.ownership import HOSTS
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.storage.library import Library


def agent_of(luc: SimulatedCluster, node: str, state: Path) -> Any:
    agent: Any = SimulatedAgent(luc, node)
    agent.config = replace(agent.config, agent=replace(agent.config.agent, state_dir=str(state)))
    return agent


async def record_as_upgraded(agent, *nodes):
    for node in nodes:
        await agent.roster.hold(node, Named(node, node, witness=False, release=PREVIOUS_RELEASE))


@pytest.fixture
def luc() -> SimulatedCluster:
    luc = SimulatedCluster.small(1, 3)
    luc.settle()
    return luc


def test_an_outdated_host_stops_collections_and_while_it_runs_also_changes(
    luc: SimulatedCluster, tmp_path: Path
) -> None:
    agent, images = agent_of(luc, "h1", tmp_path), Library(tmp_path)
    watcher = ReleaseWatcher(agent)

    async def story() -> None:
        await record_as_upgraded(agent, "h1", "h3")
        for node in ("h2", "offline"):
            await agent.roster.hold(node, Named(node, node))
        await watcher.step()
        assert await agent.call(requests.Nodes())
        with pytest.raises(Refused, match="on h2 is older than") as refusal:
            await agent.call(requests.Undrain("h3"))
        assert "offline upgrade" in refusal.value.hint

        await agent.roster.report("h2", Named("h2", "h2", witness=False, release=PREVIOUS_RELEASE))
        await agent.call(requests.Undrain("h3"))
        await watcher.step()
        with pytest.raises(Refused, match="no space is freed while offline may"):
            images.collect()

        await agent.roster.remove("offline", "h1", 0.0)
        await watcher.step()
        images.collect()

    with closing(images):
        agent.run(story())


def test_a_host_of_the_first_release_is_known_by_its_lease(luc, tmp_path):
    agent = agent_of(luc, "h1", tmp_path)
    watcher, lease = ReleaseWatcher(agent), HOSTS.lease("old", 60.0, "old")

    async def story():
        await record_as_upgraded(agent, *luc.names)
        await HOSTS.put(agent, "old", b"")
        await watcher.step()
        await agent.call(requests.Undrain("h3"))

        await lease.acquire(agent)
        await watcher.step()
        with pytest.raises(Refused, match="on old is older than"):
            await agent.call(requests.Undrain("h3"))

    agent.run(story())


def test_an_agent_that_is_no_service_of_the_package_installs_and_reboots_nothing(
    luc: SimulatedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.cluster.upgrade.package.run", lambda *words: pytest.fail(f"it runs {words}"))
    agent = agent_of(luc, "h1", tmp_path)

    async def story() -> None:
        answers: asyncio.Queue[Any] = asyncio.Queue()
        agent.runtime.deliver = lambda _to, answer, _sender: answers.put_nowait(answer)
        installer = Installer(agent)
        for order in (PackagePiece(1, 0, b"x"), BeginInstall(2, ""), PlanReboot(3, now=True)):
            installer.receive(order, "h2/api")
            failure = (await asyncio.wait_for(answers.get(), 60)).failure
            assert failure.message == "the agent of h1 does not run as a service of the package"

    agent.run(story())
    assert not [*tmp_path.iterdir()]


def test_an_upgrade_is_over_when_even_the_offline_hosts_have_it(luc, tmp_path):
    agent = agent_of(luc, "h1", tmp_path)

    async def story():
        for node in ("h2", "offline"):
            await agent.roster.hold(node, Named(node, node, witness=False))
        await agent.roster.hold("h2", Named("h2", "h2", witness=False, release="0.5.0"))
        assert not await all_upgraded(agent)
        await agent.roster.remove("offline", "h1", 0.0)
        assert await all_upgraded(agent)

    agent.run(story())
