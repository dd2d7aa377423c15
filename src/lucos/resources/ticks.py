"""Schedules a host's checks of its VMs, for hypervisors that report changes by themselves."""

from __future__ import annotations

from lucos.actors import Reminder, World
from lucos.actors.world import Timer


class Tick(Reminder, frozen=True):
    pass


class Ticks:
    """At most one `Tick` is pending. The first comes at once."""

    def __init__(self, world: World, period_s: float) -> None:
        self._world = world
        self._period_s = period_s
        self._timer: Timer = world.after(0.0, Tick())
        self._soon = True

    def came(self) -> None:
        self._soon = False

    def after(self, delay_s: float = 0.0) -> None:
        """Schedule the next tick after `delay_s`, or within a period if that is longer."""
        soon = delay_s <= self._period_s
        if not (soon and self._soon):
            self._timer.cancel()
            self._timer, self._soon = self._world.after(max(delay_s, self._period_s), Tick()), soon
