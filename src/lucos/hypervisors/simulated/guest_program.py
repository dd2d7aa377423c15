"""The job of a simulated guest: phases of work and of waiting, after which the guest stops."""

from __future__ import annotations

import msgspec

from lucos.actors.simulated.runtime import Scheduled
from lucos.common.errors import InputError
from lucos.model.vm.workload import parse_workload


class Phase(msgspec.Struct, frozen=True):
    """The guest wants `cpu_pct` of a core until it was given `cpu_s` seconds of CPU, or for `duration_s`.

    Exactly one of the two is set. Neither passes while the guest does not run.
    """

    cpu_pct: float
    cpu_s: float = 0.0
    duration_s: float = 0.0

    def __post_init__(self) -> None:
        if self.cpu_pct < 0.0 or (self.cpu_s > 0.0) == (self.duration_s > 0.0):
            raise InputError(f"{self}: a phase has work (cpu_s) or a duration (duration_s), above 0")
        if self.cpu_s and not self.cpu_pct:
            raise InputError(f"{self}: work is never done with cpu_pct 0")


class Program(msgspec.Struct, frozen=True):
    """Phases one after the other; at the end of the last one the guest stops."""

    phases: tuple[Phase, ...]

    def __post_init__(self) -> None:
        if not self.phases:
            raise InputError("a program without phases", hint="give it at least one")


def program_of(workload: str) -> Program | None:
    """The program of a workload with a job, None for others."""
    steps = parse_workload(workload).steps
    phases = (Phase(float(s.cpu_pct), cpu_s=float(s.work_s), duration_s=float(s.rest_s)) for s in steps)
    return Program(tuple(phases)) if steps else None


class Run:
    """A guest's progress in its program. The progress migrates with the guest."""

    __slots__ = ("_per_s", "_rest", "_since_s", "left_s", "phase", "timer")

    def __init__(self, program: Program) -> None:
        self._rest = list(program.phases)
        self._since_s = self._per_s = 0.0
        self.timer: Scheduled | None = None
        self.next()

    def next(self) -> bool:
        """Advance to the next phase. Returns False if there is none."""
        self.cancel()
        if not self._rest:
            return False
        self.phase = self._rest.pop(0)
        # Seconds: of CPU when it works, of running when it waits.
        self.left_s = self.phase.cpu_s or self.phase.duration_s
        return True

    def pace(self, now_s: float, cores: float) -> float | None:
        """Set the guest's CPU to `cores` from now on (below 0: it does not run).

        Return the seconds until the phase ends, for the caller to set `timer`. Return None if it never ends,
        or if the current timer is still right.
        """
        per_s = max(cores, 0.0) if self.phase.cpu_s else float(cores >= 0.0)
        if per_s == self._per_s:
            return None
        self.left_s = max(self.left_s - self._per_s * (now_s - self._since_s), 0.0)
        self.cancel()
        self._since_s, self._per_s = now_s, per_s
        return self.left_s / per_s if per_s > 0.0 else None

    def cancel(self) -> None:
        """Stop the clock."""
        self._per_s = 0.0
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
