"""Bounds the logs of serial consoles, under every driver.

libvirt's virtlogd begins a new file at 2 MiB by itself. But QEMU writes the file itself under other drivers,
and with `stdio_handler = "file"`; and nobody else removes the logs of VMs that are gone.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

LOG_BYTES_MAX = 2 << 20
FORMER_BYTES_MAX, FORMER_FILES_MAX = 64 << 20, 1000
"""Total limits for the logs of VMs that have left this host. The oldest files are deleted first."""
_FILE = re.compile(r"(.+)\.(?:log(?:\.\d+)?|png)")


def shorten_logs(folder: Path) -> None:
    """Move the end of each long log to VM.log.0. Its writer keeps the file open, and appends."""
    for path in folder.glob("*.log"):
        with suppress(OSError):
            if path.stat().st_size > LOG_BYTES_MAX:
                _shorten(path)


def _shorten(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(-LOG_BYTES_MAX, os.SEEK_END)
        tail, older = file.read(LOG_BYTES_MAX), path.with_suffix(".log.0")
        file.truncate(0)
    older.touch(0o600)
    older.write_bytes(tail)


def prune_logs(folder: Path, here: Container[str]) -> None:
    """Delete the oldest logs and screenshots of VMs that are not `here`, until the limits are met."""
    former = []
    for path in folder.glob("*"):
        with suppress(OSError):
            if (named := _FILE.fullmatch(path.name)) and named[1] not in here:
                state = path.stat()
                former.append((state.st_mtime_ns, state.st_size, path))
    kept_bytes = 0
    for number, (_, size_bytes, path) in enumerate(sorted(former, reverse=True)):
        kept_bytes += size_bytes
        if number >= FORMER_FILES_MAX or kept_bytes > FORMER_BYTES_MAX:
            with suppress(OSError):
                path.unlink()
