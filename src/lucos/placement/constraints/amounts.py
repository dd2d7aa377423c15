"""Validation and arithmetic of amounts, shared by several constraint kinds."""

from __future__ import annotations

import math
from collections.abc import Iterator

from lucos.model import Constraint
from lucos.placement.numeric.units import as_fraction


def not_whole(rule: Constraint) -> Iterator[str]:
    """Yield an error if the rule's amount, a count, is not an integer."""
    if rule.amount != math.floor(rule.amount):
        yield f"{rule.amount:g} is not a whole number"


def virtual(physical: float, ratio: float) -> float:
    """A host's capacity when it is overbooked."""
    return float(as_fraction(physical) * as_fraction(ratio))
