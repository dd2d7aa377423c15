"""Connects this host to the hosts of other cells in its spanning networks.

Only a cell's answer removes a peer. A cut, a lost quorum or a stopped agent leaves the tunnels as they are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec.structs import replace

from lucos.actors import node_of
from lucos.api.answers import Finding, Status
from lucos.common.atomic_files import write_durably
from lucos.common.clock import now_s, rng
from lucos.common.errors import Busy, LucError
from lucos.common.plain import counted
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.control.federation.link import LINK_OFFSET
from lucos.control.federation.service import Sites
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.model.host_port import at_port
from lucos.networks.messages import NETWORKS
from lucos.networks.spanning import PRESENCE, SITE_NETWORKS, ListedHost, LocalNetworks, Presence
from lucos.registry.client import ask, in_batches
from lucos.sites.networks.hooks import ReadSpans
from lucos.sites.networks.paths import RETRIES, Paths, Tunnels, has_session
from lucos.sites.networks.peers import Grant, Known, Peers, Update, grant_of

HOSTS, UPDATE = "networks.hosts", "networks.update"
PERIOD_S = 10.0
LIST_S, LIST_MIN_S = 20.0, 0.5
HOSTS_MAX = 4096
CALLS_PER_CELL_MAX = 16


class Listing(msgspec.Struct, frozen=True):
    """`hosts` is None if the request had their `digest`."""

    digest: bytes
    hosts: Annotated[tuple[ListedHost, ...], msgspec.Meta(max_length=HOSTS_MAX)] | None


class _Cell:
    """The work for one other cell. `told` has the last `Peers.news_for` of each host. All by address."""

    def __init__(self) -> None:
        self.relist = asyncio.Event()
        self.calls = asyncio.Semaphore(CALLS_PER_CELL_MAX)
        self.told: dict[str, object] = {}
        self.telling: set[str] = set()
        self.errors: dict[str, str] = {}


class SiteNetworks(Controller):
    name = SITE_NETWORKS
    period_s = PERIOD_S

    def __init__(self, agent: AgentContext, sites: Sites, tunnels: Tunnels) -> None:
        super().__init__()
        self._agent, self._sites, self._tunnels = agent, sites, tunnels
        self._file = Path(agent.config.agent.socket).with_name("foreign-peers.json")
        known = Known(b"")
        with suppress(OSError, msgspec.MsgspecError):
            known = msgspec.json.decode(self._file.read_bytes(), type=Known)
        self._peers = Peers(tunnels.keys, known)
        self._known = self._peers.known
        self._saved = msgspec.json.encode(self._known)
        self._local: LocalNetworks | None = None
        self._sent = self._peers.networks()
        self._presence: dict[str, ListedHost] | None = None
        self._versions: dict[int, int] = {}
        self._cells: dict[str, _Cell] = {}
        self._paths = Paths(sites, tunnels, self._peers, self.spawn, self._apply)

    def start(self) -> None:
        super().start()
        self.listen(self._agent, SITE_NETWORKS, {ReadSpans: self._read_again, LocalNetworks: self._set_local})
        self._sites.answer(HOSTS, bytes, self._list_hosts)
        self._sites.answer(UPDATE, Update, self._answer)
        self._paths.start()

    def _read_again(self, _message: ReadSpans, _sender: str) -> None:
        self._versions = {}
        self.wake()

    def _set_local(self, message: LocalNetworks, sender: str) -> None:
        if node_of(sender) != self._agent.node or message == self._local:
            return
        before, self._local = self._local, message
        self._peers.own = message.reports
        self._apply()
        same = before and replace(before, reports=message.reports) == message
        if not same or self._peers.presence() != self._presence:
            self.wake()

    # --- this cell's records ------------------------------------------------------------------------------

    async def step(self) -> None:
        self.period_s = RETRIES.first_s
        if self._sites.federated or self._known.grants or self._tunnels.keys.foreign:
            self._agent.runtime.deliver(NETWORKS, self._sent, SITE_NETWORKS)  # the tracker may have restarted
            self._apply()
        if self._sites.federated and self._local:
            self._known.grants = await self._read_grants(self._local)
            self._apply()
            await self._write_presence()
            self.period_s = PERIOD_S

    async def _read_grants(self, local: LocalNetworks) -> dict[int, Grant]:
        names = {*local.ves.values(), *(grant.ve for grant in self._known.grants.values())} - {""}
        versions, grants = dict[str, int](), {}
        for batch in in_batches([*map(SPANS.key, sorted(names))], exact=True, keys_only=True):
            reply = await ask(self._agent, batch)
            versions |= {SPANS.name(record.key): record.version for record in reply.records}
        for number, ve in local.ves.items():
            grant = self._known.grants.get(number)
            if (name := ve or (grant.ve if grant else "")) not in versions:
                continue
            if grant is None or self._versions.get(number) != versions[name]:
                span = await SPANS.get(self._agent, name)
                grant = grant_of(span, self._sites.name, number) if span else None
            if grant:
                cells = {cell: slot for cell, slot in grant.cells.items() if cell in self._sites.cells}
                part = await VES.get(self._agent, name) if number in local.contested else None
                owned = {vm.interface.mac for vm in part.vms if vm.interface} if part else grant.vms.keys()
                grants[number] = replace(grant, cells=cells, elsewhere=frozenset(grant.vms.keys() - owned))
        # A grant without a cell that the directory lacks is read again, as the directory may be behind.
        whole = {n: grant for n, grant in grants.items() if len(grant.cells) == grant.slot.cells - 1}
        self._versions = {number: versions[grant.ve] for number, grant in whole.items()}
        return grants

    async def _write_presence(self) -> None:
        """Write first and list then, so that of two new hosts at least one finds the other."""
        presence = self._peers.presence()
        if presence or presence != self._presence:
            await PRESENCE.update(
                self._agent, self._agent.node, lambda _: Presence(presence) if presence else None
            )
        before, self._presence = self._presence or {}, presence
        for name in sorted({*presence, *self._known.listed}):
            if name not in self._cells:
                self._cells[name] = _Cell()
                self.spawn(self._follow(name))
            elif name in presence and presence[name] != before.get(name):
                self._cells[name].relist.set()

    async def _list_hosts(self, cell: str, known_digest: bytes) -> Listing:
        present = {member.node: member.present for member in self._agent.members()}
        hosts = tuple(
            replace(host, present=present.get(PRESENCE.name(record.key), not self._agent.whole))
            for record in await PRESENCE.records(self._agent)
            if (host := PRESENCE.value(record).cells.get(cell))
        )[:HOSTS_MAX]
        digest = sha256(msgspec.json.encode(hosts)).digest()
        return Listing(digest, None if digest == known_digest else hosts)

    # --- other cells --------------------------------------------------------------------------------------

    async def _follow(self, name: str) -> None:
        """Keep the list of a cell's hosts current, while this host shares a network with the cell."""
        cell, digest, retry_s = self._cells[name], b"", 0.0
        try:
            while name in (self._presence or ()):
                cell.relist.clear()
                try:
                    listing = await self._sites.call(name, HOSTS, digest, Listing)
                except LucError as error:
                    self._peers.unreachable[name], retry_s = error.message, RETRIES.after(retry_s)
                else:
                    digest, retry_s = listing.digest, 0.0
                    self._peers.unreachable.pop(name, None)
                    if listing.hosts is not None:
                        self._read_directory()
                        self._peers.set_listed(name, listing.hosts)
                        cell.told = {at: cell.told[at] for at in self._known.listed[name] if at in cell.told}
                self._apply()
                await asyncio.sleep(LIST_MIN_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(retry_s or LIST_S * rng().uniform(0.75, 1.0)):
                        await cell.relist.wait()
            self._peers.forget(name)
            self._apply()
        finally:
            del self._cells[name]

    def _is_due(self, name: str, cell: _Cell, address: str) -> bool:
        news = self._peers.news_for(name, address)
        return news is not None and (news != cell.told.get(address) or not self._peers.peer(name, address))

    async def _tell(self, name: str, cell: _Cell, address: str) -> None:
        retry_s = 0.0
        try:
            while True:
                try:
                    async with cell.calls:
                        if self._cells.get(name) is not cell or not self._is_due(name, cell, address):
                            return
                        cell.told[address] = self._peers.news_for(name, address)
                        await self._exchange(name, address)
                except LucError as error:
                    cell.told.pop(address, None)
                    cell.errors[address] = error.message
                    await asyncio.sleep(retry_s := RETRIES.after(retry_s))
        finally:
            cell.telling.remove(address)
            cell.errors.pop(address, None)

    async def _exchange(self, name: str, address: str) -> None:
        host = self._known.listed[name][address]
        request = self._peers.request(name, host, now_s())
        where = at_port(host.address, host.port + LINK_OFFSET)
        direct = address == host.address  # the answer must prove that the host owns the address
        answer = await self._sites.call(name, UPDATE, request, Update, address=where, direct=direct)
        self._peers.answered(name, address, request, answer, now_s())
        self._tunnels.keys.moved(address, self._agent.members())
        self._apply()
        if any(local.address == address for local in self._tunnels.keys.hosts.values()):
            raise Busy("a host of this site has the same address")
        if request.reports and answer.reports is None:
            raise Busy("it has not yet reached this host in turn")

    async def _answer(self, name: str, request: Update) -> Update:
        if self._local is None:
            raise Busy("its agent is starting")
        answer = self._peers.answer(name, request, now_s())
        address = self._peers.address_with(name, request.offer.public_key)
        if cell := self._cells.get(name):
            if answer.reports is None:
                cell.relist.set()
            elif self._is_due(name, cell, address):  # the peer no longer has what it was told
                cell.told.pop(address, None)
        if answer.reports is not None:
            self._apply()
        return answer

    def _read_directory(self) -> None:
        needed_alias = self._known.needs_alias
        cells, resolved = dict(self._sites.cells), self._sites.link.resolved
        for cell in (cell for cell in self._sites.cells.values() if cell.forwarded):
            cells[cell.name] = replace(cell, forwarded=tuple(resolved.get(at, at) for at in cell.forwarded))
        self._peers.set_directory(self._sites.name, cells)
        if self._known.needs_alias != needed_alias:
            self.wake()

    def _apply(self) -> None:
        """Pass the state on to WireGuard, to the tracker, and to the peers."""
        if self._local is None or not self.running:
            return
        self._read_directory()
        if (tunnels := self._peers.tunnels(self._paths.update())) != self._tunnels.keys.foreign:
            self._tunnels.keys.set_foreign(tunnels)
            self._tunnels.wake()
        if (networks := self._peers.networks()) != self._sent:
            self._sent = networks
            self._agent.runtime.deliver(NETWORKS, networks, SITE_NETWORKS)
        for name, cell in self._cells.items():
            for address in self._known.listed.get(name, ()):
                if address not in cell.telling and self._is_due(name, cell, address):
                    cell.telling.add(address)
                    self.spawn(self._tell(name, cell, address))
        if (state := msgspec.json.encode(self._known)) != self._saved:
            with suppress(OSError):  # the key exchange reports a full /run
                write_durably(self._file, state)
                self._saved = state

    # --- luc doctor ---------------------------------------------------------------------------------------

    async def findings(self) -> list[Finding]:
        handshakes_s: dict[bytes, float] = {}
        if self._sent.hosts:
            with suppress(LucError):
                handshakes_s = await self._tunnels.handshakes()
                if fix := await self._tunnels.missing_firewall_rule():
                    text = "this host's firewall drops the frames of VMs in other sites"
                    return [Finding(self._agent.node, "encryption", Status.ERROR, text, fix)]
        return [Finding(self._agent.node, "encryption", *found) for found in self._judged(handshakes_s)]

    def _judged(self, handshakes_s: dict[bytes, float]) -> Iterator[tuple[Status, str, str]]:
        keys = self._tunnels.keys
        admitted = keys.admitted()
        for name, cell in self._cells.items():
            if error := self._peers.unreachable.get(name):
                yield Status.WARNING, f"VMs may not reach {name}: {error}", "luc site ls"
                continue
            for host in self._peers.shadowed.get(name, ()):
                text = f"VMs cannot reach {host.address} of {name}: another host there has its tunnel alias"
                yield Status.ERROR, text, "give that host another address, and run luc host readdress there"
            working = []
            for at, host in self._known.listed.get(name, {}).items():
                where = f"the host {host.address} of {name}"
                fault = f"VMs may not reach {where}"
                if at in cell.errors and host.present:
                    yield Status.ERROR, f"{fault}: {cell.errors[at]}", self._fix(name, at, host, "tcp")
                elif not (host.present and at in keys.foreign and keys.foreign[at].networks):
                    continue
                elif at not in admitted:
                    fix = "give the hosts of both sites different addresses"
                    yield Status.ERROR, f"{fault}: a host of this site has the same address", fix
                elif (error := self._paths.error(at)) or not has_session(handshakes_s, host.public_key):
                    why = error or "WireGuard gets no answer"
                    yield Status.ERROR, f"{fault}: {why}", self._fix(name, at, host, "udp")
                elif blocked := self._paths.blocked(at):
                    text = f"the traffic of VMs to {where} takes the slower site link, as UDP gets no answer"
                    yield Status.WARNING, text, f"let UDP to {at_port(*blocked)} reach that host"
                else:
                    working.append(at)
            if working:
                text = f"the traffic of VMs is encrypted to {counted(len(working), 'host')} of {name}"
                yield (
                    Status.OK,
                    f"{text}, over the site link" if any(map(self._paths.carries, working)) else text,
                    "",
                )

    def _fix(self, name: str, address: str, host: ListedHost, protocol: str) -> str:
        if self._peers.needs_upgrade(address, host):
            return "luc cluster upgrade"
        if address != host.address:
            return f"luc --site {name} doctor"
        port = host.port + LINK_OFFSET if protocol == "tcp" else host.port
        return f"open {port}/{protocol} between all hosts of both sites"
