"""Advisory locks of files and folders. The kernel releases one when its last descriptor closes."""

from __future__ import annotations

import fcntl
from typing import IO, Any


def try_lock(file: IO[Any] | int, kind: int = fcntl.LOCK_EX) -> bool:
    """Take the lock without waiting. Returns False if another open file holds it."""
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
