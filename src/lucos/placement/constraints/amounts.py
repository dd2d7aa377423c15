"""Numbers that several kinds check and compare alike."""

from __future__ import annotations

import math
from collections.abc import Iterator

from lucos.model import Constraint
from lucos.placement.numeric.units import on_paper


def not_whole(rule: Constraint) -> Iterator[str]:
    """A mistake when the amount counts things and is not a whole number."""
    if rule.amount != math.floor(rule.amount):
        yield f"{rule.amount:g} is not a whole number"


def virtual(physical: float, ratio: float) -> float:
    """A node's capacity when it is overbooked."""
    return float(on_paper(physical) * on_paper(ratio))
