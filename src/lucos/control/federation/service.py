"""A host's cache of the directory, and the services that agents of different cells offer each other."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import lru_cache, partial
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from lucos.actors import Message, address
from lucos.actors.ports import Record, RegistryGet
from lucos.common.clock import now_s
from lucos.common.errors import Busy, LucError, Refused, UnknownObject, Unreachable
from lucos.common.jsonlines import defect
from lucos.common.plain import listed
from lucos.common.streams import ByteStream, closed_after
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.control.federation.directory import (
    DIRECTORY,
    ENTRIES,
    Cell,
    Directory,
    Entry,
    newest,
    record_name,
    replaced_name,
)
from lucos.control.federation.link import (
    LINK_OFFSET,
    UNKNOWN_THERE,
    FramedStream,
    Handler,
    Link,
    read_message,
    site_timeout,
    start_service,
    unreachable,
)
from lucos.control.federation.relay import CALL, own_address
from lucos.control.federation.resumption import RESUME, STREAMS_PER_CELL_MAX, Resumption
from lucos.control.federation.router import Router
from lucos.control.federation.summary import CONFIRMED, OUTAGES, SUMMARIES
from lucos.networks.allotments import CELLS_MAX
from lucos.registry.client import ask

RETRY_S = 2.0
POLL_S = 30.0
CALL_S = 10.0
REQUEST_S = 120.0
_REMOVED = "#"
"""On the link, the name of a removed cell is this prefix and its number."""

T = TypeVar("T")
OpenLink = Callable[
    [AgentContext, Callable[[], Entry], Callable[[Entry], Awaitable[Cell]], Callable[[], bool]], Link
]

log = logging.getLogger("lucos.sites")

SITES = "sites"


def removed_name(number: int) -> str:
    return f"{_REMOVED}{number}"


@lru_cache(maxsize=2 * CELLS_MAX)
def _decoded(key: str, value: bytes) -> tuple[Cell, Entry]:
    """A change of the directory leaves most entries as they were."""
    entry = ENTRIES.value(Record(key, value, 0))
    return entry.cell, entry


class Sites:
    """With one cell there is no directory, and no port is open.

    `on_contact` runs on one host after a periodic exchange with a cell. `on_admit` runs on the host that
    admits a cell. Its result goes to the new cell's `on_joined` of the same key, which returns text for the
    user. Both run again when a join is resumed. A removed cell may use only the services `open_to_removed`.
    `on_refused` runs when it asks for another one.
    """

    def __init__(self, agent: AgentContext, open_link: OpenLink) -> None:
        self._agent = agent
        self.link: Link = open_link(
            agent, lambda: self.entries[self.name], self.identify, lambda: self.has_registry
        )
        self.has_registry = True
        self.name = ""
        self.directory = Directory("", "", {})
        self.entries: dict[str, Entry] = {}
        self.cells: dict[str, Cell] = {}
        self.on_contact: list[Callable[[str], Awaitable[None]]] = []
        self.on_admit: dict[str, Callable[[Cell], Awaitable[bytes]]] = {}
        self.on_joined: dict[str, Callable[[bytes], Awaitable[str]]] = {}
        self.open_to_removed: set[str] = set()
        self.on_refused: list[Callable[[str], Awaitable[None]]] = []
        self.heard_s: dict[str, float] = {}
        """When each cell last called this host, by `now_s`."""
        self.changed_s: dict[str, float] = {}
        """When this host last forwarded a change to each cell. The overview removes those that it asks."""
        self._removed: dict[int, Entry] = {}
        self._unsaved: dict[str, Entry] = {}
        self._handlers: dict[str, Handler] = {}
        self._streams = defaultdict[str, set[FramedStream]](set)
        self._version = self._reads = self._applied = 0
        self._listening = False
        self.relays = Router(agent, self)
        self._resumption = Resumption(lambda cell, at: self.open(cell, RESUME, at), self._accept)
        self.serve(RESUME, lambda peer, stream: self._resumption.serve(own_address(agent), peer, stream))
        self.on_new_route: Callable[[], object] = lambda: None

    @property
    def federated(self) -> bool:
        return bool(self.name)

    @property
    def ports(self) -> tuple[int, ...]:
        """The port of the site link, which a cluster of one cell leaves to its users."""
        return (self._agent.config.agent.transport_port + LINK_OFFSET,) if self.federated else ()

    @property
    def maybe_federated(self) -> bool:
        """Also true if the registry has not answered since the agent's start."""
        return self.federated or not (self._reads or self.has_registry)

    @property
    def primary(self) -> str:
        return self.directory.primary

    @property
    def others(self) -> list[str]:
        return sorted(self.cells.keys() - {self.name})

    def number_of(self, peer: str) -> int:
        return int(peer.removeprefix(_REMOVED)) if peer.startswith(_REMOVED) else self.cells[peer].number

    def cell_of(self, site: str) -> Cell:
        """A cell lists its own sites, so its list cannot override the name of a cell or a local site."""
        found = {
            name: cell for name, cell in self.cells.items() if site.lower() in map(str.lower, cell.sites)
        }
        if cell := self.cells.get(site.lower()) or found.get(self.name):
            return cell
        if len(found) > 1:
            raise Refused(f"{listed(found)} each have a site {site!r}", hint="name one of these instead")
        if not found:
            raise UnknownObject(f"there is no site {site!r}", hint="luc site ls lists the sites")
        return found.popitem()[1]

    # --- the directory ------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        reply = await ask(self._agent, partial(RegistryGet, prefix=DIRECTORY.prefix, keys_only=True))
        changed = reply.records and reply.records[0].version != self._version
        self._reads = read = self._reads + 1
        if changed and (record := await DIRECTORY.record(self._agent)):
            copy, entries = DIRECTORY.value(record), await ENTRIES.records(self._agent)
            before = self.directory.numbers
            if read > self._applied:  # else a later read has overtaken this one
                self._applied = read
                pairs = [_decoded(entry.key, entry.value) for entry in entries]
                gone = {*copy.removed} - {*copy.numbers.values()}
                self._removed = {cell.number: entry for cell, entry in pairs if cell.number in gone}
                pairs = [(cell, entry) for cell, entry in pairs if copy.numbers.get(cell.name) == cell.number]
                self.cells = {cell.name: cell for cell, _ in pairs}
                self.entries = {cell.name: entry for cell, entry in pairs}
                self.directory, self.name, self._version = copy, copy.me, record.version
            replaced = {name for name, _ in before.items() - self.directory.numbers.items()}
            for removed in sorted((self._streams.keys() - self.cells.keys()) | replaced):
                for stream in () if removed.startswith(_REMOVED) else [*self._streams.pop(removed, ())]:
                    await stream.close()
        if self.federated:
            await self.listen()
            self.relays.adjust()

    async def listen(self) -> None:
        if not self._listening:
            self._listening = True
            try:
                await self.link.listen(self._accept)
                self.relays.server.started_s = now_s()
            except BaseException:
                self._listening = False
                raise

    async def close(self) -> None:
        await self._resumption.close()
        await self.link.close()
        await self.relays.close()
        self._listening = False

    async def install(self, copy: Directory, entries: Iterable[Entry]) -> None:
        """Store the first copy of the directory. An existing copy stays."""
        for entry in entries:
            await self._store(entry)
        await DIRECTORY.put(self._agent, "", copy)
        await self._change(lambda same: same)

    async def add(self, entry: Entry) -> None:
        """Add a cell that the primary has admitted, or update a known cell. Raises if it conflicts."""
        cell = entry.cell
        self.directory.with_cell(cell)
        if newest(known := self.entries.get(cell.name), entry) is not known:
            await self._store(entry)
            await self._change(lambda copy: copy.with_cell(cell))

    async def set_primary(self, name: str) -> None:
        if name != self.primary:
            await self._change(lambda copy: replace(copy, primary=name))

    async def remove(self, number: int, name: str) -> None:
        """Refuse a cell from now on. The caller has verified that an admin removed the cell."""
        if self.directory.removed.get(number) not in (name, replaced_name(name, number)):
            await self._change(lambda copy: copy.without(number, name))
            if number not in self.directory.numbers.values():
                for table in (SUMMARIES, CONFIRMED, OUTAGES):
                    await table.delete(self._agent, record_name(number))

    async def _store(self, entry: Entry) -> None:
        name, number = record_name(entry.cell.number), entry.cell.number
        record = await ENTRIES.record(self._agent, name)
        if record and number not in self.directory.numbers.values():
            copy = await DIRECTORY.get(self._agent)
            if not copy or number not in copy.numbers.values():  # left by an interrupted join
                await ENTRIES.put(self._agent, name, newest(None, entry), record.version)
        await ENTRIES.update(self._agent, name, lambda old: newest(old, entry))

    async def _change(self, change: Callable[[Directory], Directory]) -> None:
        await change_directory(self._agent, change)
        await self.refresh()

    async def identify(self, entry: Entry) -> Cell:
        name, number = (cell := entry.cell).name, cell.number
        if number in self._removed:
            return replace(newest(self._removed[number], entry).cell, name=removed_name(number))
        if name == self.name:  # a host of this cell, which needs a relay
            return self.cells[name]
        if (known := self.entries.get(name)) is None:
            raise Refused(f"{name} is not another site of this cluster")
        if (current := newest(known, entry)) is not known:
            if current.cell.relayed and not self.cells[name].relayed and name not in self._unsaved:
                asyncio.get_running_loop().call_later(RETRY_S, self.on_new_route)
            self.entries[name], self.cells[name] = current, current.cell
            self._unsaved[name] = current
        return current.cell

    async def save_entries(self) -> None:
        """Store the entries that handshakes have brought. Periodic, so that no peer sets the write rate."""
        for name, entry in [*self._unsaved.items()]:
            if name in self.cells:
                with suppress(Refused):
                    await self._store(entry)
                await self._change(lambda same: same)
            if self._unsaved.get(name) is entry:
                del self._unsaved[name]

    # --- services -----------------------------------------------------------------------------------------

    def serve(self, service: str, handler: Handler) -> None:
        """A `LucError` of the handler is raised by the peer's `read`."""
        self._handlers[service] = handler

    def answer(self, service: str, kind: type[T], handler: Callable[[str, T], Awaitable[object]]) -> None:
        """Serve the requests of `call`."""

        async def handle(peer: str, stream: ByteStream) -> None:
            async with asyncio.timeout(REQUEST_S):
                request = await read_message(stream, kind)
            await stream.write(msgspec.json.encode(await handler(peer, request)))

        self.serve(service, handle)

    async def open(
        self, cell: str, service: str, address: str = "", *, direct: bool = False, resumable: bool = False
    ) -> ByteStream:
        """Connect to a service on any host of another cell, or at `IP:PORT`. Raises `Unreachable`.

        Only a `direct` connection, which uses no relay, proves that the cell has the address.
        A `resumable` stream survives a router's new address, and the loss of a relay.
        """
        if cell not in self.cells:
            raise UnknownObject(f"there is no site {cell!r}", hint="luc site ls lists the sites")
        has_router = any(end.relayed or end.forwarded for end in (self.cells[cell], self.cells[self.name]))
        if resumable and has_router and (stream := await self._resumption.open(cell, address)):
            return await start_service(cell, stream, service)
        connect = self.relays.dial if direct else self.relays.connect
        return await start_service(cell, await connect(self.cells[cell], address), service)

    async def call(
        self,
        cell: str,
        service: str,
        request: object,
        kind: type[T],
        timeout_s: float = CALL_S,
        address: str = "",
        *,
        direct: bool = False,
    ) -> T:
        """After `Unreachable`, the request may still have taken effect."""
        async with (
            site_timeout(cell, timeout_s),
            closed_after(await self.open(cell, service, address, direct=direct)) as stream,
        ):
            await stream.write(msgspec.json.encode(request))
            await stream.finish()
            return await read_message(stream, kind)

    async def _accept(self, peer: str, raw: ByteStream) -> None:
        stream, streams = FramedStream(peer, raw), self._streams[peer]
        streams.add(stream)
        self.heard_s[peer] = now_s()
        try:
            with suppress(Unreachable, OSError):
                exempt = self.relays.server.streams_for(peer) + len(self._resumption.served[peer])
                if len(streams) - exempt > STREAMS_PER_CELL_MAX and peer != self.name:
                    return await stream.fail(Busy(f"{self.name} has too many connections from {peer}"))
                await self._handle(peer, stream)
                # Closing a socket with unread data resets the connection, and could lose the answer.
                async with asyncio.timeout(REQUEST_S):
                    while await raw.read():
                        pass
        finally:
            streams.discard(stream)
            await stream.close()

    async def _handle(self, peer: str, stream: FramedStream) -> None:
        try:
            async with asyncio.timeout(CALL_S):
                service = (await stream.read()).decode(errors="replace")
            if peer.startswith(_REMOVED):
                if service not in self.open_to_removed:
                    for hook in self.on_refused:
                        await hook(peer)
                    raise unreachable(self.name, UNKNOWN_THERE)
            elif peer not in self.cells or (peer == self.name and service != CALL):
                raise Refused(f"{self.name} does not know the site {peer}, or has removed it")
            if service not in self._handlers:
                why = f"the site {self.name} has no service {service!r}"
                raise Refused(why, hint="luc cluster upgrade there installs a newer release")
            await self._handlers[service](peer, stream)
            await stream.finish()
        except LucError as error:
            await stream.fail(error)
        except TimeoutError:
            await stream.fail(unreachable(self.name, "the request timed out"))
        except Exception as error:
            log.exception("a request of the site %s failed", peer)
            await stream.fail(defect(error))


class DirectoryWatcher(Controller):
    """Keeps a host's `Sites` current."""

    name = "site-directory"
    period_s = RETRY_S

    def __init__(self, agent: AgentContext, sites: Sites) -> None:
        super().__init__()
        self._agent, self._sites = agent, sites

    def start(self) -> None:
        super().start()
        self._sites.on_new_route = self.wake
        self._agent.runtime.register_port(SITES, lambda _message, _sender: self.wake())

    async def step(self) -> None:
        self.period_s = RETRY_S
        try:
            await self._sites.save_entries()
            await self._sites.refresh()
        except Unreachable:
            self._sites.has_registry = False
            raise
        self._sites.has_registry = True
        self.period_s = POLL_S


async def change_directory(agent: AgentContext, change: Callable[[Directory], Directory]) -> None:
    """Write a new revision, and notify the cell's hosts."""
    await DIRECTORY.update(agent, "", lambda old: old and replace(change(old), revision=old.revision + 1))
    for host in agent.present():
        agent.runtime.deliver(address(host, SITES), DirectoryChanged(), SITES)


class DirectoryChanged(Message, frozen=True):
    """Tells a host of the same cell to read the directory now."""
