"""Decides which hosts encrypt the traffic of VMs between them, and with which keys.

A host makes its WireGuard key pair once per boot, and a secret each day. Two hosts exchange `Offer`s: each
has the public key and a share, which follows from the secret. Both shares together are the pair's preshared
key. WireGuard needs that for its next handshake and keeps the running session, so a renewal loses no packet.

A host behind NAT has an address that exists only in the tunnel, and one peer: its relay, which forwards all
that it sends and receives. Other hosts route that address to the relay.

A *foreign* peer is a host of another cell. Traffic to it is always encrypted.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Iterable, Mapping
from hashlib import sha256
from ipaddress import ip_interface
from typing import Annotated, Literal, NamedTuple

import msgspec

from lucos.model.host_port import is_address
from lucos.networks.aliases import is_alias
from lucos.overlay.members import Member

ENCRYPT_TAG = "wg"
"""The membership tag with a host's `Encrypt`. Hosts on loopback have none, and cannot encrypt."""
RELAY_TAG, INSIDE_TAG = "relay", "inside"
"""The tags of a host behind NAT: the name of its relay, and its address there with the prefix length."""
KEEPALIVE_S = 15
RENEW_S = 24 * 3600.0
FORGET_S = 24 * 3600.0
RETIRED_S = 600.0
"""VXLAN to a former foreign peer is blocked this long after its last use."""
KEY_BYTES = 32

Encrypt = Literal["between-sites", "always", "never"]
_Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class Endpoint(msgspec.Struct, frozen=True):
    """A host's encryption settings. The agent listens on TCP `port`, and WireGuard on the same UDP port."""

    node: str
    address: str
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    site: str = ""
    encrypt: str = ""
    relay: str = ""
    inside: str = ""

    @property
    def tags(self) -> dict[str, str]:
        tags = {ENCRYPT_TAG: self.encrypt, RELAY_TAG: self.relay, INSIDE_TAG: self.inside}
        return {name: value for name, value in tags.items() if value}


def endpoint_of(member: Member) -> Endpoint:
    tags = (member.tags.get(name, "") for name in (ENCRYPT_TAG, RELAY_TAG, INSIDE_TAG))
    return Endpoint(member.node, member.address, member.transport_port, member.site, *tags)


def encrypts(a: Endpoint, b: Endpoint) -> bool:
    """Whether two hosts encrypt: both can, and one of them wants to or needs its relay."""
    if not (a.encrypt and b.encrypt) or a.node == b.node:
        return False
    if a.relay or b.relay:
        return not side_by_side(a, b)
    return any(e.encrypt == "always" or (e.encrypt != "never" and a.site != b.site) for e in (a, b))


def side_by_side(a: Endpoint, b: Endpoint) -> bool:
    """Whether two hosts behind NAT reach each other on their own subnet, without the relay."""
    if not a.relay or (a.relay, a.site) != (b.relay, b.site) or "always" in (a.encrypt, b.encrypt):
        return False
    try:
        return a.inside != b.inside and ip_interface(a.inside).network == ip_interface(b.inside).network
    except ValueError:
        return False


class Offer(msgspec.Struct, frozen=True):
    """The key material that a host sends to one peer. `generation` counts the sender's secrets.

    `addresses` are the sender's addresses for migrations and images. Hosts behind NAT reach these through the
    tunnel too.
    """

    host: Endpoint
    public_key: _Key
    share: _Key
    generation: int
    addresses: tuple[str, ...] = ()


class Agreement(msgspec.Struct, frozen=True):
    """The last exchange with a host. `removed_s` is that host's last removal that was known then."""

    theirs: Offer
    ours: Offer
    removed_s: float = 0.0

    @property
    def preshared_key(self) -> bytes:
        return sha256(b"".join(sorted((self.theirs.share, self.ours.share)))).digest()

    def after(self, old: Agreement | None) -> Agreement:
        """This exchange, but with the offers of `old` that have overtaken it."""
        if old is None or old.theirs.public_key != self.theirs.public_key:
            return self
        theirs = max(self.theirs, old.theirs, key=lambda offer: offer.generation)
        return Agreement(theirs, max(self.ours, old.ours, key=lambda offer: offer.generation), self.removed_s)


