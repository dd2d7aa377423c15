"""What one host knows of the hosts in other cells with which it shares VE networks. Sans-IO.

Each cell lists its hosts in those networks. Two hosts exchange `Update`s with their keys and NICs, and then
only changes. A listed host becomes a peer once it has answered at its address, and has proved that it owns
its WireGuard key. A cell can therefore take neither the address nor the key of a host of another cell.

Two hosts use their own addresses in the tunnel only if each dials the other directly. Otherwise they use
aliases. Here, the *address* of a host is the one in the tunnel.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from ipaddress import IPv4Network, ip_address, ip_network
from typing import NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.control.federation.directory import Cell, ip_endpoints
from lucos.control.federation.link import LINK_OFFSET
from lucos.environments.records.spans import Span
from lucos.model import Interface, mac_of
from lucos.model.host_port import is_address
from lucos.networks.aliases import alias_of, is_alias
from lucos.networks.encryption import Agreement, ForeignPeer, Keys, Offer
from lucos.networks.spanning import (
    ForeignNetworks,
    ForeignNic,
    HostReport,
    ListedHost,
    Slot,
    SpanningNetwork,
)

Reports = dict[int, HostReport]


class Grant(msgspec.Struct, frozen=True):
    """What a span record permits: the other `cells` may report the NICs in `vms`, and their hosts' NICs."""

    ve: str
    slot: Slot
    cells: dict[str, Slot]
    subnets: tuple[str, ...]
    vms: dict[str, Interface]
    elsewhere: frozenset[str] = frozenset()

    def host_link(self, network: int, cell: str, mac: str) -> Interface | None:
        """The NIC of a host of that cell; None unless the address is in the cell's slot, and no VM's."""
        size = IPv4Network(self.subnets[0]).num_addresses
        with suppress(ValueError, IndexError):
            number = int(mac[-5:].replace(":", ""), 16)
            free = number > 1 and mac not in self.vms and all(vm.own_mac != mac for vm in self.vms.values())
            if free and mac == mac_of(network, number) and self.cells[cell].has(size - 2 - number, size):
                addresses = (f"{each[number]}/{each.prefixlen}" for each in map(ip_network, self.subnets))
                return Interface(network, mac, tuple(addresses), of_host=True)
        return None


def grant_of(span: Span, me: str, number: int) -> Grant | None:
    network = span.ve.network
    if network is None or network.number != number or me not in span.members:
        return None
    slots = {cell: Slot(position, len(span.members)) for position, cell in enumerate(span.members)}
    links = (replace(vm.interface, hosts=(), allow=None) for vm in span.ve.vms if vm.interface)
    subnets = tuple(filter(None, (network.subnet, network.subnet6)))
    return Grant(span.ve.name, slots.pop(me), slots, subnets, {link.mac: link for link in links})


class Update(msgspec.Struct, frozen=True):
    """`sent_s` is the sender's monotonic time. `reports` is None if the receiver is not yet its peer."""

    offer: Offer
    proof: bytes
    sent_s: float
    reports: Reports | None
    aliased: bool = False


class Peer(msgspec.Struct, frozen=True):
    """`running_s` says since when the peer reports each VM, by this host's clock."""

    cell: str
    agreement: Agreement
    sent_s: float = 0.0
    reports: Reports = {}
    running_s: dict[str, float] = {}


class Known(msgspec.Struct):
    """The state that lasts as long as this host's key. `peers` and each cell's hosts are by address."""

    public_key: bytes
    grants: dict[int, Grant] = {}
    listed: dict[str, dict[str, ListedHost]] = {}
    peers: dict[str, Peer] = {}
    needs_alias: bool = False
    """Never reset: a change interrupts the tunnels, and any cell can claim that it cannot dial this one."""


class Reach(IntEnum):
    """How hard a host is to reach. Of two hosts, the harder one calls."""

    OPEN = 0
    FORWARDED = 1
    FIREWALLED = 2
    HIDDEN = 3


