"""The free space of a host's drive, and the part of it that is reserved for guests."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from lucos.model.conditions import spare_bytes

FULL_SHARE, FULL_BYTES = 0.05, 50 << 30
"""A drive is nearly full when less than both is free."""
UNEVICTABLE = "unevictable"
"""An empty file in the cache of fetched chunks: the image store has not confirmed the cache's content."""


class Drive(NamedTuple):
    available_bytes: int
    nearly_full: bool


def measure_drive(folder: Path, reclaimable_bytes: int = 0) -> Drive:
    usage = shutil.disk_usage(folder)
    available_bytes = max(usage.free + reclaimable_bytes - spare_bytes(usage.total), 0)
    return Drive(available_bytes, usage.free < min(FULL_SHARE * usage.total, FULL_BYTES))


def reserve_bytes(size_bytes: int) -> int:
    """Bytes that background work leaves free. Above `spare_bytes`, so that the host still accepts VMs."""
    return 2 * spare_bytes(size_bytes)


def unreserved_bytes(folder: Path | str, reclaimable_bytes: int = 0) -> int:
    """How much background work may still write to the drive of `folder`."""
    usage = shutil.disk_usage(folder)
    return max(usage.free + reclaimable_bytes - reserve_bytes(usage.total), 0)


def evictable_bytes(cache: Path, folder: Path) -> int:
    """The space that evicting `cache` frees on the drive of `folder`. Only packs are quick to measure."""
    device, size_bytes = folder.stat().st_dev, 0
    for pack in () if (cache / UNEVICTABLE).exists() else cache.glob("packs/*.pack"):
        with suppress(OSError):
            if (file := pack.stat()).st_dev == device and file.st_nlink == 1:
                size_bytes += file.st_blocks * 512
    return size_bytes
