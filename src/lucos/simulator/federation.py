"""Joins the cells of a simulated cluster, and runs the daemon's cluster controllers on every host."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.actors.simulated import SimulatedNode
from lucos.cluster import pki
from lucos.common.errors import LucError
from lucos.common.streams import ByteStream
from lucos.control.config import Security
from lucos.control.federation.directory import Cell, Entry, endpoint
from lucos.control.federation.link import Ends, Handler, decode, unreachable
from lucos.control.federation.service import Sites
from lucos.networks.encryption import Endpoint
from lucos.overlay import Member
from lucos.simulator.adapters import SimulatedTunnels
from lucos.simulator.agent import SimulatedAgent, config_of, with_files
from lucos.simulator.cluster import SimulatedCluster
from lucos.sites import admission
from lucos.sites.networks.controller import SiteNetworks
from lucos.sites.tls_link import CONNECT_S, NEXT_ADDRESS_S, SILENT_MAX_S

RESTART_S = 1.0
"""The controllers of an agent stop and start at most this long after its actors."""
_ADDRESSES = IPv4Network("198.18.0.0/15")
T = TypeVar("T")

HANDSHAKE_ROUND_TRIPS = 3
"""TCP, the exchange of directory entries, and TLS 1.3."""


class _SiteAgent(SimulatedAgent):
    """`folder` has a folder with the CA of each cell, which only voters use."""

    strict = True

    def __init__(self, cluster: SimulatedCluster, node: str, folder: Path, addresses: dict[str, str]) -> None:
        self._addresses = addresses
        cell, own = cluster.cell_of[node], folder / "hosts" / node
        own.mkdir(parents=True, exist_ok=True)
        is_voter = cell.registry.quorum and node in cell.registry.quorum.voters
        keys = folder / "cells" / cell.name if is_voter else own
        security = Security(*(str(keys / name) for name in ("ca.pem", "host.pem", "host.key", "keyring")))
        site = cluster.fleet.host(node).site
        config = with_files(config_of(cluster, node), own, security, listen=addresses[node], site=site)
        super().__init__(cluster, node, config=config)

    def members(self) -> list[Member]:
        return [replace(member, address=self._addresses[member.node]) for member in super().members()]


class Wan:
    """The routers between cells. The sets may change at any time, and each pair is (caller, target).

    `hidden` cells are behind NAT. A `firewalled` caller needs a relay. A `one_way` caller has no route.
    """

    def __init__(self, hidden: Iterable[str]) -> None:
        self.hidden = set(hidden)
        self.firewalled: set[tuple[str, str]] = set()
        self.one_way: set[tuple[str, str]] = set()
        self.links: dict[str, SimulatedLink] = {}  # by IP address
        self.resets = Counter[str]()

    def reset_router(self, cell: str) -> None:
        """Silence the cell's open connections, as a new public address does."""
        self.resets[cell] += 1

    def admits(self, caller: str, target: str) -> bool:
        blocked = target in self.hidden or (caller, target) in self.firewalled | self.one_way
        return caller == target or not blocked


# The site link on the simulated network. The handshake takes its time, and trusts the peer's name.
class SimulatedLink:
    """The `Link` of one run of an agent of `cell`."""

    def __init__(self, node: SimulatedNode, cell: str, sites: Sites, wan: Wan) -> None:
        self._node, self._generation = node, node.generation
        self._network = node.simulation.network
        self._cell, self._sites, self._wan = cell, sites, wan
        self._accept: Handler | None = None
        self.resolved: dict[str, str] = {}
        self._serving: dict[asyncio.Future[None], None] = {}

    @property
    def alive(self) -> bool:
        return self._node.up and self._node.generation == self._generation

    async def listen(self, accept: Handler) -> None:
        self._accept = accept

    async def connect(self, cell: Cell) -> ByteStream:
        for address in cell.addresses:
            peer = self._wan.links.get(endpoint(address)[0])
            if peer and (accept := peer._accept) and self._reaches(peer):
                await asyncio.sleep(
                    HANDSHAKE_ROUND_TRIPS * self._network.rtt_s(self._node.name, peer._node.name)
                )
                await self._identify(peer)
                caller = await peer._identify(self)
                connected = partial(self._still_reaches, peer, self._resets(peer))
                near, far = (_Stream(end._node, connected) for end in (self, peer))
                near.other, far.other = far, near
                near.ends = Ends(self._node.name, address)
                far.ends = Ends(address, "router" if self._cell in self._wan.hidden else self._node.name)
                peer._serving[serving := asyncio.ensure_future(accept(caller, far))] = None
                serving.add_done_callback(peer._serving.pop)
                return near
            await asyncio.sleep(NEXT_ADDRESS_S)
        await asyncio.sleep(CONNECT_S)
        raise unreachable(cell.name, "no answer")

    async def connect_over(self, carrier: ByteStream, cell: Cell) -> ByteStream:
        async with asyncio.timeout(CONNECT_S):
            if (self._cell, cell.name) not in self._wan.one_way:
                await carrier.write(msgspec.json.encode(self._sites.entries[self._cell]))
            await self._sites.identify(decode(await carrier.read(), Entry))
        return carrier

    async def accept_over(self, carrier: ByteStream) -> None:
        with suppress(OSError, LucError):
            peer = await self._sites.identify(decode(await carrier.read(), Entry))
            await carrier.write(msgspec.json.encode(self._sites.entries[self._cell]))
            if self._accept:
                await self._accept(peer.name, carrier)

    async def _identify(self, peer: SimulatedLink) -> str:
        """Returns the peer's name on the link, which differs for a removed cell."""
        entry = peer._sites.entries.get(peer._cell)
        if entry and entry != self._sites.entries.get(peer._cell):
            with suppress(LucError):
                return (await self._sites.identify(entry)).name
        return peer._cell

    async def close(self) -> None:
        self._accept = None
        for serving in self._serving:
            serving.cancel()

    def _reaches(self, peer: SimulatedLink) -> bool:
        routed = self._network.connects(self._node.name, peer._node.name)
        return self.alive and peer.alive and routed and self._wan.admits(self._cell, peer._cell)

    def _resets(self, peer: SimulatedLink) -> int:
        return self._wan.resets[self._cell] + self._wan.resets[peer._cell]

    def _still_reaches(self, peer: SimulatedLink, resets: int) -> bool:
        return self._reaches(peer) and resets == self._resets(peer)


