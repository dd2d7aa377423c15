"""When each pool last needed a read repair: the time of an empty file, which outlasts the disk's stay."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from lucos.disks.pools.layout import name_of

REPORTED_S = 86_400.0
_SUFFIX = ".read-error"


def note_repair(root: Path, disk: Path) -> None:
    """`root` is the default pool's folder of disks, and `disk` that of a disk or replica in any pool."""
    key = "" if disk.parent.parent == root.parent else disk.parent.parent.name
    with suppress(OSError):  # the log still has it
        (root / f"{name_of(key)}{_SUFFIX}").touch()


def recent_repairs(root: Path) -> list[str]:
    """The names of the pools to report."""
    with suppress(OSError):
        marks = sorted(root.glob(f"*{_SUFFIX}"))
        return [it.stem for it in marks if abs(time.time() - it.stat().st_mtime) < REPORTED_S]
    return []
