"""How WireGuard's datagrams travel between two hosts that know each other by aliases.

1. One host is the *caller*. The other sets no endpoint: WireGuard answers to where the caller last sent from.
2. If the other host is reachable, the caller sends UDP to it. Keepalives hold the NAT open.
3. Otherwise, or without a handshake, both agents carry the datagrams over a stream of the site link.
4. The caller replaces a stream that ends or falls silent.
5. The caller tries some handshake messages by UDP first, and returns to UDP if one is answered.

The datagrams stay encrypted from host to host.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import closing, suppress
from functools import partial
from math import inf
from struct import Struct
from typing import Any, Protocol

from lucos.common.backoff import Backoff
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import Busy, LucError, Unreachable
from lucos.common.frames import Framing
from lucos.common.streams import ByteStream, closed_after
from lucos.common.tasks import race
from lucos.control.federation.link import LINK_OFFSET
from lucos.control.federation.service import CALL_S, Sites
from lucos.model.host_port import at_port
from lucos.networks.encryption import Keys
from lucos.sites.networks.peers import Peers, Route

DATAGRAMS = "networks.datagrams"
LOOPBACK = "127.0.0.1"
SETUP_S = 0.5
"""The other host's head start to install its peer. WireGuard repeats a lost handshake only after 5 s."""
CHECK_S = 12.0
SESSION_S = 180.0
"""WireGuard rejects older session keys. Keepalives renew them after two minutes."""
HEARTBEAT_S, SILENT_MAX_S = 4.0, 15.0
PROBE_S, PROBE_EVERY_S = 0.5, 60.0
WINDOW_BYTES, BULK_BYTES = 384 * 1024, 512
"""Beyond the window, bulk datagrams are dropped. The buffers of TCP and relays would hold seconds of them."""
RETRIES = Backoff(1.0, 8.0)

_FRAMES = Framing(Struct("!H"))
_COUNT_BYTES = 8  # shorter than any datagram of WireGuard
_HANDSHAKE_TYPES = (b"\x01", b"\x02")

Probe = Callable[[list[bytes]], Awaitable[bool]]


class Datagrams(Protocol):
    port: int

    async def receive(self) -> list[bytes]: ...

    def send(self, datagram: bytes) -> None: ...

    def close(self) -> None: ...


class Tunnels(Protocol):
    keys: Keys

    def wake(self) -> None: ...

    async def handshakes(self) -> dict[bytes, float]: ...

    async def missing_firewall_rule(self) -> str: ...

    def open_udp(self, address: str, port: int, /) -> Datagrams: ...


def has_session(handshakes_s: dict[bytes, float], public_key: bytes) -> bool:
    return unix_s() < handshakes_s.get(public_key, -inf) + SESSION_S


class Pipe:
    """Copies datagrams between a device and a stream. Each write ends with the count of received bytes."""

    def __init__(self, stream: ByteStream, device: Datagrams) -> None:
        self._stream, self._device = stream, device
        self._sent_bytes = self._confirmed_bytes = self._received_bytes = self._reported_bytes = 0
        self._writing = asyncio.Lock()

    async def run(self, probe: Probe | None = None) -> None:
        """Returns when the stream ends or `probe` succeeds. Raises `LucError`s."""
        await race(self._send(probe), self._receive())

    async def _send(self, probe: Probe | None) -> None:
        while True:
            batch = []
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S):
                    batch = await self._device.receive()
            if probe and await probe(batch):
                return
            if self._sent_bytes > self._confirmed_bytes + WINDOW_BYTES:
                batch = [datagram for datagram in batch if len(datagram) < BULK_BYTES]
            self._sent_bytes += sum(map(len, batch))
            await self._write(batch)

    async def _write(self, batch: list[bytes]) -> None:
        async with self._writing:
            self._reported_bytes = self._received_bytes
            frames = (*batch, self._reported_bytes.to_bytes(_COUNT_BYTES))
            await self._stream.write(b"".join(map(_FRAMES.encode, frames)))

    async def _receive(self) -> None:
        buffer = bytearray()
        while frame := await _FRAMES.receive(self._read, buffer):
            if len(frame.body) == _COUNT_BYTES:
                self._confirmed_bytes = int.from_bytes(frame.body)
            else:
                self._received_bytes += len(frame.body)
                self._device.send(frame.body)

    async def _read(self) -> bytes:
        await asyncio.sleep(0)  # a flood must not starve other tasks
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENT_MAX_S):
                if self._received_bytes > self._reported_bytes + WINDOW_BYTES // 8:
                    await self._write([])
                return await self._stream.read()
        raise Unreachable(f"the site link was silent for {SILENT_MAX_S:g} s")


