"""The site link on the simulated network. The handshake takes its time, and trusts the peer's name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from lucos.actors.simulated import SimulatedNode
from lucos.control.federation.directory import Cell, endpoint
from lucos.control.federation.link import Handler, unreachable
from lucos.control.streams import ByteStream
from lucos.sites.tls_link import CONNECT_S, NEXT_ADDRESS_S, SILENT_MAX_S

HANDSHAKE_ROUND_TRIPS = 3
"""TCP, the exchange of directory entries, and TLS 1.3."""


class SimulatedLink:
    """The `Link` of one run of an agent of `cell`. All hosts share `links`, which is keyed by IP address."""

    def __init__(self, node: SimulatedNode, cell: str, links: dict[str, SimulatedLink]) -> None:
        self._node, self._generation = node, node.generation
        self._network = node.simulation.network
        self._cell, self._links = cell, links
        self._accept: Handler | None = None
        self._serving: dict[asyncio.Future[None], None] = {}

    @property
    def alive(self) -> bool:
        return self._node.up and self._node.generation == self._generation

    async def listen(self, accept: Handler) -> None:
        self._accept = accept

    async def connect(self, cell: Cell) -> ByteStream:
        for address in cell.addresses:
            peer = self._links.get(endpoint(address)[0])
            if peer and (accept := peer._accept) and self._reaches(peer):
                await asyncio.sleep(
                    HANDSHAKE_ROUND_TRIPS * self._network.rtt_s(self._node.name, peer._node.name)
                )
                near, far = (_Stream(end._node, partial(self._reaches, peer)) for end in (self, peer))
                near.other, far.other = far, near
                peer._serving[serving := asyncio.ensure_future(accept(self._cell, far))] = None
                serving.add_done_callback(peer._serving.pop)
                return near
            await asyncio.sleep(NEXT_ADDRESS_S)
        await asyncio.sleep(CONNECT_S)
        raise unreachable(cell.name, "no answer")

    async def close(self) -> None:
        self._accept = None
        for serving in self._serving:
            serving.cancel()

    def _reaches(self, peer: SimulatedLink) -> bool:
        return self.alive and peer.alive and self._network.connects(self._node.name, peer._node.name)


class _Stream:
    """One end of a connection. After a write has met a cut or a dead peer, it is silent and then breaks."""

    other: _Stream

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
