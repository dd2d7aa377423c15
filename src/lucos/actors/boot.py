"""The id of the machine's current boot, and the clock that counts from that boot."""

from __future__ import annotations

import time
from pathlib import Path


def boot_id() -> str:
    """The kernel's boot id, which changes at each reboot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def since_boot_s() -> float:
    """Seconds since boot, including system suspend. It is the same for all processes and cannot be set."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
