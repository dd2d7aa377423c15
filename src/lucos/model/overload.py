"""A host that gets VMs although its CPU is short."""

from __future__ import annotations

import msgspec


class Overload(msgspec.Struct, frozen=True):
    """A host whose VMs will want more CPU than it has.

    `load_pct`: what they will want, in percent of a core.
    `capacity_pct`: what the host has for them.
    """

    node: str
    load_pct: float
    capacity_pct: float

    def __str__(self) -> str:
        wanted = f"its VMs want {self.load_pct:.0f} % CPU, and it has {self.capacity_pct:.0f} %"
        return f"{self.node} will be overloaded: {wanted}"


def overload_of(node: str, load_pct: float, capacity_pct: float) -> Overload | None:
    """None unless the load is higher by an amount that people get to see."""
    over = round(load_pct) > round(capacity_pct)
    return Overload(node, round(load_pct, 1), round(capacity_pct, 1)) if over else None