class ForeignPeer(msgspec.Struct, frozen=True):
    """A host of another cell, which may send into these `networks` only.

    A peer with an alias is called at `endpoint`, or else calls this host.
    """

    public_key: bytes
    preshared_key: bytes
    port: int
    networks: tuple[int, ...]
    endpoint: tuple[str, int] | None = None


class Peer(NamedTuple):
    """A peer of the WireGuard device. One behind NAT has no `endpoint`, and calls first."""

    public_key: bytes
    preshared_key: bytes
    addresses: tuple[str, ...]
    endpoint: tuple[str, int] | None
    keepalive_s: int = 0


class Plan(NamedTuple):
    """VXLAN to and from the `encrypted` addresses goes through WireGuard, or nowhere without a peer.

    All traffic to the `relayed` addresses goes through it. `beside` has the addresses that are reached at
    another one, on this host's own subnet. A host behind NAT has the address and port of its `relay`.
    `shared` pairs the address of each foreign peer with each of its networks.
    `alias` is this host's alias, if a current or recent peer has one.
    """

    encrypted: tuple[str, ...] = ()
    peers: tuple[Peer, ...] = ()
    relayed: tuple[str, ...] = ()
    beside: tuple[tuple[str, str], ...] = ()
    relay: tuple[str, int] | None = None
    forwards: bool = False
    shared: tuple[tuple[str, int], ...] = ()
    alias: str = ""


