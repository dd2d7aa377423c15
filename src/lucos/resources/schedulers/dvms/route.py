"""Which hosts a partition has asked, and which it asks next. Each leader passes this on in its `Visit`."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from lucos.resources.schedulers.dvms.messages import Busy, Isp, Visit
from lucos.resources.schedulers.dvms.neighbours import Neighbours


class Route:
    """The search state of a growing partition. `Visit` describes the fields."""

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
