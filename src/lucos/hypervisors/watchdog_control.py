"""The agent's side of the watchdog: writes the guard file, and starts the watchdog if none runs."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from lucos.actors.ports import Curb, Guard
from lucos.hypervisors import watchdog


def watchdog_command(guard: Path) -> list[str]:
    """The command of the watchdog that reads `guard`."""
    return [sys.executable, "-I", "-S", watchdog.__file__, str(guard), str(_lock(guard))]


def allow(guard: Path, until_s: float, vms: Iterable[str]) -> None:
    """Let these leased VMs run until `until_s` (monotonic clock). Start the watchdog if none runs."""
    _ensure(guard)
    _write(guard, until_s + _offset_s(), vms)


def curb(guard: Path, until_s: float) -> None:
    """Shorten the allowed time to `until_s` (monotonic clock). Never extend it."""
    allowed_s, vms = watchdog.read(guard)
    _write(guard, min(allowed_s, until_s + _offset_s()), vms)


def heed(guard: Path, word: Guard | Curb) -> None:
    """Apply a `Guard` or `Curb` message to the guard file."""
    if isinstance(word, Guard):
        allow(guard, word.until_s, word.vms)
    else:
        curb(guard, word.until_s)


def _offset_s() -> float:
    """The offset from the monotonic clock to the watchdog's, which also counts system suspend."""
    return watchdog.since_boot_s() - time.monotonic()


def _write(guard: Path, until_s: float, vms: Iterable[str]) -> None:
    guard.parent.mkdir(parents=True, exist_ok=True)
    draft = guard.with_suffix(".draft")
    draft.write_text("\n".join((str(until_s), *vms)))
    draft.rename(guard)


def _lock(guard: Path) -> Path:
    return guard.with_suffix(".lock")


def _ensure(guard: Path) -> None:
    """Start the watchdog unless one runs; it outlives the agent."""
    guard.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(_lock(guard), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return
    finally:
        os.close(lock)
    quiet = subprocess.DEVNULL
    command = ["setsid", "--fork", *watchdog_command(guard)]
    subprocess.run(command, stdin=quiet, stdout=quiet, stderr=quiet, check=True)
