"""The load of a bare-metal hypervisor, whose program is asked less often than the host takes samples."""

from __future__ import annotations

from lucos.hypervisors.command.protocol import Usage

PERIOD_S = 15.0


class Meter:
    def __init__(self, usage: Usage, now_s: float) -> None:
        self._readings = (usage, now_s - PERIOD_S), (usage, now_s)

    @property
    def usage(self) -> Usage:
        return self._readings[1][0]

    def note(self, usage: Usage, now_s: float) -> None:
        self._readings = self._readings[1], (usage, now_s)

    def cpu_time_s(self, vm: str, now_s: float) -> float:
        """Lags by one period, so that it grows evenly between readings."""
        (old, old_s), (new, new_s) = self._readings
        until_s = new.cpu_times_s.get(vm, 0.0)
        from_s = min(old.cpu_times_s.get(vm, 0.0), until_s)  # a reboot resets the counter
        return from_s + (until_s - from_s) * min((now_s - new_s) / (new_s - old_s), 1.0)
