"""Runs the local etcd member: as a systemd unit, or as a detached process without systemd."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing, OperationFailed
from lucos.common.file_locks import try_lock
from lucos.common.retries import Attempts

UNIT = "luc-registry.service"
# The unit has this path built in, so a host with another state folder cannot use it.
UNIT_STATE = Path("/var/lib/luc")
SYSTEMD = Path("/run/systemd/system")
START_TIMEOUT_S = STOP_TIMEOUT_S = 10.0
# Enough for a leadership transfer. etcd would then wait 7 s for clients' watches, and hosts would self-fence.
HAND_OVER_S = 0.5


class Service:
    """Starts and stops etcd with the environment in `state/etcd.env`. Both are safe to repeat or overlap."""

    def __init__(self, state: Path) -> None:
        self.environment = state / "etcd.env"
        self.data = state / "etcd"
        self._log = state / "etcd.log"
        self._lock = state / "etcd.lock"
        self._systemd = state == UNIT_STATE and SYSTEMD.is_dir()

    def start(self) -> None:
        """Raises `EnvironmentMissing` without etcd or its unit."""
        if shutil.which("etcd") is None:
            raise EnvironmentMissing("etcd is not installed", hint="apt install etcd-server")
        self.data.mkdir(parents=True, exist_ok=True, mode=0o700)
        if self._systemd:
            _systemctl("enable", "--now", UNIT)
            return
        # etcd holds the lock while it lives, so a reused pid is never mistaken for it.
        for _ in Attempts(0.01, START_TIMEOUT_S):
            with self._lock.open("a") as lock:
                if not try_lock(lock, fcntl.LOCK_SH):
                    return
                lock.truncate(0)
                if try_lock(lock):  # fails while another caller probes
                    self._spawn(lock)
                    return
        raise OperationFailed(f"etcd cannot start: {self._lock} stays locked", hint=f"fuser -v {self._lock}")

    def stop(self) -> None:
        if self._systemd:
            if self.environment.exists():
                _systemctl("disable", "--now", UNIT)
            return
        for _ in Attempts(0.05, STOP_TIMEOUT_S):
            if not self.runs():
                return
            with suppress(ValueError, ProcessLookupError):  # no pid written yet, or it just ended
                os.kill(int(self._lock.read_text()), signal.SIGTERM)
        raise OperationFailed("etcd does not stop", hint=f"kill -9 $(cat {self._lock})")

    def restart(self) -> None:
        """Restart etcd, killing it after `HAND_OVER_S`. Its write-ahead log survives that."""
        self._signal(signal.SIGTERM)
        time.sleep(HAND_OVER_S)
        self._signal(signal.SIGKILL)
        if self._systemd:
            _systemctl("restart", UNIT)
        else:
            self.stop()
            self.start()

    def _signal(self, number: signal.Signals) -> None:
        with suppress(EnvironmentMissing, ValueError, ProcessLookupError):  # it has ended
            if self._systemd:
                _systemctl("kill", f"--signal={number.name}", UNIT)
            elif self.runs():
                os.kill(int(self._lock.read_text()), number)

    def runs(self) -> bool:
        if self._systemd:
            return run_program("systemctl", "is-active", "--quiet", UNIT, check=False).returncode == 0
        if not self._lock.exists():
            return False
        with self._lock.open("rb") as lock:
            return not try_lock(lock, fcntl.LOCK_SH)

    def variables(self) -> dict[str, str]:
        return dict(line.split("=", 1) for line in self.environment.read_text().splitlines())

    def _spawn(self, lock: TextIO) -> None:
        with self._log.open("ab") as log:
            run_program(
                *("setsid", "--fork", "sh", "-c", 'echo $$ >"$0"; exec etcd', str(self._lock)),
                env={"PATH": os.environ.get("PATH", os.defpath)} | self.variables(),
                stdout=log,
                stderr=log,
                pass_fds=[lock.fileno()],
            )


def _systemctl(*words: str) -> None:
    done = run_program("systemctl", *words, check=False)
    if done.returncode:
        raise EnvironmentMissing(
            f"systemctl {' '.join(words)}: {done.stderr.strip()}", hint=f"systemctl status {UNIT} says why"
        )
