"""The report of a campaign: each fault with its times, and the lists of failures."""

from __future__ import annotations

from statistics import median

import msgspec


class Row(msgspec.Struct, frozen=True):
    """One fault, in seconds: `at_s` since the start, the others since the fault.

    `detected_s` is the time until an agent reported it. `restarted_s` is the time until the last restarted VM
    ticked. Each is 0 if there was nothing to detect or restart. `unavailable_s` is the longest silence of a
    VM that was meant to run.
    """

    kind: str
    target: str
    at_s: float
    detected_s: float
    restarted_s: float
    unavailable_s: float


class Report(msgspec.Struct):
    """`campaign-report.json`: the faults, and lists of failures, which should all be empty."""

    seed: int
    faults: list[Row] = []
    ran_twice: list[str] = []
    lost: list[str] = []
    checkpoints_lost: list[str] = []
    constraints_broken: list[str] = []
    data_lost: list[str] = []
    blocks_flushed: int = 0

    @property
    def broken(self) -> list[str]:
        return [
            *self.ran_twice,
            *self.data_lost,
            *self.lost,
            *self.checkpoints_lost,
            *self.constraints_broken,
        ]

    def to_json(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self), indent=2) + b"\n"

    def summary(self) -> list[str]:
        """A table by kind: how often, and the median and the longest of each time."""
        lines = [f"{'FAULT':24}{'TIMES':>6}{'NOTICED':>12}{'RESTARTED':>14}{'UNAVAILABLE':>14}"]
        for kind in sorted({row.kind for row in self.faults}):
            rows = [row for row in self.faults if row.kind == kind]
            times = (
                _spread([row.detected_s for row in rows]),
                _spread([row.restarted_s for row in rows]),
                _spread([row.unavailable_s for row in rows]),
            )
            lines.append(f"{kind:24}{len(rows):>6}{times[0]:>12}{times[1]:>14}{times[2]:>14}")
        return lines


def _spread(seconds: list[float]) -> str:
    return f"{median(seconds):.1f} / {max(seconds):.1f}"