class _Stream:
    """One end of a connection. After a write has met a cut or a dead peer, it is silent and then breaks."""

    other: _Stream
    ends: Ends

    def __init__(self, node: SimulatedNode, connected: Callable[[], bool]) -> None:
        self._node, self._connected = node, connected
        self._incoming = asyncio.Queue[tuple[float, bytes]]()  # with the time of arrival
        self._silent = self._ended = False

    async def read(self) -> bytes:
        if self._ended:
            return b""
        arrival_s, data = await self._incoming.get()
        await asyncio.sleep(arrival_s - self._node.simulation.now_s)
        self._ended = not data
        return data

    async def write(self, data: bytes) -> None:
        if not (self._silent or self._connected()):
            self._silent = True
            for end in (self, self.other):
                asyncio.get_running_loop().call_later(SILENT_MAX_S, end._incoming.put_nowait, (0.0, b""))
        if not self._silent:
            simulation, there = self._node.simulation, self.other._node
            simulation.messages_sent += 1
            there.messages += 1
            one_way_s = simulation.network.rtt_s(self._node.name, there.name) / 2
            self.other._incoming.put_nowait((simulation.now_s + one_way_s, data))

    async def finish(self) -> None:
        await self.write(b"")
        self._silent = True

    async def close(self) -> None:
        await self.finish()
        self._incoming.put_nowait((0.0, b""))


class Federation:
    """Every cell joins the first cell at once. From then on, let time pass only through `run` or `to`.

    `agents` has the agents that are up, by host.
    """

    def __init__(self, cluster: SimulatedCluster, hidden: Iterable[str] = ()) -> None:
        self.wan = Wan(hidden)
        self.agents: dict[str, SimulatedAgent] = {}
        self.tunnels: dict[str, SimulatedTunnels] = {}
        self.networks: dict[str, SiteNetworks] = {}
        self._cluster = cluster
        self._addresses = {name: str(_ADDRESSES[number]) for number, name in enumerate(cluster.names, 1)}
        self._loop_owner = SimulatedAgent(cluster, cluster.names[0])
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="luc-sim-")))
            self._runner = stack.enter_context(self._loop_owner.runtime.runner())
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
            propose = partial(admission.admit, primary, primary.sites)
            await admission.join(agent, agent.sites, propose, hidden=agent.cell.name in self.wan.hidden)
        self._following = asyncio.create_task(self._follow_agents())
        await asyncio.sleep(RESTART_S)

    def _start(self, name: str) -> SimulatedAgent:
        agent = _SiteAgent(self._cluster, name, self._folder, self._addresses)
        agent.runtime.share_loop(self._loop_owner.runtime)
        link = SimulatedLink(self._cluster.simulation.nodes[name], agent.cell.name, agent.sites, self.wan)
        agent.sites.link = self.wan.links[self._addresses[name]] = link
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
                if name in self.agents and not self.wan.links[address].alive:
                    agent = self.agents.pop(name)
                    agent.controllers.close()
                    await agent.sites.close()
                if name not in self.agents and nodes[name].up:
                    self._start(name)
            await asyncio.sleep(RESTART_S)

    def _stop_controllers(self) -> None:
        for agent in self.agents.values():
            agent.controllers.close()
