"""Connects callers to hosts that they cannot dial.

1. Each host of a relayed cell stays attached to two relays, and sends heartbeats.
2. A caller asks a relay for the cell, or for one host of the cell.
3. The relay sends a ticket to an attached host, which opens a new connection with the ticket.
4. The relay splices both connections, and the two ends shake hands as on a direct connection.

A host also relays to the other hosts of its own cell, which a port forward does not reach.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from itertools import count
from math import inf
from typing import Annotated, Protocol

import msgspec
from msgspec.structs import replace

from lucos.common.clock import now_s
from lucos.common.errors import Busy, LucError, Refused, Unreachable
from lucos.common.streams import ByteStream, closed_after, closed_on_error, copy_stream
from lucos.common.tasks import race
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import Cell
from lucos.control.federation.link import LINK_OFFSET, Handler, Link, decode, start_service
from lucos.control.federation.routes import Relay
from lucos.model.host_port import at_port

ATTACH, CALL, ANSWER = "relay.attach", "relay.call", "relay.answer"
HEARTBEAT_S = 4.0
REPLY_S = 6.0
NEXT_ROUTE_S = 1.0
"""The head start of each route over the next route."""
RETURN_S = 6.0
"""Calls wait this long for a cell that has lost its attachment, as after a restart of either host."""
HOSTS_PER_CELL_MAX = 256
ALIVE = b"."


class Cells(Protocol):
    """What relays need of `Sites`."""

    link: Link
    name: str
    cells: dict[str, Cell]
    has_registry: bool

    @property
    def primary(self) -> str: ...

    def serve(self, service: str, handler: Handler) -> None: ...


class Heartbeat(msgspec.Struct, frozen=True, array_like=True):
    address: Annotated[str, msgspec.Meta(max_length=64)]
    has_registry: bool
    has_ca_key: bool


class Call(msgspec.Struct, frozen=True):
    """Without `address`, any host of the cell may answer."""

    cell: str
    address: str = ""


class Outcome(StrEnum):
    CONNECTED = "connected"
    ABSENT = "absent"
    UNKNOWN = "unknown"
    """Absent, but perhaps no port forward leads to this relay."""


class NotAttached(Unreachable):
    def __init__(self, outcome: Outcome) -> None:
        super().__init__("it is not connected to its relays")
        self.outcome = outcome


@dataclass
class _Attachment:
    stream: ByteStream
    host: Heartbeat


class Carrier:
    """One end of a spliced connection.

    A relay's error becomes a lost connection, so that it cannot pass for an answer of the other end.
    """

    def __init__(self, stream: ByteStream) -> None:
        self._stream, self.closed = stream, asyncio.Event()

    async def read(self) -> bytes:
        with suppress(LucError):
            return await self._stream.read()
        return b""

    async def write(self, data: bytes) -> None:
        try:
            await self._stream.write(data)
        except LucError:
            raise ConnectionResetError from None

    async def finish(self) -> None:
        await self._stream.finish()

    async def close(self) -> None:
        await self._stream.close()
        self.closed.set()


def own_address(agent: AgentContext) -> str:
    return at_port(agent.config.agent.listen, agent.config.agent.transport_port + LINK_OFFSET)


async def dial(sites: Cells, relay: Relay, service: str) -> ByteStream:
    if relay.site not in sites.cells:
        raise Unreachable(f"the site {relay.site} was removed")
    raw = await sites.link.connect(replace(sites.cells[relay.site], addresses=(relay.address,)))
    return await start_service(relay.site, raw, service)


async def call_through(sites: Cells, relay: Relay, call: Call) -> ByteStream:
    async with closed_on_error(await dial(sites, relay, CALL)) as stream, answer_within(3 * REPLY_S):
        await stream.write(msgspec.json.encode(call))
        if (outcome := decode(await stream.read(), Outcome)) is not Outcome.CONNECTED:
            raise NotAttached(outcome)
        return stream


@asynccontextmanager
async def answer_within(limit_s: float) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError:
        raise Unreachable("no answer") from None


class RelayServer:
    def __init__(self, agent: AgentContext, sites: Cells) -> None:
        self._agent, self._sites = agent, sites
        self._attached = defaultdict[str, list[_Attachment]](list)
        self._tickets: dict[tuple[str, bytes], asyncio.Future[ByteStream]] = {}
        self.started_s = -inf
        self._left_s: dict[str, float] = {}
        self._numbers = count()
        self._answers = Counter[str]()
        sites.serve(ATTACH, self._serve_attachment)
        sites.serve(CALL, self._serve_call)
        sites.serve(ANSWER, self._serve_answer)

    def streams_for(self, cell: str) -> int:
        """The streams that the cell has opened only for its callers, who must not use up its limit."""
        return len(self._attached.get(cell, ())) + self._answers[cell]

    def hosts_for(self, call: Call) -> list[_Attachment]:
        """Best first. Of two attachments of one host, the older is probably dead."""
        newest = {each.host.address: each for each in self._attached.get(call.cell, ())}
        found = (each for address, each in sorted(newest.items()) if call.address in ("", address))
        return sorted(found, key=lambda each: (not each.host.has_registry, not each.host.has_ca_key))

    async def connect(self, call: Call) -> ByteStream:
        """A new connection from an attached host."""
        ticket = b"%d" % next(self._numbers)
        answer = self._tickets[call.cell, ticket] = asyncio.Future[ByteStream]()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * REPLY_S):
                    await self._offer(call, ticket, answer)
        except BaseException:
            if answer.done():
                await answer.result().close()
            raise
        finally:
            self._tickets.pop((call.cell, ticket), None)
        if answer.done():
            return answer.result()
        is_reachable = self._attached or not self._sites.cells[self._sites.name].forwarded
        raise NotAttached(Outcome.ABSENT if is_reachable else Outcome.UNKNOWN)

    async def _offer(self, call: Call, ticket: bytes, answer: asyncio.Future[ByteStream]) -> None:
        """Send the ticket to one host after another, also to hosts that attach meanwhile."""
        asked: list[_Attachment] = []
        while not answer.done():
            hosts = self.hosts_for(call)
            if not hosts and now_s() >= self._left_s.get(call.cell, self.started_s) + RETURN_S:
                return
            if host := next((each for each in hosts if each not in asked), None):
                asked.append(host)
                with suppress(Unreachable):
                    await host.stream.write(ticket)
            await asyncio.wait([answer], timeout=NEXT_ROUTE_S)

    async def _serve_answer(self, peer: str, stream: ByteStream) -> None:
        async with answer_within(REPLY_S):
            ticket = await stream.read()
        if (answer := self._tickets.pop((peer, ticket), None)) is None:
            raise Refused("the caller has left")
        answer.set_result(carrier := Carrier(stream))
        self._answers[peer] += 1
        try:
            await carrier.closed.wait()
        finally:
            self._answers[peer] -= 1

    async def _serve_attachment(self, peer: str, stream: ByteStream) -> None:
        async def heartbeat() -> Heartbeat:
            async with answer_within(HEARTBEAT_S + REPLY_S):
                host = decode(await stream.read(), Heartbeat)
                await stream.write(ALIVE)
                return host

        attachment, attached = _Attachment(stream, await heartbeat()), self._attached[peer]
        if len(attached) >= HOSTS_PER_CELL_MAX:
            raise Busy(f"{self._agent.node} relays for {HOSTS_PER_CELL_MAX} hosts of {peer} already")
        attached.append(attachment)
        try:
            while True:
                attachment.host = await heartbeat()
        finally:
            attached.remove(attachment)
            self._left_s[peer] = now_s()
            await stream.close()

    async def _serve_call(self, peer: str, stream: ByteStream) -> None:
        async with answer_within(REPLY_S):
            call = decode(await stream.read(), Call)
        if call == Call(self._sites.name, own_address(self._agent)):
            await stream.write(msgspec.json.encode(Outcome.CONNECTED))
            await self._sites.link.accept_over(Carrier(stream))
            return
        try:
            if peer != self._sites.name and self._is_for_own_host(call):
                target = await call_through(self._sites, Relay(call.cell, call.address), call)
            else:
                target = await self.connect(call)
        except NotAttached as error:
            await stream.write(msgspec.json.encode(error.outcome))
            return
        async with closed_after(target):
            await stream.write(msgspec.json.encode(Outcome.CONNECTED))
            with suppress(LucError, OSError):
                await race(copy_stream(stream.read, target.write), copy_stream(target.read, stream.write))

    def _is_for_own_host(self, call: Call) -> bool:
        own = (at_port(host.address, host.transport_port + LINK_OFFSET) for host in self._agent.members())
        return call.cell == self._sites.name and call.address in own
