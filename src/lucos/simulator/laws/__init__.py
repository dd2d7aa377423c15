"""The laws, checked against what really is on the simulated hosts."""
