"""Finds the nearest hosts outside a set, with a bounded table of candidates that travels with the search.

Each host knows the hosts near itself. The search merges the tables of the visited hosts, and so spirals
outwards. Source: DVMS with locality (Euro-Par 2014).
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from heapq import nsmallest
from math import inf

import msgspec

from lucos.overlay.members import Coordinate, Member
from lucos.overlay.vivaldi import distance_s

SPIRAL_MAX = 64


class Spot(msgspec.Struct, frozen=True, array_like=True):
    """A host and its Vivaldi coordinate."""

    node: str
    coordinate: Coordinate


def spots(members: Iterable[Member]) -> list[Spot]:
    """The present members that have a coordinate."""
    return [Spot(m.node, m.coordinate) for m in members if m.coordinate is not None and m.present]


def nearest_outside(origin: Coordinate, members: Iterable[Member], outside: Container[str]) -> list[str]:
    """Present members not in `outside`, nearest to `origin` first. Those without a coordinate come last."""
    present = (m for m in members if m.present and m.node not in outside)
    order = [(distance_s(origin, m.coordinate) if m.coordinate else inf, m.node) for m in present]
    return [node for _, node in sorted(order)]


class Spiral(msgspec.Struct, frozen=True, array_like=True):
    """The known hosts nearest to `origin`, nearest first, at most `SPIRAL_MAX`. Travels with a search.

    Merging is commutative, associative and idempotent: the nearer of a host's two coordinates is kept.
    """

    origin: Coordinate
    spots: tuple[Spot, ...] = ()

    def merged(self, others: Iterable[Spot], outside: Container[str] = ()) -> Spiral:
        """Return a copy with `others` added and the hosts in `outside` removed."""
        best: dict[str, tuple[float, str, Spot]] = {}
        for spot in (*self.spots, *others):
            if spot.node in outside:
                continue
            entry = (distance_s(self.origin, spot.coordinate), spot.node, spot)
            if spot.node not in best or self._key(entry) < self._key(best[spot.node]):
                best[spot.node] = entry
        kept = nsmallest(SPIRAL_MAX, best.values(), key=self._key)
        return Spiral(self.origin, tuple(spot for _, _, spot in kept))

    def next_outside(self, outside: Container[str]) -> str | None:
        """The nearest node not in `outside`, None when the table has no more."""
        return next((spot.node for spot in self.spots if spot.node not in outside), None)

    @staticmethod
    def _key(entry: tuple[float, str, Spot]) -> tuple[float, str, float, float, float, float]:
        where = entry[2].coordinate
        return (entry[0], entry[1], where.x_s, where.y_s, where.height_s, where.error)
