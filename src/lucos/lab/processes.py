"""Short commands, daemons and waiting: how the lab deals with other programs."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import lucos
from lucos.common.child_processes import ProgramTimedOut, run_program
from lucos.common.errors import OperationFailed
from lucos.common.retries import poll

PATIENCE_S = 300.0
"""Timeout for operations that should take seconds. It only catches hangs, and is no performance target."""

# The shell joins the cgroup before it executes the program, so that no process is ever outside it.
JOIN = 'echo $$ >"$0/cgroup.procs" && exec "$@"'


def wait_until(condition: Callable[[], bool], timeout_s: float, what: str, poll_s: float = 0.02) -> None:
    """Poll `condition`, for states that have no event. On timeout raise `OperationFailed` with `what`."""
    if not poll(condition, poll_s, timeout_s):
        raise OperationFailed(f"{what}: not within {timeout_s:g} s")


def environment() -> dict[str, str]:
    """This process's environment, such that system programs and this very package are found from anywhere."""
    package = [str(Path(lucos.__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    return {
        # The lab's services must not report to the systemd that started this process.
        **{name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"},
        "PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin",
        "PYTHONPATH": os.pathsep.join(filter(None, package)),
    }


def run(argv: Sequence[str], text: str = "") -> str:
    """Run a command with `text` as its input until all its output is closed.

    Returns what it wrote; raises `OperationFailed` with that when it failed or hung.
    """
    try:
        done = run_program(
            *argv, input=text, timeout_s=PATIENCE_S, check=False, stderr=subprocess.STDOUT, env=environment()
        )
    except ProgramTimedOut:
        raise OperationFailed(f"{' '.join(argv)}: no end within {PATIENCE_S:g} s") from None
    if done.returncode:
        raise OperationFailed(f"{' '.join(argv)}: {done.stdout.strip()}")
    return done.stdout


def start(group: Path, argv: Sequence[str], *, log: Path | None = None) -> None:
    """Start `argv` as a daemon in the cgroup `group`, its output appended to `log`.

    Without `log`, wait until it closes its output, and raise `OperationFailed` if it wrote anything there.
    """
    command = ["sh", "-c", JOIN, str(group), "setsid", "--fork"]
    if log is None:
        complaint = run([*command, *argv]).strip()
        if complaint:
            raise OperationFailed(f"{' '.join(argv)}: {complaint}")
    else:
        run([*command, "sh", "-c", 'exec "$@" >>"$0" 2>&1', str(log), *argv])
