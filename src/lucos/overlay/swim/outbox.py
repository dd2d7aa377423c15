"""Builds datagrams: this host's record, then the records concerned, then the gossip that still fits."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil, log2

import msgspec

from lucos.actors import Datagram, World, address, encode_frame
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, SwimGossip
from lucos.overlay.ring import ring_position
from lucos.overlay.settings import MembershipSettings
from lucos.overlay.swim.identity import Identity
from lucos.overlay.swim.member_table import MemberTable

Gossip = tuple[Member, ...]

_encoder = msgspec.msgpack.Encoder()


def at(member: Member) -> str:
    """The address of a member's membership actor by IP and port, which needs no name lookup."""
    return f"@{member.address}:{member.membership_port}/{MEMBERSHIP}"


# News to piggyback on datagrams: each a bounded number of times, the least sent first, within a budget.
def record_bytes(member: Member) -> int:
    """The encoded size of a record, in bytes."""
    return len(_encoder.encode(member))


class _Update:
    __slots__ = ("bytes", "member", "sent")

    def __init__(self, member: Member) -> None:
        self.member = member
        self.bytes = record_bytes(member)
        self.sent = 0


class GossipQueue:
    """At most one update per node: a newer one replaces its predecessor."""

    def __init__(self, retransmit_factor: int) -> None:
        self._factor = retransmit_factor
        self._updates: dict[str, _Update] = {}

    def __len__(self) -> int:
        return len(self._updates)

    def add(self, member: Member) -> None:
        self._updates[member.node] = _Update(member)

    def take(self, budget_bytes: int, members: int, skip: set[str]) -> list[Member]:
        """Updates that fit a datagram, none about `skip`; `members` bounds how often each is sent."""
        limit = self._factor * ceil(log2(members + 1))
        chosen: list[Member] = []
        for update in sorted(self._updates.values(), key=lambda u: u.sent):
            if update.member.node in skip or update.bytes > budget_bytes:
                continue
            budget_bytes -= update.bytes
            chosen.append(update.member)
            update.sent += 1
            if update.sent >= limit:
                del self._updates[update.member.node]
        return chosen


class Outbox:
    def __init__(
        self, world: World, settings: MembershipSettings, identity: Identity, table: MemberTable
    ) -> None:
        self._world = world
        self._settings = settings
        self._identity = identity
        self._table = table
        self._news = GossipQueue(settings.retransmit_factor)

    def tell(self, record: Member) -> None:
        """Queue `record` to be piggybacked on outgoing datagrams."""
        self._news.add(record)

    def send(self, node: str, build: Callable[[Gossip], Datagram], about: Gossip = (), to: str = "") -> None:
        """Send `build(gossip)` to `node`: this host's record, `about`, and the updates that still fit.

        An absent host gets no updates, as they would be stale after a network partition.
        """
        to = to or address(node, MEMBERSHIP)
        message = build((self._identity.record, *about))
        if len(self._news):
            known = self._table.members.get(node)
            if known is not None and known.present:
                used = len(encode_frame(to, address(self._world.node, self._world.name), message))
                # Two bytes for the head of a longer array.
                available = self._settings.datagram_bytes - used - 2
                included = {node, *(member.node for member in about)}
                news = self._news.take(available, len(self._table.members), included)
                message = build((self._identity.record, *about, *news))
        self._world.send(to, message)

    def broadcast(self, *about: Member) -> None:
        """Send an urgent update to `fanout` members. A full view prefers the subject's ring neighbours."""
        chosen: dict[str, None] = {}
        if self._table.full and about:
            ring, position = self._table.ring, ring_position(about[0].node)
            neighbours = ring.after(position, self._settings.successors + 1)
            neighbours += ring.before(position, self._settings.successors)
            chosen = dict.fromkeys(node for node in neighbours if node != about[0].node)
        for node in self.sample(self._settings.fanout):
            if len(chosen) < self._settings.fanout:
                chosen[node] = None
        for node in chosen:
            self.send(node, SwimGossip, about)

    def sample(self, count: int, but: str = "") -> list[str]:
        """Random present members."""
        names = self._table.ring.names
        if but and but in self._table.ring:
            names = [name for name in names if name != but]
        return self._world.random.sample(names, min(count, len(names)))
