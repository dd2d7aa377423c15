"""Exact placement: a CP-SAT model of results without time, and minimal conflicts when there is none."""

from lucos.placement.solver.exact.choices import Scope
from lucos.placement.solver.exact.cpsat import Effort
from lucos.placement.solver.exact.model import PlaceResult, place

__all__ = ["Effort", "PlaceResult", "Scope", "place"]