class Caller:
    """Chooses the `endpoint` of one peer, and calls `changed` after each choice.

    `direct` has the UDP addresses that may lead to the peer. `error` says why there is no stream.
    """

    def __init__(
        self,
        tunnels: Tunnels,
        direct: Iterable[tuple[str, int]],
        connect: Callable[[], Awaitable[ByteStream]],
        connected: Callable[[], Awaitable[bool]],
        changed: Callable[[], None],
    ) -> None:
        self._tunnels, self._direct = tunnels, deque(direct)
        self._connect, self._connected, self._changed = connect, connected, changed
        self._probed_s = -inf
        self._udp_works = False
        self.endpoint: tuple[str, int] | None = None
        self.error = ""

    @property
    def carries(self) -> bool:
        return self.endpoint is not None and self.endpoint[0] == LOOPBACK

    async def run(self) -> None:
        """Continues on the path of an earlier agent, if `endpoint` is set."""
        await asyncio.sleep(SETUP_S)
        if self.endpoint and self.endpoint in self._direct:
            self._direct.rotate(-self._direct.index(self.endpoint))
        self._udp_works = bool(self._direct) and not self.carries
        while True:
            try:
                await (self._use_udp() if self._udp_works else self._use_link())
            except OSError as error:
                self.error = str(error)
                await asyncio.sleep(CHECK_S)

    async def _use_udp(self) -> None:
        self._choose(self._direct[0])
        await asyncio.sleep(CHECK_S)
        self._udp_works = await self._connected()

    async def _use_link(self) -> None:
        retry_s = 0.0
        with closing(self._tunnels.open_udp(LOOPBACK, self._tunnels.keys.me.port)) as device:
            while not self._udp_works:
                await asyncio.sleep(retry_s)
                started_s = now_s()
                try:
                    await self._use_stream(device)
                except LucError as error:
                    self.error = error.message
                retry_s = RETRIES.after(retry_s) if now_s() < started_s + SILENT_MAX_S else 0.0

    async def _use_stream(self, device: Datagrams) -> None:
        """During a cut the endpoint stays, so that UDP can resume without the agents."""
        if await self._udp_resumed():
            return
        async with closed_after(await self._connect()) as stream:
            if not await self._udp_resumed():
                await stream.write(self._tunnels.keys.public_key)
                self._choose((LOOPBACK, device.port))
                await Pipe(stream, device).run(self._probe)

    async def _udp_resumed(self) -> bool:
        self._udp_works = bool(self._direct) and not self.carries and await self._connected()
        return self._udp_works

    async def _probe(self, batch: list[bytes]) -> bool:
        """WireGuard answers either message of a handshake, and ignores its second copy."""
        if not self._direct or now_s() < self._probed_s + PROBE_EVERY_S:
            return False
        if handshakes := [datagram for datagram in batch if datagram.startswith(_HANDSHAKE_TYPES)]:
            self._probed_s = now_s()
            self._direct.rotate()
            with suppress(OSError), closing(self._tunnels.open_udp(*self._direct[0])) as udp:
                udp.send(handshakes[-1])
                async with asyncio.timeout(PROBE_S):
                    self._udp_works = bool(await udp.receive())
        return self._udp_works

    def _choose(self, endpoint: tuple[str, int]) -> None:
        self.error = ""
        if endpoint != self.endpoint:
            self.endpoint = endpoint
            self._changed()


