"""Builds datagrams: this host's record, then the records concerned, then the gossip that still fits."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors import Datagram, World, address, encode_frame
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, SwimGossip
from lucos.overlay.ring import ring_position
from lucos.overlay.settings import MembershipSettings
from lucos.overlay.swim.gossip import GossipQueue
from lucos.overlay.swim.identity import Identity
from lucos.overlay.swim.member_table import MemberTable

Gossip = tuple[Member, ...]


def at(member: Member) -> str:
    """The address of a member's membership actor by IP and port, which needs no name lookup."""
    return f"@{member.address}:{member.membership_port}/{MEMBERSHIP}"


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
                room = self._settings.datagram_bytes - used - 2
                included = {node, *(member.node for member in about)}
                news = self._news.take(room, len(self._table.members), included)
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
