"""Invariants, checked against the true state of the simulated hosts."""
