"""The agent's side of the watchdog: writes the guard file, and starts the watchdog if none runs."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from lucos.actors.ports import Curb, Guard
from lucos.common.atomic_files import write_atomically
from lucos.common.child_processes import run_program
from lucos.common.file_locks import try_lock
from lucos.hypervisors import watchdog


def watchdog_command(guard: Path, records: Path | None = None) -> list[str]:
    """The command of the watchdog that reads `guard`, for the VMs in `records` or else those of libvirt."""
    paths = (guard, _lock(guard, records), records)
    return [sys.executable, "-I", "-S", watchdog.__file__, *(str(path) for path in paths if path)]


def allow(guard: Path, until_s: float, vms: Iterable[str], records: Path | None = None) -> None:
    """Let these leased VMs run until `until_s` (monotonic clock). Start the watchdog if none runs."""
    _ensure(guard, records)
    _write(guard, until_s + _offset_s(), vms)


def curb(guard: Path, until_s: float) -> None:
    """Shorten the allowed time to `until_s` (monotonic clock). Never extend it."""
    allowed_s, vms = watchdog.read(guard)
    _write(guard, min(allowed_s, until_s + _offset_s()), vms)


def apply_guard(guard: Path, word: Guard | Curb, records: Path | None = None) -> None:
    """Apply a `Guard` or `Curb` message to the guard file."""
    if isinstance(word, Guard):
        allow(guard, word.until_s, word.vms, records)
    else:
        curb(guard, word.until_s)


def _offset_s() -> float:
    """The offset from the monotonic clock to the watchdog's, which also counts system suspend."""
    return watchdog.since_boot_s() - time.monotonic()


def _write(guard: Path, until_s: float, vms: Iterable[str]) -> None:
    guard.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(guard, "\n".join((str(until_s), *vms)).encode(), temporary_name=f"{guard.stem}.draft")


def _lock(guard: Path, records: Path | None) -> Path:
    """A watchdog outlives a change of the driver, so each kind has its own lock."""
    return (records or guard).with_suffix(".lock")


def _ensure(guard: Path, records: Path | None) -> None:
    """Start the watchdog unless one runs; it outlives the agent."""
    guard.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(_lock(guard, records), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if not try_lock(lock):
            return
    finally:
        os.close(lock)
    quiet = subprocess.DEVNULL
    run_program("setsid", "--fork", *watchdog_command(guard, records), stdout=quiet, stderr=quiet)
