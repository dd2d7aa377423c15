"""How much room a host's drive has for disks and replicas."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple

from lucos.model.conditions import spare_bytes

FULL_SHARE, FULL_BYTES = 0.05, 50 << 30
"""A drive is nearly full when less than both is free."""


class Drive(NamedTuple):
    room_bytes: int
    nearly_full: bool


def measure_drive(folder: Path) -> Drive:
    usage = shutil.disk_usage(folder)
    room_bytes = max(usage.free - spare_bytes(usage.total), 0)
    return Drive(room_bytes, usage.free < min(FULL_SHARE * usage.total, FULL_BYTES))
