"""Converts amounts to integers, so that solver and checker compare them exactly.

A resource's unit is the largest that divides every VM's amount: a ten-thousandth for 0.3333, a third for 1/3.
Limits are rounded down to the unit, which changes no comparison with a sum of such amounts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from fractions import Fraction
from functools import lru_cache

import msgspec

from lucos.model import Plan
from lucos.placement.problem import Problem

# The relative error of a float against the intended number, also after a short calculation.
ULPS = 2.0**-50
# Limits on a resource's total in units. Above them, floats cannot distinguish one unit from rounding error.
WHOLE_MAX, EXACT_MAX = 2.0**52, 2.0**44
# The limit on the total for finer units that also make capacities whole. Only messages and objectives use
# them.
FINE_MAX = 2.0**32
# For amounts without a common unit: the resolution of a host's capacity, and the limit on the total in units.
PARTS, ROUGH_MAX = 2.0**30, 2.0**58


@lru_cache(maxsize=65536)
def as_fraction(number: float) -> Fraction:
    """The simplest fraction that is written as this float: 1/3 for 0.3333333333333333."""
    exact = Fraction(number)
    if exact.denominator == 1:
        return exact
    close = abs(exact) * Fraction(ULPS)
    (before, found), rest = ((0, 1), (1, 0)), exact
    while True:
        whole = rest.numerator // rest.denominator
        before, found = found, (whole * found[0] + before[0], whole * found[1] + before[1])
        simple = Fraction(*found)
        if abs(simple - exact) <= close:
            return simple
        rest = 1 / (rest - whole)


@lru_cache(maxsize=65536, typed=True)
def _within(limit: float | Fraction, scale: float) -> int:
    """How many whole units there are in `limit`."""
    exact = limit if isinstance(limit, Fraction) else as_fraction(limit)
    return math.floor(exact * Fraction(scale))


class Units(msgspec.Struct, frozen=True):
    """Units per 1.0 of each resource. `slack` is how many units rounding may add to a sum, usually 0."""

    scale: dict[str, float] = {}
    slack: dict[str, int] = {}

    def _slack(self, resource: str) -> int:
        return self.slack.get(resource, 0 if resource in self.scale else 1)

    def whole(self, amount: float, resource: str) -> int:
        """Convert an amount, or a sum of amounts, to integer units."""
        return round(amount * self.scale.get(resource, PARTS))

    def most(self, limit: float | Fraction, resource: str) -> int:
        """The largest number of units that is within a limit."""
        return _within(limit, self.scale.get(resource, PARTS)) + self._slack(resource)

    def exceeds(self, amount: float, limit: float | Fraction, resource: str) -> bool:
        """Whether a sum of amounts is above a limit."""
        return self.above(amount, self.most(limit, resource), resource)

    def above(self, amount: float, most: int, resource: str) -> bool:
        """Whether a sum of amounts exceeds `most` units."""
        return self.whole(amount, resource) > most + self._slack(resource)

    def shown(self, units: int, resource: str) -> float:
        """Units as an amount of the problem."""
        return units / self.scale.get(resource, PARTS)


def units_of(problem: Problem, plan: Plan | None = None) -> Units:
    """Choose units for a problem and for the allocations of an optional plan. O(VMs + hosts + rules)."""
    demands = [vm.demand for vm in problem.cluster.vms.values()]
    capacities = [node.capacity for node in problem.cluster.nodes.values()]
    asked = _asked(problem, plan)
    units = Units({}, {})
    for resource in {r for amounts in (*demands, *capacities) for r in amounts}:
        taken = [demand.get(resource, 0.0) for demand in demands]
        offered = [capacity.get(resource, 0.0) for capacity in capacities]
        most = max(sum(taken) + sum(offered), 1.0)
        scale = _common({*taken, *asked.get(resource, ())}, WHOLE_MAX / most, EXACT_MAX / most)
        if scale is None:
            available = min((amount for amount in offered if amount > 0), default=1.0)
            parts = min(PARTS * (len(taken) + 1) / available, ROUGH_MAX / most)
            units.scale[resource] = 2.0 ** math.floor(math.log2(parts))
            units.slack[resource] = len(taken) + 1
            continue
        finer = _common(set(offered), FINE_MAX / most, FINE_MAX / most, scale)
        units.scale[resource] = float(finer or scale)
    return units


def _asked(problem: Problem, plan: Plan | None) -> dict[str, set[float]]:
    """The amounts of each resource that rules and actions allocate."""
    found: dict[str, set[float]] = {}
    for rule in problem.constraints:
        if rule.vms and rule.resource:
            found.setdefault(rule.resource, set()).add(rule.amount)
    for step in (*problem.ongoing, *(plan.actions if plan is not None else ())):
        for resource, amount in getattr(step.action, "amounts", ()):
            found.setdefault(resource, set()).add(amount)
    return found


def _common(amounts: Iterable[float], whole_max: float, most: float, scale: int = 1) -> int | None:
    """The least multiple of `scale` that makes all amounts whole; None when it is above `most`."""
    if scale > whole_max:
        return None
    for amount in amounts:
        units = float(amount * scale)
        if units.is_integer() or abs(units - round(units)) <= 2 * ULPS * units:
            continue
        scale = math.lcm(scale, as_fraction(amount).denominator)
        if scale > most:
            return None
    return scale
