"""Finds a route to another cell, and keeps this host attached to its relays."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.backoff import Backoff
from lucos.common.clock import now_s, rng
from lucos.common.errors import LucError, Unreachable
from lucos.common.streams import ByteStream, closed_after, closed_on_error
from lucos.common.tasks import Tasks, cancel_and_wait, running
from lucos.control.agent import AgentContext
from lucos.control.federation import relay as protocol
from lucos.control.federation import routes
from lucos.control.federation.directory import Cell
from lucos.control.federation.link import RELAY_LOST, first_of, reason_of, unreachable
from lucos.control.federation.relay import Call, Carrier, Cells, NotAttached, Outcome, RelayServer
from lucos.control.federation.routes import Relay

RETRIES, SPARE_RETRIES = Backoff(0.5, 4.0), Backoff(0.5, 30.0)
"""The pauses without any relay, and with one."""
LINGER_S = 900.0
"""A host stays attached this long after its cell needs no relay, until all cells have its new entry."""
PREFER_S = 60.0
"""How long the route that has worked goes before better routes."""
CALLS_MAX = 1024
_DIRECT = Relay("", "")
_TUNNEL_PREFIXES = ("198.18.", "198.19.")
"""Only its own cell can dial a host that has joined with `--nat`."""


class _RelayFailed(Unreachable):
    pass


class Router:
    """`attached` has the relays that answer this host's heartbeats, and `failing` the errors of others."""

    def __init__(self, agent: AgentContext, sites: Cells) -> None:
        self._agent, self._sites = agent, sites
        self.server = RelayServer(agent, sites)
        self.attached: list[Relay] = []
        self.failing: dict[Relay, str] = {}
        self._attaching: dict[Relay, asyncio.Task[None]] = {}
        self._tasks = Tasks()
        self._needed_until_s = -inf
        self._preferred: dict[str, tuple[Relay, float]] = {}

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        self._attaching.clear()

    def _candidates(self, name: str) -> list[Relay]:
        sites = routes.relay_sites(self._sites.cells, self._sites.primary, name)
        return routes.candidates(sites, name, self._sites.name, self.attached)

    # --- calling ------------------------------------------------------------------------------------------

    async def dial(self, cell: Cell, address: str = "") -> ByteStream:
        """Connect without a relay."""
        addresses = (address,) if address else routes.addresses_of(cell, self._sites.name, self.attached)
        return await self._sites.link.connect(replace(cell, addresses=addresses))

    async def connect(self, cell: Cell, address: str = "") -> ByteStream:
        call = Call(cell.name, address)
        if (found := self._routes(cell, call)) == [_DIRECT]:
            return await self.dial(cell, address)
        attempts: dict[Relay, Callable[[], Awaitable[ByteStream]]] = {
            route: partial(self._connect_by, route, cell, call) for route in found
        }
        errors: dict[Relay, Exception] = {}
        if not (first := await first_of(attempts, protocol.NEXT_ROUTE_S, errors)):
            raise unreachable(cell.name, _diagnosis(cell, errors))
        route, stream = first
        if route != found[0]:
            self._preferred[cell.name] = route, now_s() + PREFER_S
        return stream

    def _routes(self, cell: Cell, call: Call) -> list[Relay]:
        is_private = cell.hidden or (call.address and routes.is_behind_forward(cell, self.attached))
        found = [] if is_private else [_DIRECT]
        if call.address and (cell.forwarded or call.address.startswith(_TUNNEL_PREFIXES)):
            found += routes.candidates([cell], cell.name, self._sites.name, self.attached)
        if cell.relayed:
            found += sorted(self._candidates(cell.name), key=lambda relay: relay.site != self._sites.name)
            if self.server.hosts_for(call):
                found.insert(0, self._here)
        preferred, until_s = self._preferred.get(cell.name, (None, -inf))
        return sorted(found, key=lambda route: route != preferred) if now_s() < until_s else found

    @property
    def _here(self) -> Relay:
        return Relay(self._sites.name, protocol.own_address(self._agent))

    async def _connect_by(self, route: Relay, cell: Cell, call: Call) -> ByteStream:
        if route == _DIRECT:
            return await self.dial(cell, call.address)
        try:
            if route == self._here:
                stream = await self.server.connect(call)
            else:
                stream = await protocol.call_through(self._sites, route, call)
        except NotAttached:
            raise
        except LucError as error:
            raise _RelayFailed(f"{route.site}, {reason_of(error)}") from None
        async with closed_on_error(Carrier(stream)) as carrier:
            return await self._sites.link.connect_over(carrier, cell)

    # --- being called -------------------------------------------------------------------------------------

    def adjust(self) -> None:
        """Attach to the relays that the directory and the failures call for, and leave the others."""
        own = self._sites.cells.get(self._sites.name)
        self._needed_until_s = inf if own and own.relayed else min(self._needed_until_s, now_s() + LINGER_S)
        candidates = self._candidates(self._sites.name) if now_s() < self._needed_until_s else []
        wanted = routes.wanted(candidates, self.failing, self.attached)
        is_settled = all(relay in self.attached or relay in self.failing for relay in wanted)
        for relay in [*self._attaching]:
            if relay not in wanted and (is_settled or relay not in self.attached):
                self._attaching.pop(relay).cancel()
                self.failing.pop(relay, None)
        for relay in wanted:
            if relay not in self._attaching:
                self._attaching[relay] = self._tasks.spawn(self._stay_attached(relay))

    async def _stay_attached(self, relay: Relay) -> None:
        pause_s = 0.0
        while True:
            try:
                await self._attach(relay)
            except LucError as error:
                # A lost connection is retried before the relay counts as failing: the router may be new.
                if relay in self.attached:
                    pause_s = 0.0
                else:
                    self.failing[relay] = reason_of(error)
            finally:
                self.attached = [other for other in self.attached if other != relay]
            if relay in self.failing:
                self.adjust()
            pause_s = (SPARE_RETRIES if self.attached else RETRIES).after(pause_s)
            until_s = now_s() + pause_s
            await asyncio.sleep(min(pause_s, RETRIES.max_s) * rng().uniform(0.5, 1.0))
            while self.attached and now_s() < until_s:
                await asyncio.sleep(RETRIES.first_s)

    async def _attach(self, relay: Relay) -> None:
        stream = await protocol.dial(self._sites, relay, protocol.ATTACH)
        calls = Tasks()
        async with closed_on_error(stream), running(self._send_heartbeats(stream)):
            while True:
                async with protocol.answer_within(protocol.HEARTBEAT_S + protocol.REPLY_S):
                    if not (ticket := await stream.read()):
                        raise Unreachable("it hung up")
                if relay not in self.attached:
                    self.attached.append(relay)
                    self.failing.pop(relay, None)
                    self.adjust()
                if ticket != protocol.ALIVE and len(calls) < CALLS_MAX:
                    calls.add(call := self._tasks.spawn(self._answer(relay, ticket)))
                    call.add_done_callback(calls.discard)

    async def _send_heartbeats(self, stream: ByteStream) -> None:
        ca_key = Path(self._agent.config.security.ca).with_name("ca.key")
        while True:
            heartbeat = protocol.Heartbeat(self._here.address, self._sites.has_registry, ca_key.exists())
            await stream.write(msgspec.json.encode(heartbeat))
            await asyncio.sleep(protocol.HEARTBEAT_S)

    async def _answer(self, relay: Relay, ticket: bytes) -> None:
        with suppress(LucError):
            async with closed_after(await protocol.dial(self._sites, relay, protocol.ANSWER)) as stream:
                await stream.write(ticket)
                await self._sites.link.accept_over(Carrier(stream))


def _diagnosis(cell: Cell, errors: dict[Relay, Exception]) -> str:
    """A cell that runs would have attached to any relay that answers."""
    direct = errors.pop(_DIRECT, None)
    failed = [error for error in errors.values() if isinstance(error, _RelayFailed)]
    absent = [error for error in errors.values() if isinstance(error, NotAttached)]
    handshakes = [error for error in errors.values() if error not in (*failed, *absent)]
    if handshakes:
        return reason_of(handshakes[0])
    if cell.relayed and failed and all(error.outcome is Outcome.UNKNOWN for error in absent):
        return f"{RELAY_LOST} ({failed[0].message})"
    if error := direct or next(iter([*absent, *failed]), None):
        return reason_of(error)
    return f"{RELAY_LOST} (all sites are behind NAT)"
