"""Round trips between sites, and from sites to an address. Hosts of one site count as one place."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from statistics import median

from lucos.actors import Calls, address
from lucos.environments.near.messages import FindRoundTrips, RoundTripsFound
from lucos.model.vm.near import range_in
from lucos.networks.traffic import NEAR
from lucos.overlay.members import Coordinate, Member
from lucos.overlay.vivaldi import distance_s

APART_MIN_S, UNKNOWN_S = 0.0005, 0.05
ASK_S = 0.7


class Sites:
    """The sites of some hosts, each at the median of its hosts' coordinates. Names are in small letters.

    Other cells have no coordinates. `cells_s` has the round trip from this cell to each of them.
    """

    def __init__(self, members: Iterable[Member], cells_s: Mapping[str, float] | None = None) -> None:
        self._cells_s = cells_s or {}
        self.of = {member.node: member for member in members}
        places: dict[str, list[Coordinate]] = {}
        for member in self.of.values():
            places.setdefault(member.site.lower(), []).extend(filter(None, [member.coordinate]))
        self.names = sorted(places)
        self._at = {site: _middle(coordinates) for site, coordinates in places.items() if coordinates}

    def site_of(self, node: str) -> str:
        return self.of[node].site.lower()

    def rtt_s(self, a: str, b: str) -> float:
        if a == b:
            return 0.0
        if a in self._cells_s or b in self._cells_s:  # between two other cells: by way of this cell
            return max(APART_MIN_S, self._cells_s.get(a, 0.0) + self._cells_s.get(b, 0.0))
        if a not in self._at or b not in self._at:
            return UNKNOWN_S
        return max(APART_MIN_S, distance_s(self._at[a], self._at[b]))

    def to_address_s(self, measured_s: Mapping[str, float]) -> dict[str, float]:
        """The round trip from each site, given those of some hosts. Empty if there are none.

        A site that has measured nothing is taken to reach the address by way of one that has.
        """
        known_s: dict[str, float] = {}
        for node in sorted(measured_s.keys() & self.of.keys(), key=measured_s.__getitem__):
            known_s.setdefault(self.site_of(node), measured_s[node])
        detours_s = {
            site: min(rtt_s + self.rtt_s(site, by) for by, rtt_s in known_s.items())
            for site in (self.names if known_s else ())
        }
        return detours_s | known_s


def _middle(places: list[Coordinate]) -> Coordinate:
    return Coordinate(
        median(p.x_s for p in places), median(p.y_s for p in places), median(p.height_s for p in places)
    )


async def round_trips_s(
    calls: Calls, members: Iterable[Member], addresses: Iterable[str]
) -> dict[str, dict[str, float]]:
    """The round-trip times that these hosts measured, by address and host; 0 for a host's own address."""
    hosts, wanted = list(members), tuple(sorted(addresses))
    if not wanted:
        return {}
    questions = {
        host.node: (address(host.node, NEAR), partial(FindRoundTrips, addresses=wanted)) for host in hosts
    }
    answers: dict[str, RoundTripsFound | None] = await calls.replies(questions, ASK_S)
    found: dict[str, dict[str, float]] = {}
    for each in wanted:
        found[each] = {
            node: answer.rtt_s[each] for node, answer in answers.items() if answer and each in answer.rtt_s
        }
        asked = range_in(each)
        found[each] |= {
            host.node: 0.0
            for host in hosts
            if asked and (own := range_in(host.address)) and asked.overlaps(own)
        }
    return found
