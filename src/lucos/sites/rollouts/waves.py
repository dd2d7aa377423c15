"""Divides sites into waves, and decides whose turn it is. Sans-IO."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence
from math import ceil
from typing import NamedTuple

from lucos.api.rollouts import SiteState
from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.model.site_selector import SiteSelector, SiteTags
from lucos.sites.rollouts.records import Rollout, Waves

AT_ONCE, CAREFUL = "100%", "1,10%,100%"
UNCONFIRMED = "waits until other sites confirm that the rollout continues"
WAVES_MAX = 16
LOST_MAX = 2
"""How many more sites may fall silent than succeed. The change itself may be what cuts them off."""
_AMOUNT = re.compile(r"[-0-9.]*%?")
_VALID_AMOUNT = re.compile(r"[1-9][0-9]{0,3}|([1-9][0-9]?|100)%")
_OUT = (SiteState.DONE, SiteState.FAILED, SiteState.BLOCKED, SiteState.LEFT, SiteState.UNREACHABLE)
_HINT = "write growing totals or sites, such as 1,10%,100% or shop1+shop2,tag:pilot,50%"


def divide(text: str, changing: Sequence[str], selected: SiteTags) -> Waves:
    """A number or a percentage is the total at the end of a wave. The remaining sites are a last wave."""
    terms = tuple(term.strip() for term in text.split(","))
    if len(terms) > WAVES_MAX:
        raise InputError(f"--waves: a rollout has at most {WAVES_MAX} waves", hint=_HINT)
    named = {term: _named(term, selected) for term in terms}
    free = [site for site in changing if not any(site in sites for sites in named.values())]
    order: list[str] = []
    ends = set()
    for term in terms:
        order += [site for site in named[term] if site in changing and site not in order]
        total = 1 if named[term] else _total(term, len(changing))
        while free and len(order) < total:
            order.append(free.pop(0))
        ends.add(len(order))
    gates = sorted(end for end in ends if 0 < end < len(changing))
    if not gates and terms[0] != AT_ONCE and len(selected) > len(changing):
        gates = [max(len(changing), 1)]  # for the sites that are unreachable now
    return Waves(terms, (*order, *free), (*gates,))


def _named(term: str, selected: SiteTags) -> list[str]:
    if _VALID_AMOUNT.fullmatch(term):
        return []
    if _AMOUNT.fullmatch(term):
        raise InputError(f"--waves: {term!r} is not a number of sites", hint=_HINT)
    selector = SiteSelector.parse(term.replace("+", ","))
    if (strangers := selector.names - selected.keys()) or not (sites := selector.matching(selected)):
        why = f"--waves: each_site does not select {listed(sorted(strangers) or [term])}"
        raise InputError(why, hint=f"it selects {listed(selected)}")
    return sites


def _total(term: str, sites: int) -> int:
    return ceil(int(term[:-1]) * sites / 100) if term.endswith("%") else int(term)


def queue_of(rollout: Rollout, tags: SiteTags) -> list[str]:
    """The selected sites. Those that the plan did not reach, or that came later, are last."""
    selected = dict.fromkeys(SiteSelector.parse(rollout.current.selector).matching(tags))
    return [site for site in dict.fromkeys(rollout.waves.order) | selected if site in selected]


def wave_at(waves: Waves, position: int) -> int:
    return bisect_right(waves.gates, position) + 1


def closed_gate(waves: Waves, successes: int) -> int | None:
    """How many sites may have the change now. None once the last wave is open."""
    return next((gate for gate in waves.gates if successes < gate), None)


class Turn(NamedTuple):
    """`wait` is why a site must wait; empty if it may start. The states of the sites in `ask` may tell."""

    wait: str = ""
    ask: tuple[str, ...] = ()
    is_stuck: bool = False

    @property
    def is_long(self) -> bool:
        return self.wait not in ("", UNCONFIRMED) and not self.ask


def turn_of(
    waves: Waves, ahead: Sequence[str], successes: Collection[str], states: Mapping[str, SiteState]
) -> Turn:
    """For the site behind those `ahead`. It joins an earlier wave if a place there would stay empty."""
    gate = closed_gate(waves, len(successes))
    if gate is None or len(ahead) < gate:
        return Turn()
    wait = f"waits for wave {wave_at(waves, len(successes))}"
    for site in reversed(ahead[gate:]):
        if site not in successes and site not in states:
            return Turn(wait, (site,))
        if states.get(site) in (SiteState.WAITING, SiteState.FETCHING):
            return Turn(wait)
    pending = [site for site in ahead if site not in successes]
    if unknown := [site for site in pending if site not in states]:
        return Turn(wait, (*unknown,))
    if len(successes) + sum(states[site] not in _OUT for site in pending) >= gate:
        return Turn(wait)
    lost = [site for site in pending if states[site] is SiteState.UNREACHABLE and site in waves.order]
    if len(lost) > LOST_MAX + len(successes):
        why = f"{listed(lost, 4)} fell silent in their turn; if the change is not the cause, apply it again"
        return Turn(f"{why} with --waves", is_stuck=True)
    return Turn()


def listeners(sites: Sequence[str], site: str) -> list[str]:
    """Whom a site tells: a ring and a de Bruijn graph, so each hears from three, within log2(n) hops."""
    at = sites.index(site)
    return sorted({sites[index % len(sites)] for index in (at + 1, 2 * at, 2 * at + 1)} - {site})
