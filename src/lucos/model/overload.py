"""Describes a host that receives VMs although it lacks CPU capacity."""

from __future__ import annotations

import msgspec


class Overload(msgspec.Struct, frozen=True):
    """A host whose VMs will demand more CPU than it has.

    `load_pct`: the expected demand, in percent of a core.
    `capacity_pct`: the host's CPU capacity for VMs.
    """

    node: str
    load_pct: float
    capacity_pct: float

    def __str__(self) -> str:
        wanted = f"its VMs want {self.load_pct:.0f} % CPU, and it has {self.capacity_pct:.0f} %"
        return f"{self.node} will be overloaded: {wanted}"


def overload_of(node: str, load_pct: float, capacity_pct: float) -> Overload | None:
    """The overload, or None unless the load exceeds the capacity after rounding for display."""
    over = round(load_pct) > round(capacity_pct)
    return Overload(node, round(load_pct, 1), round(capacity_pct, 1)) if over else None
