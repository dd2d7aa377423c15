"""Which host a partition visits next: the next on the ring, or the nearest to its initiator.

Hosts know only a part of the others. Along the ring that is enough, since each new leader knows its own
successors. By locality the leaders pass on what they know, so that partitions grow in a spiral around their
initiator. Source: Pastor, Bertier, Desprez, Lebre, Quesnel, Tedeschi, Euro-Par 2014.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from lucos.overlay.members import Coordinate, Member
from lucos.overlay.neighbours import Spiral, spots
from lucos.overlay.ring import successor_order
from lucos.resources.schedulers.dvms.messages import Busy, Isp, Visit

RING = "ring"
LOCALITY = "locality"
VARIANTS = (RING, LOCALITY)


class Neighbours:
    """The membership view of `node`, in the order in which partitions visit hosts."""

    def __init__(self, node: str, variant: str) -> None:
        self._node = node
        self._local = variant == LOCALITY
        self._here: Coordinate | None = None
        self._others: dict[str, Member] = {}
        self._order: list[str] | None = []

    def learn(self, members: Iterable[Member]) -> set[str]:
        """Replace the view. Returns the hosts in it that are dead or have left."""
        gone: set[str] = set()
        self._others = {}
        for member in members:
            if member.node == self._node:
                self._here = member.coordinate
            elif member.present:
                self._others[member.node] = member
            else:
                gone.add(member.node)
        self._order = None
        return gone

    def unseen(self, nodes: Iterable[str]) -> tuple[str, ...]:
        """The `nodes` that are not live members of this host's view."""
        return tuple(node for node in nodes if node != self._node and node not in self._others)

    def spiral(self) -> Spiral | None:
        """A new spiral around this host; None for the ring variant, or without coordinates."""
        return Spiral(self._here) if self._local and self._here is not None else None

    def widened(self, spiral: Spiral | None) -> Spiral | None:
        """The spiral merged with the hosts in this host's view."""
        return spiral.merged(spots(self._others.values())) if spiral is not None else None

    def outwards(self, spiral: Spiral | None) -> list[str]:
        """The hosts to visit, in order: those of the spiral, then along the ring."""
        if self._order is None:
            self._order = successor_order(self._others, self._node)
        return [*(spot.node for spot in spiral.spots), *self._order] if spiral is not None else self._order


class Route:
    """Which hosts a partition has asked. Each leader passes this on in its `Visit`, which has the fields."""

    def __init__(self, neighbours: Neighbours, visit: Visit) -> None:
        self._neighbours = neighbours
        self._spiral = neighbours.widened(visit.spiral)
        self.visited = dict.fromkeys(visit.visited)
        self.holders = {holder.node: holder for holder in visit.holders}
        self.needed_pct = visit.needed_pct
        self.full = visit.full
        self.everyone = visit.everyone
        self.spare_pct = visit.spare_pct

    def next(self, members: tuple[str, ...]) -> str | None:
        """The next host to visit; None if none is left."""
        return self.first(self._neighbours.outwards(self._spiral), members)

    def first(self, nodes: Iterable[str], members: tuple[str, ...]) -> str | None:
        """The first of `nodes` that has not been asked."""
        asked = {*members, *self.visited, *self.full}
        return next((node for node in nodes if node not in asked), None)

    def written_into(self, visit: Visit) -> Visit:
        return replace(
            visit,
            visited=tuple(self.visited),
            holders=tuple(self.holders.values()),
            spiral=self._spiral,
            needed_pct=self.needed_pct,
            full=self.full,
            everyone=self.everyone,
            spare_pct=self.spare_pct,
        )

    def refused(self, answer: Busy) -> None:
        holder = answer.holder
        if answer.full:
            self.full += (holder.node,)
            self.spare_pct += answer.spare_pct
        else:
            self.visited.update(dict.fromkeys((holder.node, *holder.members)))
            self.holders[holder.node] = holder

    def freed(self, node: str) -> None:
        """Allow new visits to a busy host that is free now, and to the members of its partition."""
        holder = self.holders.pop(node, None)
        for name in (node, *(holder.members if holder else ())):
            self.visited.pop(name, None)

    def absorbed(self, isp: Isp, members: tuple[str, ...]) -> None:
        self.holders = {node: holder for node, holder in self.holders.items() if holder.isp != isp}
        self.full = tuple(node for node in self.full if node not in members)
        self.visited = {node: None for node in self.visited if node not in members}
