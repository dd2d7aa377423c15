"""The answers about energy."""

from __future__ import annotations

import msgspec

from lucos.api.overview import LoadSeries
from lucos.api.power_saving import SavingSettings
from lucos.model import Resources
from lucos.model.energy import PowerDraw, WattsSource
from lucos.model.ready import ready


@ready
class EnergyRow(msgspec.Struct, frozen=True):
    """A host's energy since the Unix time `since_s`, which is 0 if nothing is recorded.

    `power`: what the host draws now; null if unknown.
    `used_kwh`: by source.
    `saved_kwh`: an estimate: the time asleep, times the idle power less the standby power.
    `idle`: that idle power.
    """

    node: str
    status: str
    power: PowerDraw | None = None
    used_kwh: dict[WattsSource, float] = {}
    saved_kwh: float = 0.0
    idle: PowerDraw | None = None
    slept_s: float = 0.0
    since_s: float = 0.0


class HostHistory(msgspec.Struct, frozen=True):
    """A host's load in the last week.

    `watts`: its power at evenly spaced CPU loads from idle to full, derived from `source`.
    `stays_on`: why it cannot sleep at any load.
    `unprepared`: what it needs before it can sleep.
    """

    node: str
    site: str
    capacity: Resources
    loads: LoadSeries
    watts: tuple[float, ...]
    standby_watts: float
    source: WattsSource
    stays_on: tuple[str, ...] = ()
    unprepared: tuple[str, ...] = ()


@ready
class PowerHistory(msgspec.Struct, frozen=True):
    """The input of `luc power-saving estimate`.

    `missing`: the hosts that sleep or do not answer.
    `wake_s`: the longest time that a host took for its last wake; 0 if none has woken.
    """

    hosts: list[HostHistory]
    missing: list[str]
    settings: SavingSettings
    wake_s: float = 0.0