class Callee:
    """Serves the streams of one caller. They share a socket, so that WireGuard's endpoint stays valid."""

    def __init__(self, device: Datagrams) -> None:
        self._device = device
        self._replaced = asyncio.Event()
        self.busy = asyncio.Lock()

    async def serve(self, stream: ByteStream) -> None:
        """Returns also when the next stream arrives."""
        self._replaced.set()
        self._replaced = replaced = asyncio.Event()
        async with self.busy:
            await race(replaced.wait(), Pipe(stream, self._device).run())

    async def run(self) -> None:
        """Hold the socket until cancelled."""
        with closing(self._device):
            try:
                await asyncio.Future()
            finally:
                self._replaced.set()
                async with self.busy:
                    pass


class Paths:
    """The paths to all peers with aliases. `changed` is called when an endpoint changes."""

    def __init__(
        self,
        sites: Sites,
        tunnels: Tunnels,
        peers: Peers,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        changed: Callable[[], None],
    ) -> None:
        self._sites, self._tunnels, self._peers = sites, tunnels, peers
        self._spawn, self._changed = spawn, changed
        self._callers: dict[Route, tuple[Caller, asyncio.Task[None]]] = {}
        self._callees: dict[str, tuple[Callee, asyncio.Task[None]]] = {}
        self._handshakes_s: dict[bytes, float] = {}

    def start(self) -> None:
        self._sites.serve(DATAGRAMS, self._accept)

    def update(self) -> dict[str, tuple[str, int] | None]:
        """Follow the peers. Returns the endpoints, by alias."""
        if not self._sites.federated:  # the registry has not answered since the agent's start
            return {at: peer.endpoint for at, peer in self._tunnels.keys.foreign.items()}
        routes = {*self._peers.routes()}
        for route in sorted(self._callers.keys() - routes):
            self._callers.pop(route)[1].cancel()
        for route in sorted(routes - self._callers.keys()):
            self._start_caller(route)
        for address in sorted(self._callees.keys() - self._peers.known.peers.keys()):
            self._callees.pop(address)[1].cancel()
        return {route.address: caller.endpoint for route, (caller, _) in self._callers.items()}

    def _start_caller(self, route: Route) -> None:
        connect, connected = partial(self._connect, route), partial(self._has_session, route.public_key)
        caller = Caller(self._tunnels, route.direct, connect, connected, self._changed)
        if (
            before := self._tunnels.keys.foreign.get(route.address)
        ) and before.public_key == route.public_key:
            caller.endpoint = before.endpoint
        self._callers[route] = caller, self._spawn(caller.run())

    async def _has_session(self, public_key: bytes) -> bool:
        if not has_session(self._handshakes_s, public_key):
            with suppress(LucError):
                self._handshakes_s = await self._tunnels.handshakes()
        return has_session(self._handshakes_s, public_key)

    async def _connect(self, route: Route) -> ByteStream:
        if (host := self._peers.known.listed.get(route.cell, {}).get(route.address)) is None:
            raise Busy("its site no longer lists it")
        return await self._sites.open(route.cell, DATAGRAMS, at_port(host.address, host.port + LINK_OFFSET))

    async def _accept(self, cell: str, stream: ByteStream) -> None:
        async with asyncio.timeout(CALL_S):
            address = self._peers.address_with(cell, await stream.read())
        if not self._peers.peer(cell, address):
            raise Busy("it has not yet reached this host in turn")
        if address not in self._callees:
            callee = Callee(self._tunnels.open_udp(LOOPBACK, self._tunnels.keys.me.port))
            self._callees[address] = callee, self._spawn(callee.run())
        await self._callees[address][0].serve(stream)

    # --- luc doctor ---------------------------------------------------------------------------------------

    def _calls(self, address: str) -> list[tuple[Route, Caller]]:
        return [(route, caller) for route, (caller, _) in self._callers.items() if route.address == address]

    def carries(self, address: str) -> bool:
        serves = address in self._callees and self._callees[address][0].busy.locked()
        return serves or any(caller.carries for _, caller in self._calls(address))

    def error(self, address: str) -> str:
        return next((caller.error for _, caller in self._calls(address)), "")

    def blocked(self, address: str) -> tuple[str, int] | None:
        """A UDP address that should lead to the peer, and does not."""
        return next(
            (to for route, caller in self._calls(address) if caller.carries for to in route.direct), None
        )
