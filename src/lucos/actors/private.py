"""Keeps our files and folders private to our user, even those that an earlier release left readable."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

_OTHERS = 0o077
_PASSING = 0o011


def private_folder(folder: Path) -> None:
    """Create a folder that other users cannot access, or restrict an existing one."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    close_to_others(folder)


def close_to_others(path: str | Path, *, passable: bool = False) -> None:
    """Remove the permissions of group and others from a file or folder of ours, if it exists.

    A `passable` folder keeps its execute bits, so others can still reach files whose names they know.
    """
    with suppress(FileNotFoundError, PermissionError):
        known = os.lstat(path)
        mode = stat.S_IMODE(known.st_mode)
        too_much = mode & _OTHERS & ~(_PASSING if passable else 0)
        # A setting may name /dev/null, which all users need.
        shared = stat.S_IFMT(known.st_mode) in (stat.S_IFLNK, stat.S_IFCHR, stat.S_IFBLK)
        if too_much and known.st_uid == os.geteuid() and not shared:
            os.chmod(path, mode & ~too_much)
