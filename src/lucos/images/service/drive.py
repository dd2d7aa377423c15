"""How much room a host's drive has for disks and replicas."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple

FULL_SHARE, FULL_BYTES = 0.05, 50 << 30
"""A drive is nearly full when less than both is free."""
SPARE_BYTES = 1 << 30
"""Placement and new replicas leave so much of a drive free, or `FULL_SHARE` of a small one."""


class Drive(NamedTuple):
    room_bytes: int
    nearly_full: bool


def measure_drive(folder: Path) -> Drive:
    usage = shutil.disk_usage(folder)
    share_bytes = int(FULL_SHARE * usage.total)
    room_bytes = max(usage.free - min(share_bytes, SPARE_BYTES), 0)
    return Drive(room_bytes, usage.free < min(share_bytes, FULL_BYTES))
