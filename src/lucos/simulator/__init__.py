"""Simulates whole clusters with the production trackers in virtual time, with faults and invariant checks."""

from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.cluster import Invariants, InvariantViolated

# The names of releases up to 0.3.0.
LawBroken, Laws, SimulatedLuc = InvariantViolated, Invariants, SimulatedCluster

__all__ = ["InvariantViolated", "Invariants", "LawBroken", "Laws", "SimulatedCluster", "SimulatedLuc"]
