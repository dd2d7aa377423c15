"""Decides when a migration to another site is worth its cost. Pure.

Each other site accumulates a lead: the latency that it would have saved. A VM migrates once the lead equals
the migration time, as in the counter algorithm for page migration (Black and Sleator, 1989). The lead must
also have lasted for a minimum time, so that a burst causes no migration.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

import msgspec

from lucos.environments.near.distances import Sites

MARGIN = 0.1
"""Only savings above this fraction of the current latency count for a site."""
PATIENCE_S = 30.0
RECENT_S = 6 * 3600.0
"""Each migration within this window doubles the minimum wait, so the window has at most nine."""


class Waits(msgspec.Struct, frozen=True):
    """The time spent on round trips: `now_s`, and `at_s` if the VM were at another site."""

    now_s: float
    at_s: dict[str, float]


class Demand(msgspec.Struct):
    """The round trips through one port, by the site where they enter. `outside_s`: their time outside."""

    trips: dict[str, float] = {}
    outside_s: float = 0.0


def users_waits(sites: Sites, here: str, ports: Sequence[tuple[Demand, set[str]]]) -> Waits:
    """Total user latency by site, for a VM that is now at the site `here`.

    Each port comes with the sites of its other VMs. The nearest VM serves a user.
    """
    at_s = dict.fromkeys((here, *sites.names), sum(demand.outside_s for demand, _ in ports))
    for demand, others in ports:
        for entry, trips in demand.trips.items():
            without_s = min((sites.rtt_s(entry, other) for other in others), default=inf)
            for site in at_s:
                at_s[site] += trips * min(without_s, sites.rtt_s(entry, site))
    return Waits(at_s.pop(here), at_s)


class Lead(msgspec.Struct):
    """A site would have saved `saved_s` of latency over `lasted_s`, `gain_s` of it in the last interval."""

    saved_s: float = 0.0
    lasted_s: float = 0.0
    gain_s: float = 0.0


class Account:
    """The latency that each other site would have saved for one VM."""

    def __init__(self) -> None:
        self.leads: dict[str, Lead] = {}
        self._moves_s: list[float] = []

    def note(self, waits: Waits | None, span_s: float) -> None:
        """Account for the last interval of `span_s`. `waits` is None if nothing was measured."""
        for lead in self.leads.values():
            lead.gain_s = 0.0
        if waits is None:
            return
        for site, there_s in waits.at_s.items():
            gain_s = (1 - MARGIN) * waits.now_s - there_s
            lead = self.leads.pop(site, Lead())
            if lead.saved_s + gain_s > 0:
                lasted_s = lead.lasted_s + span_s if gain_s > 0 else lead.lasted_s
                self.leads[site] = Lead(lead.saved_s + gain_s, lasted_s, gain_s)

    def moved(self, now_s: float) -> None:
        self._moves_s = [*(at_s for at_s in self._moves_s if at_s > now_s - RECENT_S), now_s]
        self.leads.clear()

    def patience_s(self, move_s: float, now_s: float) -> float:
        """How long another site must have been better, so that its lead probably outlasts a migration."""
        return max(move_s, PATIENCE_S * 2.0 ** sum(at_s > now_s - RECENT_S for at_s in self._moves_s))

    def ranked(self) -> list[str]:
        """The sites that are better now, the one with the greatest lead first."""
        better = [site for site, lead in self.leads.items() if lead.gain_s > 0]
        return sorted(better, key=lambda site: (-self.leads[site].saved_s, site))

    def due(self, move_s: Mapping[str, float], now_s: float, *, counted: bool) -> list[str]:
        """The sites worth a migration now, best first. With `counted`, savings must cover its duration."""
        return [
            site
            for site in self.ranked()
            if self.leads[site].lasted_s >= self.patience_s(move_s[site], now_s)
            and (self.leads[site].saved_s >= move_s[site] or not counted)
        ]
