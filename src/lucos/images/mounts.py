"""Detects a folder whose file system should be mounted, but is not."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

FSTAB = Path("/etc/fstab")
UNITS = Path("/etc/systemd/system")
MOUNTED = Path("/proc/self/mounts")


def unmounted(folder: Path) -> Path | None:
    """The mount point at or above `folder` that fstab or a unit of systemd names, if nothing is there."""
    real = Path(os.path.realpath(folder))
    above = [point for point in _expected() if real.is_relative_to(point) and point != point.parent]
    for point in above:
        with suppress(OSError):
            os.listdir(point)  # an automount comes now
    mounted = {point for point, kind in _table(MOUNTED) if kind != "autofs"}
    return next((point for point in above if point not in mounted), None)


def file_system(folder: Path) -> str:
    """The type of the file system of a resolved path, such as ext4."""
    return _mount_field(folder, 2)


def mount_options(folder: Path) -> list[str]:
    return _mount_field(folder, 3).split(",")


def _mount_field(folder: Path, column: int) -> str:
    found = dict(_table(MOUNTED, column))
    return next((found[each] for each in (folder, *folder.parents) if each in found), "")


def _expected() -> Iterator[Path]:
    points = [point for point, _ in _table(FSTAB)]
    for unit in UNITS.glob("*.mount"):
        points += map(Path, re.findall(r"^Where\s*=\s*(.*\S)", _text(unit), re.MULTILINE))
    return (Path(os.path.realpath(point)) for point in points if point.is_absolute())


def _table(path: Path, column: int = 2) -> Iterator[tuple[Path, str]]:
    for fields in map(str.split, _text(path).splitlines()):
        if len(fields) > column and not fields[0].startswith("#"):
            yield (
                Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), fields[1])),
                fields[column],
            )


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
