"""Power model of hosts: watts by CPU load, and energy, exact between changes of load or power state."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum


class Power(StrEnum):
    """`FALLING` goes to standby and `WAKING` comes back; both draw what an idle host draws."""

    ON = "on"
    FALLING = "going to standby"
    STANDBY = "in standby"
    WAKING = "waking up"
    OFF = "off"


ON = Power.ON


def watts_at(table: Sequence[float], load: float) -> float:
    """Watts at `load` (0 idle to 1 full): linear between the evenly spaced points of `table`."""
    place = load * (last := len(table) - 1)
    if not 0.0 < place < last:
        return table[last if place > 0.0 else 0]
    below = int(place)
    return table[below] + (table[below + 1] - table[below]) * (place - below)


class Meter:
    """Counts the energy of one host, which draws `watts` now. `table` is its watts from idle to full.

    Without any load it draws `unloaded_watts`, or as idle when that is None.
    """

    __slots__ = ("_joules", "_since_s", "standby_watts", "table", "unloaded_watts", "watts")

    def __init__(
        self, table: Sequence[float], standby_watts: float, now_s: float, unloaded_watts: float | None = None
    ) -> None:
        self.table = tuple(table)
        self.standby_watts = standby_watts
        self.unloaded_watts = self.table[0] if unloaded_watts is None else unloaded_watts
        self._joules = 0.0
        self._since_s = now_s
        self.watts = self.unloaded_watts

    def turn(self, power: Power, load: float, now_s: float) -> None:
        """Count the energy up to now, and set `watts` for the new state and load."""
        self._joules += self.watts * (now_s - self._since_s)
        self._since_s = now_s
        if power is ON:
            self.watts = watts_at(self.table, load) if load > 0 else self.unloaded_watts
        elif power is Power.STANDBY:
            self.watts = self.standby_watts
        else:
            self.watts = 0.0 if power is Power.OFF else self.table[0]

    def energy_j(self, now_s: float) -> float:
        """Joules drawn up to now."""
        return self._joules + self.watts * (now_s - self._since_s)
