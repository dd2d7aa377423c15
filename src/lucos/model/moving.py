"""Time limits of live migrations. They are generous, so that a migration that makes progress can finish."""

from __future__ import annotations

COPIES_MAX = 30.0
"""How often all of a VM's memory may be sent. QEMU slows a guest down that writes much, in some 20 passes to
a hundredth of its speed.
"""
SLOWEST_MIBPS = 10.0
"""Where nobody set a bandwidth."""
BESIDES_S = 120.0
"""For all that is not sending memory."""


def migration_limit_s(memory_mib: float, bandwidth_mibps: float = 0.0) -> float:
    """The time after which a migration has either finished or been aborted."""
    return BESIDES_S + COPIES_MAX * memory_mib / (bandwidth_mibps or SLOWEST_MIBPS)
