"""Each host's energy account. It is in the registry, so it can be read while the host sleeps. Sans-IO."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.control.power_states import HostPower
from lucos.hypervisors.simulated.energy import watts_at
from lucos.model.energy import PowerDraw, WattsSource
from lucos.model.ready import ready
from lucos.registry.table import Owner, Table

JOULES_PER_KWH = 3.6e6
READINGS_MAX = 20_000
"""Older readings fade from a fit. This many take a week."""
LOAD_DEVIATION_MIN = 0.05
"""Loads that vary less do not determine a slope."""


def default_model(cpus: float) -> tuple[float, ...]:
    """Watts when idle and at full load: a rough guess for a rack server."""
    return 50 + 1.5 * cpus, 80 + 5 * cpus


class Fit(msgspec.Struct, frozen=True):
    """The running means for a least-squares line of watts over CPU load (0 to 1)."""

    count: int = 0
    load: float = 0.0
    watts: float = 0.0
    load_squared: float = 0.0
    load_watts: float = 0.0

    def add(self, load: float, watts: float) -> Fit:
        count = min(self.count + 1, READINGS_MAX)
        pairs = zip(msgspec.structs.astuple(self)[1:], (load, watts, load * load, load * watts), strict=True)
        return Fit(count, *(mean + (value - mean) / count for mean, value in pairs))

    def curve(self, model: tuple[float, ...]) -> tuple[float, ...]:
        """Watts from idle to full load. Without a plausible line, `model` scaled to the readings."""
        if (variance := self.load_squared - self.load**2) >= LOAD_DEVIATION_MIN**2:
            slope = (self.load_watts - self.load * self.watts) / variance
            if slope >= 0 and (idle := self.watts - slope * self.load) > 0:
                return idle, idle + slope
        return tuple(watts * self.watts / watts_at(model, self.load) for watts in model)


@ready
class EnergyAccount(msgspec.Struct, frozen=True):
    """A host's energy since the Unix time `since_s`. It includes the first `slept_s` of the host's sleep."""

    since_s: float
    model: tuple[float, ...]
    standby_watts: float
    fits: dict[WattsSource, Fit] = {}
    used_j: dict[WattsSource, float] = {}
    saved_j: float = 0.0
    slept_s: float = 0.0

    @property
    def source(self) -> WattsSource:
        """The source of `curve`."""
        return next((source for source in WattsSource if source in self.fits), WattsSource.MODEL)

    @property
    def curve(self) -> tuple[float, ...]:
        return self.fits[self.source].curve(self.model) if self.fits else self.model

    def with_reading(self, draw: PowerDraw, load: float, interval_s: float) -> EnergyAccount:
        fits = self.fits
        if draw.source is not WattsSource.MODEL:
            fits = fits | {draw.source: fits.get(draw.source, Fit()).add(load, draw.watts)}
        return replace(self, fits=fits, used_j=self._plus(draw.source, draw.watts * interval_s))

    def with_sleep(self, power: HostPower | None, now_s: float) -> EnergyAccount:
        """Count the sleep until now. Sleep saves only idle power, as the VMs run elsewhere."""
        slept_s = power.slept_until(now_s) if power else 0.0
        more_s = max(slept_s - self.slept_s, 0.0)
        saved_j = self.saved_j + max(self.curve[0] - self.standby_watts, 0.0) * more_s
        used_j = self._plus(WattsSource.MODEL, self.standby_watts * more_s)
        return replace(self, used_j=used_j, saved_j=saved_j, slept_s=slept_s)

    def _plus(self, source: WattsSource, joules: float) -> dict[WattsSource, float]:
        return self.used_j | {source: self.used_j.get(source, 0.0) + joules} if joules else self.used_j


ENERGY = Table("energy/", EnergyAccount, owner=Owner.HOST)
