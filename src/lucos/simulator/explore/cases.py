"""The cases that are explored: those of `QUICK` take seconds each, those of `LONG` minutes."""

from __future__ import annotations

from collections.abc import Callable

from lucos.simulator.explore.case import Bounds, Case
from lucos.simulator.explore.dvms import DvmsCase
from lucos.simulator.explore.ring import RingCase
from lucos.simulator.explore.swim import SwimCase

Make = Callable[[], Case]


def _dvms(name: str, bounds: Bounds) -> Make:
    capacities, vms, drained = {
        # One host must be drained, and the other has free capacity.
        "two": ((1, 1), (1, 0), ("h1",)),
        # The next host is full: the partition must grow.
        "three": ((1, 1, 1), (1, 1, 0), ("h1",)),
        # Two hosts must be emptied into the third: two partitions in each other's way.
        "rivals": ((1, 1, 2), (1, 1, 0), ("h1", "h2")),
        # The same with a free host for each.
        "four": ((1, 1, 1, 1), (1, 1, 0, 0), ("h1", "h2")),
    }[name.partition("-")[0]]
    return lambda: DvmsCase(name, capacities=capacities, vms=vms, drained=drained, bounds=bounds)


def _swim(name: str, count: int, bounds: Bounds, *, joining: bool = False) -> Make:
    return lambda: SwimCase(name, tuple(f"n{i + 1}" for i in range(count)), bounds=bounds, joining=joining)


def _ring(name: str, bounds: Bounds, *, newcomers: tuple[str, ...] = (), exchanges: bool = True) -> Make:
    # The key's owner is the one host that the requester does not know.
    asks = ("i", "k3") if bounds.waits else ("", "")
    return lambda: RingCase(name, bounds=bounds, newcomers=newcomers, asks=asks, exchanges=exchanges)


def _named(*cases: Make) -> dict[str, Make]:
    return {make().name: make for make in cases}


QUICK = _named(
    _dvms("two-crash-return", Bounds(crashes=1, returns=1, passes=6)),
    _dvms("three", Bounds()),
    _dvms("three-crash", Bounds(crashes=1, passes=8)),
    _dvms("three-loss", Bounds(losses=1, passes=10)),
    _dvms("three-late", Bounds(overtakes=1, passes=8)),
    _dvms("rivals", Bounds()),
    _dvms("four", Bounds()),
    _swim("swim-loss", 3, Bounds(losses=1)),
    _swim("swim-crash", 3, Bounds(crashes=1, passes=24)),
    _swim("swim-join", 3, Bounds(losses=1, passes=16), joining=True),
    _ring("ring-loss", Bounds(losses=1, passes=16), exchanges=False),
    _ring("ring-crash", Bounds(crashes=1, passes=16), exchanges=False),
    _ring("ring-join", Bounds(returns=1, passes=16), newcomers=("o",)),
    _ring("lookup-loss", Bounds(losses=1, waits=4, passes=8)),
    _ring("lookup-crash", Bounds(crashes=1, waits=2, passes=8)),
    _ring("lookup-join", Bounds(returns=1, waits=2, passes=8), newcomers=("o",)),
)
LONG = _named(
    _dvms("three-late-waits", Bounds(overtakes=1, waits=1, passes=10)),
    _dvms("three-crash-return", Bounds(crashes=1, returns=1, passes=4)),
    _dvms("three-crash-loss", Bounds(crashes=1, losses=1, passes=10)),
    _dvms("rivals-crash", Bounds(crashes=1, passes=4)),
    _dvms("rivals-loss", Bounds(losses=1, passes=12)),
    _dvms("rivals-waits", Bounds(waits=1, passes=12)),
    _dvms("four-crash", Bounds(crashes=1, passes=1)),
    _swim("swim-losses", 3, Bounds(losses=2, passes=16)),
    _swim("swim-late", 3, Bounds(losses=1, overtakes=1, passes=12)),
    _swim("swim-crash-return", 3, Bounds(crashes=1, returns=1, passes=8)),
    _swim("swim-four", 4, Bounds(crashes=1, losses=1, passes=12)),
    _ring("ring-crash-return", Bounds(crashes=1, returns=1, passes=4)),
    _ring("lookup-crash-late", Bounds(crashes=1, waits=24, passes=24)),
    _ring("lookup-join-late", Bounds(returns=1, waits=12, passes=16), newcomers=("o",)),
)
CASES = QUICK | LONG