def reach_of(cell: Cell, has_relay: bool) -> Reach:
    if cell.hidden or has_relay:
        return Reach.HIDDEN
    if cell.relayed:
        return Reach.FIREWALLED
    return Reach.FORWARDED if cell.forwarded else Reach.OPEN


class Route(NamedTuple):
    """A peer with an alias that this host calls. `direct` has the UDP addresses that may lead to the peer."""

    cell: str
    address: str
    public_key: bytes
    direct: tuple[tuple[str, int], ...]


class Peers:
    """`own` has this host's reports. `unreachable` has the error of each cell that does not answer."""

    def __init__(self, keys: Keys, known: Known) -> None:
        self._keys = keys
        self.known = known if known.public_key == keys.public_key else Known(keys.public_key)
        self.own: Reports = {}
        self.unreachable: dict[str, str] = {}
        self.shadowed: dict[str, list[ListedHost]] = {}
        """By cell, the hosts that have the alias of another host."""
        self._cells: dict[str, Cell] = {}
        self._name = ""

    def set_directory(self, name: str, cells: Mapping[str, Cell]) -> None:
        """The tunnels of a cell that starts to need relays change to aliases."""
        if name not in cells or cells == self._cells:
            return
        self._name, self._cells = name, dict(cells)
        self._keys.alias = alias_of(cells[name].number, self._keys.me.address)
        self.known.needs_alias |= self._reach > Reach.OPEN
        for cell, hosts in self.known.listed.items():
            if cell in cells:
                self.set_listed(cell, (*self.shadowed.get(cell, ()), *hosts.values()))

    @property
    def _reach(self) -> Reach:
        return reach_of(self._cells[self._name], bool(self._keys.me.relay))

    def _address_of(self, cell: Cell, host: ListedHost) -> str:
        """An answer through a relay does not prove that a host owns its address, so it gets an alias."""
        own = self._keys.me.address
        aliased = reach_of(cell, host.has_relay) > Reach.OPEN or (":" in host.address) != (":" in own)
        if host.knows_aliases:
            aliased |= host.needs_alias or self.known.needs_alias
        elif self.peer(cell.name, host.address):
            aliased = False
        return alias_of(cell.number, host.address) if aliased or is_alias(host.address, own) else host.address

    def address_with(self, cell: str, public_key: bytes) -> str:
        """The address of the cell's host that has this key, or ""."""
        hosts = self.known.listed.get(cell, {}).items()
        return next((at for at, host in hosts if host.public_key == public_key), "")

    def needs_upgrade(self, address: str, host: ListedHost) -> bool:
        return not host.knows_aliases and (address != host.address or self._reach is Reach.HIDDEN)

    def reports_for(self, cell: str) -> Reports:
        return self._granted(cell, self.own)

    def _granted(self, cell: str, reports: Reports) -> Reports:
        grants = self.known.grants
        return {n: report for n, report in reports.items() if n in grants and cell in grants[n].cells}

    def presence(self) -> dict[str, ListedHost]:
        """How this cell lists this host to each other cell."""
        me, cells = self._keys.me, {cell for grant in self.known.grants.values() for cell in grant.cells}
        host = ListedHost(
            me.address,
            me.port,
            self._keys.public_key,
            {},
            knows_aliases=True,
            needs_alias=self.known.needs_alias,
            has_relay=bool(me.relay),
        )
        return {
            cell: replace(host, networks=_with_vms(reports))
            for cell in sorted(cells)
            if (reports := self.reports_for(cell))
        }

    def set_listed(self, cell: str, hosts: tuple[ListedHost, ...]) -> None:
        """Also drops the peers that the cell no longer lists with their key."""
        valid = [host for host in hosts if is_address(host.address) and cell in self._cells]
        listed = self.known.listed[cell] = {self._address_of(self._cells[cell], host): host for host in valid}
        addresses = {host.address for host in listed.values()}
        self.shadowed[cell] = [host for host in valid if host.address not in addresses]
        kept = {(at, host.public_key) for at, host in listed.items()}
        self.known.peers = {
            at: peer
            for at, peer in self.known.peers.items()
            if peer.cell != cell or (at, peer.agreement.theirs.public_key) in kept
        }

    def forget(self, cell: str) -> None:
        self.set_listed(cell, ())
        del self.known.listed[cell]
        self.unreachable.pop(cell, None)

    def peer(self, cell: str, address: str) -> Peer | None:
        peer = self.known.peers.get(address)
        return peer if peer and peer.cell == cell else None

    def news_for(self, cell: str, address: str) -> tuple[bytes, int, Reports] | None:
        """A host needs an update whenever this value changes. None: the host needs nothing."""
        if (host := self.known.listed.get(cell, {}).get(address)) is None:
            return None
        peer = self.peer(cell, address)
        common = self._common(cell, host.networks) | self._common(
            cell, _with_vms(peer.reports) if peer else {}
        )
        return (host.public_key, self._keys.generation, common) if peer or common else None

    def _common(self, cell: str, theirs: dict[int, bool]) -> Reports:
        """Two hosts without VMs of a network exchange no frames in it."""
        own = self.reports_for(cell).items()
        return {n: report for n, report in own if n in theirs and (theirs[n] or report.has_vms)}

    # --- the exchange -------------------------------------------------------------------------------------

    def request(self, cell: str, host: ListedHost, now_s: float) -> Update:
        if self.needs_upgrade(self.address_with(cell, host.public_key), host):
            raise Refused("its release has no tunnels through NAT, or between IP versions")
        if str(ip_address(host.address)) != host.address:
            raise Refused("its address is not in canonical form")
        return self._update(cell, host.public_key, now_s)

    def answer(self, cell: str, request: Update, now_s: float) -> Update:
        self._check_proof(request)
        offer, address = request.offer, self.address_with(cell, request.offer.public_key)
        answer, peer = self._update(cell, offer.public_key, now_s), self.peer(cell, address)
        if (
            peer is None
            or peer.agreement.theirs.public_key != offer.public_key
            or request.aliased != answer.aliased
        ):
            return replace(answer, reports=None)
        self._store(cell, address, answer.offer, request, now_s)
        return answer

    def answered(self, cell: str, address: str, request: Update, answer: Update, now_s: float) -> None:
        """Make a peer of the host that has answered at this address."""
        self._check_proof(answer)
        host, key = self.known.listed.get(cell, {}).get(address), answer.offer.public_key
        if host is None or (host.address, host.public_key) != (answer.offer.host.address, key):
            raise Refused("its site lists another address or key")
        for at, peer in self.known.peers.items():
            if at != address and peer.agreement.theirs.public_key == key:
                raise Refused(f"it has the key of {at}")
        self._store(cell, address, request.offer, answer, now_s)

    def _update(self, cell: str, public_key: bytes, now_s: float) -> Update:
        offer = replace(self._keys.offer(f"{cell}/{public_key.hex()}"), addresses=())
        aliased = is_alias(self.address_with(cell, public_key), self._keys.me.address)
        return Update(offer, self._proof(public_key, offer), now_s, self.reports_for(cell), aliased)

    def _proof(self, public_key: bytes, offer: Offer) -> bytes:
        """Only the owners of the two WireGuard keys can compute the proof."""
        own = X25519PrivateKey.from_private_bytes(self._keys.private_key)
        try:
            secret = own.exchange(X25519PublicKey.from_public_bytes(public_key))
        except ValueError:
            raise Refused("a WireGuard key is invalid") from None
        text = b"luc foreign peer 1 " + offer.public_key + offer.share + offer.host.address.encode()
        return hmac.digest(secret, text, "sha256")

    def _check_proof(self, update: Update) -> None:
        if not hmac.compare_digest(update.proof, self._proof(update.offer.public_key, update.offer)):
            raise Refused("a host does not have the WireGuard key that its site lists")

    def _store(self, cell: str, address: str, ours: Offer, update: Update, now_s: float) -> None:
        agreement = Agreement(update.offer, ours)
        peer = self.peer(cell, address) or Peer(cell, agreement)
        peer = replace(peer, agreement=agreement.after(peer.agreement))
        if update.reports is not None and update.sent_s >= peer.sent_s:
            reports = self._granted(cell, update.reports)
            since = {mac: peer.running_s.get(mac, now_s) for each in reports.values() for mac in each.running}
            peer = replace(peer, sent_s=update.sent_s, reports=reports, running_s=since)
        self.known.peers[address] = peer

    # --- what follows for the kernel ----------------------------------------------------------------------

    def routes(self) -> Iterator[Route]:
        for at, peer in self.known.peers.items():
            host, cell = self.known.listed[peer.cell][at], self._cells.get(peer.cell)
            if (
                cell
                and is_alias(at, self._keys.me.address)
                and self._common(peer.cell, _with_vms(peer.reports))
            ):
                reach = reach_of(cell, host.has_relay)
                if (self._reach, self._name) > (reach, cell.name):
                    direct = () if reach is Reach.HIDDEN else _udp_addresses(cell, host)
                    yield Route(cell.name, at, host.public_key, direct)

    def tunnels(self, endpoints: Mapping[str, tuple[str, int] | None]) -> dict[str, ForeignPeer]:
        return {
            at: ForeignPeer(
                peer.agreement.theirs.public_key,
                peer.agreement.preshared_key,
                self.known.listed[peer.cell][at].port,
                tuple(sorted(self._common(peer.cell, _with_vms(peer.reports)))),
                endpoints.get(at),
            )
            for at, peer in self.known.peers.items()
        }

    def networks(self) -> ForeignNetworks:
        tunnels, networks = self._keys.admitted(), {}
        for number, grant in self.known.grants.items():
            hosts = (at for at in self.known.peers if at in tunnels and number in tunnels[at].networks)
            claims = sorted((claim for at in hosts for claim in self._claims(number, at)), key=lambda c: c[0])
            nics = dict(sorted({nic.link.mac: nic for _, nic in claims}.items()))
            networks[number] = SpanningNetwork(grant.slot, frozenset(grant.vms), nics, grant.elsewhere)
        return ForeignNetworks(networks, tuple(tunnels))

    def _claims(self, number: int, address: str) -> Iterator[tuple[tuple[bool, bool, float], ForeignNic]]:
        """A peer's NICs with their ranks.

        An expected VM ranks lowest, so its frames go to the migration's target once the source lets go.
        """
        grant, peer = self.known.grants[number], self.known.peers[address]
        if peer.cell not in grant.cells:
            return
        report = peer.reports.get(number, HostReport())
        present = self.known.listed[peer.cell][address].present and peer.cell not in self.unreachable
        links = [grant.vms.get(mac) for mac in (*report.expected, *report.running)]
        links += [grant.host_link(number, peer.cell, mac) for mac in report.of_host[:1]]
        for link in filter(None, links):
            runs = link.mac in peer.running_s
            rank = runs, present, peer.running_s.get(link.mac, 0.0)
            yield rank, ForeignNic(link, address, runs and present, report.silent)


def _udp_addresses(cell: Cell, host: ListedHost) -> tuple[tuple[str, int], ...]:
    forwards = ((ip, port - LINK_OFFSET) for ip, port in ip_endpoints(cell.forwarded) if port > LINK_OFFSET)
    return tuple(forwards) if cell.forwarded else ((host.address, host.port),)


def _with_vms(reports: Reports) -> dict[int, bool]:
    return {network: report.has_vms for network, report in reports.items()}
