"""Replaces the running disk service, of any release, with a new one: `systemctl reload luc-disks`.

A restart would stall guests while Python loads and the store is queried. QEMU also retries a missing socket
only after 1, 3, 7 and 15 s. So the successor initialises first, then lets QEMU's connections queue. If it
fails before that, the old service keeps running.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from lucos.common import syscalls
from lucos.common.errors import OperationFailed
from lucos.disks.service.qemu_user import QemuUser, reserve

PREDECESSOR = "LUC_DISKS_PREDECESSOR"
"""The variable with the process id of the service that is to be replaced."""
END_S = 20.0
"""Stop timeout of the old service, as in the unit. If it is killed, its disks get crash recovery."""
_POLL_S = 0.002
_SERVES = b"serves\n"


def replace_service(command: Sequence[str], pid: int) -> None:
    """Start a successor of the process `pid`, and wait until it serves. Raises `OperationFailed`."""
    # systemd must be the parent of a unit's main process.
    orphaned, environment = ["setsid", "--fork", *command], os.environ | {PREDECESSOR: str(pid)}
    with subprocess.Popen(orphaned, env=environment, stdout=subprocess.PIPE) as successor:
        assert successor.stdout
        if _SERVES not in successor.stdout:
            raise OperationFailed("the new disk service did not start", hint="journalctl -u luc-disks")


def write_out(folder: Path) -> None:
    """Flush the disks while they are still served. The old service would do it while guests wait."""
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError), open(Path(parent, name), "rb") as file:
                os.fdatasync(file)


def succeed(pid: int, path: Path, user: QemuUser | None) -> socket.socket:
    """End the service `pid`. Returns a listener, at which the clients of its `path` queue from now on."""
    beside = path.with_suffix(".next")
    with ExitStack() as stack:
        stack.callback(os.close, process := syscalls.pidfd_open(pid))
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        beside.unlink(missing_ok=True)
        listener.bind(str(beside))
        if user:
            reserve(beside, user)
        listener.listen(socket.SOMAXCONN)
        notify(f"MAINPID={os.getpid()}")
        path.unlink(missing_ok=True)
        path.hardlink_to(beside)
        _signal(pid, signal.SIGTERM)
        until_s = time.monotonic() + END_S
        while not select.select([process], [], [], _POLL_S)[0]:
            with suppress(FileExistsError):  # the old service deletes the path when it ends
                path.hardlink_to(beside)
            if time.monotonic() > until_s:
                _signal(pid, signal.SIGKILL)
        beside.replace(path)
        beside.unlink(missing_ok=True)
        return listener.dup()


def _signal(pid: int, number: signal.Signals) -> None:
    """Send a signal to a process and its children, as systemd does."""
    pids = [pid]
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            pids += map(int, children.read_text().split())
    for each in pids:
        with suppress(ProcessLookupError):
            os.kill(each, number)


def notify_starter() -> None:
    """Let `replace_service` return."""
    with suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), _SERVES)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())


def notify(state: str) -> None:
    """Tell systemd, if it started this process (see sd_notify(3))."""
    if path := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.connect(path.replace("@", "\0", 1) if path.startswith("@") else path)
            systemd.sendall(state.encode())


def announce() -> None:
    """Tell systemd, if it started this process, that the disks are served (see sd_notify(3))."""
    notify("READY=1")
