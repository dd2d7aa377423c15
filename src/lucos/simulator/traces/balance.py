"""Accounting for a trace import: data read, minus data dropped, plus data filled in, equals the trace."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any


class Balance:
    """VMs and CPU time that were dropped or filled in, by reason.

    `others` counts dropped items other than VMs. `assumed` counts assumptions that go beyond the source.
    """

    def __init__(self) -> None:
        self.read_vms = 0
        self.read_core_s = 0.0
        self.left_vms: Counter[str] = Counter()
        self.left_core_s: defaultdict[str, float] = defaultdict(float)
        self.filled_core_s: dict[str, float] = {}
        self.others: Counter[str] = Counter()
        self.assumed: Counter[str] = Counter()
        self.warnings: list[str] = []

    def pass_over(self, why: str, vms: int, core_s: float = 0.0) -> None:
        """VMs that are read, and left out at once."""
        self.read_vms += vms
        self.left_vms[why] += vms
        self.read_core_s += core_s
        self.left_core_s[why] += core_s

    def left_out(self) -> list[str]:
        """One line for each reason for dropping data, with its count and CPU time."""
        counts, lines = self.left_vms + self.others, []
        for why in sorted({*counts, *_sizeable(self.left_core_s)}):
            core_s = self.left_core_s.get(why, 0.0)
            parts = [f"{counts[why]:,}"] if counts[why] else []
            if core_s:
                parts.append(core_hours(core_s / 3600))
            lines.append(f"{why}: {', with '.join(parts)}")
        return lines

    def told(self, vms: int, core_s: float) -> dict[str, Any]:
        """The import's summary, for a trace with `vms` VMs and `core_s` of CPU time."""
        return {
            "vms": vms,
            "core_h": core_s / 3600,
            "read_vms": self.read_vms,
            "read_core_h": self.read_core_s / 3600,
            "left_out": self.left_out(),
            "left_out_vms": dict(+self.left_vms),
            "left_out_core_h": _sizeable(self.left_core_s),
            "filled_core_h": _sizeable(self.filled_core_s),
            "assumed": [f"{what}: {count:,}" for what, count in sorted(self.assumed.items()) if count],
            "warnings": self.warnings,
        }


def _sizeable(core_s: dict[str, float]) -> dict[str, float]:
    """Convert core-seconds to core-hours, dropping amounts that are only rounding errors."""
    return {why: amount / 3600 for why, amount in sorted(core_s.items()) if amount > 1e-6}


def core_hours(core_h: float) -> str:
    return f"{core_h:,.2f} core-hours" if core_h >= 1 else f"{core_h:.3g} core-hours"