class Keys(msgspec.Struct):
    """A host's encryption state. It lasts until the next boot, as the WireGuard device does."""

    me: Endpoint
    private_key: bytes
    public_key: bytes
    secret: bytes
    renewed_s: float
    generation: int = 0
    hosts: dict[str, Endpoint] = {}
    agreements: dict[str, Agreement] = {}
    unseen_s: dict[str, float] = {}
    addresses: tuple[str, ...] = ()
    relay: tuple[str, int] | None = None
    foreign: dict[str, ForeignPeer] = {}
    """By address or alias."""
    retired_s: dict[str, float | None] = {}
    """Since when the address of each former foreign peer is unused."""
    alias: str = ""

    def renew(self, secret: bytes, now_s: float) -> None:
        """Take a new secret. Each pair keeps its key until both hosts have exchanged offers again."""
        self.secret, self.renewed_s = secret, now_s
        self.generation += 1

    def offer(self, node: str) -> Offer:
        share = hmac.digest(self.secret, node.encode(), "sha256")
        return Offer(self.me, self.public_key, share, self.generation, self.addresses)

    def agree(self, ours: Offer, theirs: Offer, removed_s: float = 0.0) -> None:
        """Record an exchange, unless a later one has overtaken it."""
        node = theirs.host.node
        self.agreements[node] = Agreement(theirs, ours, removed_s).after(self.agreements.get(node))
        self._enter(self.agreements[node].theirs.host)

    def admitted(self) -> dict[str, ForeignPeer]:
        """The foreign peers that take no address and no key from a host of this cell."""
        if not self.foreign:
            return {}
        offers = (self.offer(""), *(agreement.theirs for agreement in self.agreements.values()))
        taken = {each for offer in offers for each in (offer.public_key, *offer.addresses)}
        taken |= {host.address for host in (self.me, *self.hosts.values())}
        peers = sorted(self.foreign.items())
        return {at: peer for at, peer in peers if peer.networks and taken.isdisjoint((at, peer.public_key))}

    def moved(self, address: str, members: Iterable[Member]) -> None:
        """Another cell has answered at this address. Forget the local host there, unless it is present."""
        present = {member.node for member in members if member.present}
        for host in [*self.hosts.values()]:
            if host.address == address and host.node not in present:
                self._forget(host.node)

    def set_foreign(self, peers: dict[str, ForeignPeer]) -> None:
        self.retired_s |= dict.fromkeys(self.foreign.keys() - peers.keys())
        self.foreign = peers

    def learn(self, members: Iterable[Member], in_use: Collection[str], now_s: float) -> None:
        """Update the known hosts from membership. A vanished host stays while its address is `in_use`."""
        seen = set()
        for member in members:
            host, known = endpoint_of(member), self.hosts.get(member.node)
            seen.add(host.node)
            if host == known or host.node == self.me.node or not is_address(host.address):
                continue
            if host.address in self.foreign and not member.present:
                continue
            # Only the host's own offer can turn encryption off, as all hosts share the gossip key.
            pinned = known and host.node in self.agreements and encrypts(self.me, known)
            if pinned and not encrypts(self.me, host):
                continue
            if member.present or all(other.address != host.address for other in self.hosts.values()):
                self._enter(host)
        unseen = (
            node for node, host in self.hosts.items() if node not in seen and host.address not in in_use
        )
        self.unseen_s = {node: self.unseen_s.get(node, now_s) for node in unseen}
        for node in [node for node, since_s in self.unseen_s.items() if now_s > since_s + FORGET_S]:
            self._forget(node)
        self.retired_s = {
            address: None if address in in_use else since_s or now_s
            for address, since_s in self.retired_s.items()
            if not since_s or now_s < since_s + RETIRED_S
        }

    def revoke(self, removals_s: Mapping[str, float]) -> None:
        """Drop the keys of the hosts that were removed from the cluster since their key exchange."""
        for node, removed_s in removals_s.items():
            if node in self.agreements and self.agreements[node].removed_s != removed_s:
                del self.agreements[node]

    def due(self, members: Iterable[Member]) -> list[Endpoint]:
        """The hosts with which to exchange offers now. A host behind NAT only asks its relay."""
        partners = () if self.me.relay else self._partners()
        hosts = (endpoint_of(member) for member in members if member.present and member.node in partners)
        return [host for host in hosts if not host.relay and not self.agreed(host)]

    def agreed(self, host: Endpoint) -> bool:
        last = self.agreements.get(host.node)
        return last is not None and last.theirs.host == host and last.ours == self.offer(host.node)

    def next_hop(self, host: Endpoint) -> str:
        """The peer that gets what this host encrypts for `host`."""
        return self.me.relay or (host.node if host.relay in ("", self.me.node) else host.relay)

    def plan(self) -> Plan:
        me, hosts = self.me, [host for _, host in sorted(self.hosts.items())]
        relayed = [host for host in hosts if host.relay and not me.relay]
        foreign = self.admitted()
        sealed = {*self.foreign, *self.retired_s} - {host.address for host in (me, *hosts)}
        peers = [self._peer(node, relayed) for node in sorted(self._partners() & self.agreements.keys())]
        aliases = {at for at in sealed if is_alias(at, me.address)}
        for at, peer in foreign.items():
            endpoint = peer.endpoint if at in aliases else (at, peer.port)
            peers.append(
                Peer(peer.public_key, peer.preshared_key, (at,), endpoint, KEEPALIVE_S if endpoint else 0)
            )
        return Plan(
            (*(host.address for host in hosts if encrypts(me, host)), *sorted(sealed - aliases)),
            tuple(peers),
            tuple(host.address for host in relayed),
            tuple((h.address, str(ip_interface(h.inside).ip)) for h in hosts if side_by_side(me, h)),
            self.relay,
            any(host.relay == me.node for host in relayed),
            tuple((at, network) for at, peer in foreign.items() for network in peer.networks),
            self.alias if aliases else "",
        )

    def _partners(self) -> set[str]:
        """The hosts needed as WireGuard peers. A relay needs all hosts that use no other relay."""
        me, hosts = self.me, self.hosts.values()
        if me.relay:
            return {me.relay}
        relays = {host.relay for host in hosts}
        direct = (host for host in hosts if host.encrypt and host.relay in ("", me.node))
        return {host.node for host in direct if encrypts(me, host) or relays & {me.node, host.node}}

    def _peer(self, node: str, relayed: Iterable[Endpoint]) -> Peer:
        agreement = self.agreements[node]
        theirs, host = agreement.theirs, agreement.theirs.host
        key = agreement.preshared_key
        if self.me.relay:
            return Peer(theirs.public_key, key, ("0.0.0.0/0",), self.relay, KEEPALIVE_S)
        behind = (other.address for other in relayed if other.relay == node)
        addresses = (host.address, *filter(is_address, theirs.addresses), *behind)
        return Peer(theirs.public_key, key, addresses, None if host.relay else (host.address, host.port))

    def _enter(self, host: Endpoint) -> None:
        for other in [*self.hosts.values()]:
            if other.address == host.address and other.node != host.node:
                self._forget(other.node)
        self.hosts[host.node] = host

    def _forget(self, node: str) -> None:
        for table in (self.hosts, self.agreements, self.unseen_s):
            table.pop(node, None)
