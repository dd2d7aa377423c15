"""A host's terms: the cluster rules that apply to it.

The host enforces them and reports them to schedulers.
"""

from __future__ import annotations

import re
from functools import lru_cache

import msgspec


@lru_cache(maxsize=4096)
def word_of(name: str) -> str:
    """A VE, site or tag as it is written in a variable: `eu_west` for EU-West."""
    return re.sub(r"\W", "_", name.lower())


class Bar(msgspec.Struct, frozen=True, omit_defaults=True):
    """A `rule` that bans `ves` from a host, or with `but` all other VEs. `place` is `FILE:LINE`."""

    rule: str
    place: str
    ves: tuple[str, ...] = ()
    but: bool = False

    def concerns(self, ve: str) -> bool:
        return (word_of(ve) in self.ves) != self.but

    def __str__(self) -> str:
        return f"{self.rule} ({self.place})"


class Limit(msgspec.Struct, frozen=True, omit_defaults=True):
    """A `rule` that reserves the fraction `free` of a host's `resource`, or caps its use at `most`."""

    rule: str
    place: str
    resource: str
    free: float = 0.0
    most: float | None = None

    def left_of(self, offered: float) -> float:
        return offered * (1.0 - self.free) if self.most is None else min(offered, self.most)

    def __str__(self) -> str:
        return f"{self.rule} ({self.place})"


class Terms(msgspec.Struct, frozen=True, omit_defaults=True):
    """The cluster rules for one host, as of `revision` (0: no rules). `binding`: some host has a rule.

    `closed` says why the host accepts no new VMs of the VEs in `closed_to` (empty: of any VE).
    `reserved_pct` and `reserved_mib` are the amounts that `limits` subtract from the host's capacity.
    `tags` are the host's tags, for policies.
    """

    revision: int = 0
    binding: bool = False
    bars: tuple[Bar, ...] = ()
    limits: tuple[Limit, ...] = ()
    closed: str = ""
    reserved_pct: float = 0.0
    reserved_mib: float = 0.0
    closed_to: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()

    def bar(self, ve: str) -> Bar | None:
        """The first rule that keeps the VMs of this VE off the host."""
        return next((bar for bar in self.bars if bar.concerns(ve)), None)

    def closed_for(self, ve: str) -> str:
        """Why the host accepts no new VM of this VE, ignoring `bars`; "" if it accepts them."""
        return self.closed if not self.closed_to or word_of(ve) in self.closed_to else ""

    def left_of(self, resource: str, offered: float) -> float:
        """The amount of a resource that VMs may use. The strictest limit applies."""
        return min(
            (each.left_of(offered) for each in self.limits if each.resource == resource), default=offered
        )

    @property
    def takes_none(self) -> bool:
        return bool(self.closed and not self.closed_to) or any(bar.but and not bar.ves for bar in self.bars)


NO_TERMS = Terms()
