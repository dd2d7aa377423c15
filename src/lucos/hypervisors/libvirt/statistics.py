"""Translates libvirt's statistics of domains."""

from __future__ import annotations

from collections.abc import Mapping

from lucos.model import VmState

# Not 4, shut down: such a guest has ended, or is one that was being received and never ran here.
_RUNNING_STATES = {1, 2}  # running, blocked
_PAUSED_STATES = {3, 7}  # paused, suspended by its guest
_REASON_MIGRATION, _REASON_STARTING = 2, 11


def state_of(state: int, reason: int = 0) -> tuple[VmState | None, bool]:
    """Translate libvirt's numbers to (state, is incoming). None for a VM that is starting or has ended."""
    if state in _RUNNING_STATES:
        return VmState.RUNNING, False
    if state in _PAUSED_STATES and (state, reason) != (3, _REASON_STARTING):
        return VmState.PAUSED, (state, reason) == (3, _REASON_MIGRATION)
    return None, False


def memory_used_mib(stats: Mapping[str, int]) -> float:
    """The guest's used memory by its balloon's statistics, or all its memory until it has reported."""
    available = stats.get("balloon.available")
    unused = stats.get("balloon.unused")
    if available is None or unused is None:
        return stats.get("balloon.current", 0) / 1024
    return (available - unused) / 1024
