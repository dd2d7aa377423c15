"""Decides which cells need relays, and which hosts relay for them. Sans-IO.

Relays follow from the directory, so a caller finds them without an announcement.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum
from hashlib import sha256
from itertools import chain, zip_longest
from math import ceil
from typing import NamedTuple

from msgspec.structs import replace

from lucos.control.federation.directory import ADDRESSES_MAX, Cell

RELAYS = 2
RELAY_SITES_MAX = 4
HIDDEN_PROBE_TURNS = 30
HIDDEN_VISITS_PER_ROUND = 5


class Relay(NamedTuple):
    site: str
    address: str


class Reach(StrEnum):
    """Whether a cell can dial the cell that asks, and if not, whether NAT is between them."""

    DIRECT = "direct"
    BLOCKED = "blocked"
    NAT = "nat"


def relay_sites(cells: Mapping[str, Cell], primary: str, name: str) -> list[Cell]:
    """The cells that may relay for the cell `name`, best first. No cell can displace the primary."""
    able = (cell for cell in cells.values() if cell.name != name and not cell.hidden)
    ranked = sorted(able, key=lambda cell: (cell.name != primary, cell.relayed, _spread(name, cell.name)))
    return ranked[:RELAY_SITES_MAX]


def is_behind_forward(cell: Cell, attached: Collection[Relay]) -> bool:
    """Whether this host is known to reach `cell` by a port forward, so that its own addresses are private."""
    return any(Relay(cell.name, address) in attached for address in cell.forwarded)


def addresses_of(cell: Cell, caller: str, attached: Collection[Relay]) -> tuple[str, ...]:
    if cell.name == caller:
        return cell.addresses
    return cell.forwarded if is_behind_forward(cell, attached) else cell.forwarded + cell.addresses


def candidates(sites: Sequence[Cell], name: str, caller: str, attached: Collection[Relay]) -> list[Relay]:
    """The hosts of `sites` that may relay for the cell `name`: first one of each site, then the others."""

    def hosts(cell: Cell) -> list[Relay]:
        addresses = addresses_of(cell, caller, attached)
        ranked = sorted(addresses, key=lambda at: (at not in cell.forwarded, _spread(name, at)))
        return [Relay(cell.name, address) for address in ranked]

    return [relay for relay in chain(*zip_longest(*map(hosts, sites))) if relay]


def wanted(relays: Sequence[Relay], failing: Collection[Relay], attached: Collection[Relay]) -> list[Relay]:
    """Two of the candidates, in two sites if possible, and the failing ones that would be better."""
    chosen = _one_per_site(relays, failing)
    if not attached:  # a port forward may yet show that the address of a site's second host is private
        return chosen
    for relay in relays:
        if relay not in chosen and _working(chosen, failing) < RELAYS:
            chosen.append(relay)
    return chosen


def _one_per_site(relays: Sequence[Relay], failing: Collection[Relay]) -> list[Relay]:
    chosen: list[Relay] = []
    for site in dict.fromkeys(relay.site for relay in relays):
        if _working(chosen, failing) == RELAYS:
            break
        for relay in (relay for relay in relays if relay.site == site):
            chosen.append(relay)
            if relay not in failing:
                break
    return chosen


def _working(relays: Sequence[Relay], failing: Collection[Relay]) -> int:
    return sum(relay not in failing for relay in relays)


def _spread(name: str, choice: str) -> bytes:
    return sha256(f"{name} {choice}".encode()).digest()


def prober(own: Cell, others: Sequence[str], primary: str, turn: int) -> str | None:
    """The cell that `own` asks in this turn to dial back."""
    if own.hidden:
        turn, pause = divmod(turn, HIDDEN_PROBE_TURNS)
        if pause:
            return None
    if own.hidden and primary in others:
        return primary
    if own.unreached_by in others:
        others = [name for name in others if name in (own.unreached_by, primary)]
    return others[(own.number + turn) % len(others)] if others else None


def after_probe(own: Cell, others: Collection[str], primary: str, peer: str, reach: Reach) -> Cell:
    """Any cell can make `own` use relays as well. Only the primary can make `own` hide its addresses."""
    has_other_cause = own.unreached_by != peer and own.unreached_by in others
    if reach is Reach.DIRECT:
        if has_other_cause:
            return replace(own, hidden=own.hidden and peer != primary)
        return replace(own, unreached_by="", hidden=own.hidden and primary not in (peer, own.name))
    if peer == primary:
        return replace(own, unreached_by=peer, hidden=reach is Reach.NAT and not own.forwarded)
    return own if has_other_cause else replace(own, unreached_by=peer)


def with_forward(own: Cell, address: str) -> Cell:
    forwarded = tuple(dict.fromkeys((address, *own.forwarded)))
    return replace(own, forwarded=forwarded[:ADDRESSES_MAX], hidden=False)


def is_visit_due(cells: Mapping[str, Cell], name: str, other: str, rounds: int) -> bool:
    """Hidden cells skip some rounds with each other, so that the load of relays does not grow with them."""
    if not (cells[name].hidden and cells[other].hidden):
        return True
    every = ceil(sum(cell.hidden for cell in cells.values()) / HIDDEN_VISITS_PER_ROUND)
    return (rounds + cells[name].number + cells[other].number) % every == 0
