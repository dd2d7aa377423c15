"""Simulates whole clusters with the production trackers in virtual time, with faults and invariant checks."""

from lucos.simulator.cluster import SimulatedLuc
from lucos.simulator.invariants.cluster import LawBroken, Laws

__all__ = ["LawBroken", "Laws", "SimulatedLuc"]
