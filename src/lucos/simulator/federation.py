"""Joins the cells of a simulated cluster, and runs the daemon's cluster controllers on every host."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import ExitStack
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.cluster import pki
from lucos.common.errors import OperationFailed
from lucos.control.config import Security
from lucos.model.events import EventKind
from lucos.networks.encryption import Endpoint
from lucos.overlay import Member
from lucos.simulator.adapters import SimulatedTunnels
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.site_link import SimulatedLink
from lucos.sites import admission
from lucos.sites.networks.controller import SiteNetworks

RESTART_S = 1.0
"""The controllers of an agent stop and start at most this long after its actors."""
_ADDRESSES = IPv4Network("198.18.0.0/15")
T = TypeVar("T")


class _SiteAgent(SimulatedAgent):
    """`folder` has a folder with the CA of each cell, which only voters use."""

    def __init__(self, cluster: SimulatedCluster, node: str, folder: Path, addresses: dict[str, str]) -> None:
        super().__init__(cluster, node)
        self._addresses, quorum, own = addresses, self.cell.registry.quorum, folder / "hosts" / node
        own.mkdir(parents=True, exist_ok=True)
        keys = folder / "cells" / self.cell.name if quorum and node in quorum.voters else own
        security = Security(*(str(keys / name) for name in ("ca.pem", "host.pem", "host.key", "keyring")))
        me = replace(self.config.agent, listen=addresses[node], site=cluster.fleet.host(node).site)
        me = replace(me, state_dir=str(own), socket=str(own / "agent.sock"))
        self.config = replace(self.config, agent=me, security=security)

    def members(self) -> list[Member]:
        return [replace(member, address=self._addresses[member.node]) for member in super().members()]

    def note(self, kind: EventKind, text: str, subject: str = "") -> None:
        super().note(kind, text, subject)
        if kind is EventKind.ACTOR_RESTART:
            self.luc.simulation.failures.append((self.node, subject, OperationFailed(text)))


class Federation:
    """Every cell joins the first cell at once. From then on, let time pass only through `run` or `to`.

    `agents` has the agents that are up, by host.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.agents: dict[str, SimulatedAgent] = {}
        self.tunnels: dict[str, SimulatedTunnels] = {}
        self.networks: dict[str, SiteNetworks] = {}
        self._cluster = cluster
        self._addresses = {name: str(_ADDRESSES[number]) for number, name in enumerate(cluster.names, 1)}
        self._links: dict[str, SimulatedLink] = {}
        self._loop_owner = SimulatedAgent(cluster, cluster.names[0])
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="luc-sim-")))
            self._runner = stack.enter_context(self._loop_owner.runner())
            stack.callback(self._stop_controllers)
            self.run(self._join())
            self.close = stack.pop_all().close

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._runner.run(work)

    def to(self, at_s: float) -> None:
        self.run(asyncio.sleep(at_s - self._cluster.simulation.now_s))

    async def _join(self) -> None:
        for cell in self._cluster.cells:
            pki.create_authority(self._folder / "cells" / cell.name)
        primary, *others = (self._start(cell.names[0]) for cell in self._cluster.cells)
        for agent in others:
            await admission.join(agent, agent.sites, partial(admission.admit, primary, primary.sites))
        self._following = asyncio.create_task(self._follow_agents())
        await asyncio.sleep(RESTART_S)

    def _start(self, name: str) -> Any:
        """Returns the agent, which has only a part of `AgentComponents`."""
        agent: Any = _SiteAgent(self._cluster, name, self._folder, self._addresses)
        agent.share_loop(self._loop_owner)
        link = SimulatedLink(self._cluster.simulation.nodes[name], agent.cell.name, self._links)
        agent.sites.link = self._links[self._addresses[name]] = link
        if name not in self.tunnels:
            self.tunnels[name] = SimulatedTunnels(Endpoint(name, self._addresses[name], 7410))
        self.networks[name] = SiteNetworks(agent, agent.sites, self.tunnels[name])
        agent.controllers.start(self.networks[name])
        agent.start_cluster_controllers()
        self.agents[name] = agent
        return agent

    async def _follow_agents(self) -> None:
        nodes = self._cluster.simulation.nodes
        while True:
            for name, address in self._addresses.items():
                if name in self.agents and not self._links[address].alive:
                    self.agents.pop(name).controllers.close()
                    await self._links[address].close()
                if name not in self.agents and nodes[name].up:
                    self._start(name)
            await asyncio.sleep(RESTART_S)

    def _stop_controllers(self) -> None:
        for agent in self.agents.values():
            agent.controllers.close()
