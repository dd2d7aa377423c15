"""Exponential backoff. It has no clock, so sans-IO code can use it."""

from __future__ import annotations

from math import inf
from typing import NamedTuple


class Backoff(NamedTuple):
    """Pauses that start at `first_s` and grow by `factor` up to `max_s`."""

    first_s: float
    max_s: float = inf
    factor: float = 2.0

    def after(self, previous_s: float) -> float:
        """The pause that follows a pause of `previous_s` (0: none yet)."""
        return min(max(self.factor * previous_s, self.first_s), self.max_s)
