"""The machine's present boot: what tells it from others, and the clock that counts from it."""

from __future__ import annotations

import time
from pathlib import Path


def boot_id() -> str:
    """Changes when the machine reboots."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def since_boot_s() -> float:
    """Time since the machine started, its sleep included: the same for all processes, and nobody sets it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
