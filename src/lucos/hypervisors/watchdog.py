"""Self-fencing: freezes a host's leased VMs when its lease may have expired, even if the agent hangs.

The watchdog is a separate program, `python watchdog.py GUARD LOCK [RECORDS]`. It needs only Python, signals,
and the records of the guests' processes: libvirt's, or those of the driver `command` in the folder RECORDS.
The agent writes to the file GUARD which VMs may run, and until when (seconds since boot, including system
suspend). The watchdog holds LOCK while it runs. It never touches VMs without a lease.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

LIBVIRT = Path("/run/libvirt/qemu")
POLL_S = 0.2

_LEASED = re.compile(r"urn:lucos:vm:1.*leased(?:\"|&quot;):true", re.DOTALL)


def since_boot_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def is_frozen(pid: int, proc: Path = Path("/proc")) -> bool:
    """Whether the process was stopped by a signal; False when there is none."""
    try:
        return (proc / str(pid) / "stat").read_text().rpartition(") ")[2].startswith("T")
    except OSError:
        return False


def start_time_of(pid: int) -> str:
    """The start time of a process, which detects PID reuse; "" if the process has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].decode().split()
    except OSError:
        return ""
    # The main thread is a zombie while other threads are still exiting.
    return "" if fields[0] == "Z" and fields[17] == "1" else fields[19]


def read(guard: Path) -> tuple[float, list[str]]:
    """Read the deadline and the VMs that may run until then. An unreadable file allows none."""
    try:
        until, *vms = guard.read_text().splitlines()
        return float(until), vms
    except (OSError, ValueError):
        return 0.0, []


class Watchdog:
    """`libvirt` is where libvirt keeps NAME.pid and NAME.xml of the VMs that run."""

    def __init__(self, guard: Path, libvirt: Path = LIBVIRT) -> None:
        self._guard = guard
        self._libvirt = libvirt
        self._leased: dict[
            str, tuple[int, bool]
        ] = {}  # by name: the time of its XML file, and whether it is leased

    def poll(self) -> None:
        """Freeze the VMs that may not run now, and continue those that may."""
        allowed = self._allowed()
        for name, pid in self._vms():
            if (name in allowed) is is_frozen(pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT if name in allowed else signal.SIGSTOP)

    def end_frozen(self) -> None:
        """Kill the frozen VMs. Only for a host that shuts down, which would wait for them."""
        for _, pid in self._vms():
            if is_frozen(pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _allowed(self) -> list[str]:
        until_s, vms = read(self._guard)
        return vms if since_boot_s() < until_s else []

    def _vms(self) -> Iterator[tuple[str, int]]:
        """The leased VMs that have a process."""
        known, self._leased = self._leased, {}
        for record in self._libvirt.glob("*.xml"):
            name = record.stem
            try:
                written_ns = record.stat().st_mtime_ns
                if name in known and known[name][0] == written_ns:
                    self._leased[name] = known[name]
                else:
                    self._leased[name] = written_ns, bool(_LEASED.search(record.read_text()))
                if self._leased[name][1]:
                    yield name, int(record.with_suffix(".pid").read_text())
            except (OSError, ValueError):
                continue  # the VM is starting or ending right now


class RecordsWatchdog(Watchdog):
    """The watchdog for the driver `command`, which keeps NAME.json in `records`."""

    def __init__(self, guard: Path, records: Path) -> None:
        super().__init__(guard)
        self._records = records

    def _vms(self) -> Iterator[tuple[str, int]]:
        for file in self._records.glob("*.json"):
            try:
                record = json.loads(file.read_bytes())
            except (OSError, ValueError):
                continue  # the VM is ending right now
            if record["spec"]["leased"] and record["started"]:
                pid = record["started"]["pid"]
                if start_time_of(pid) == record["birth"]:
                    yield file.stem, pid


def main() -> None:
    guard, lock, *records = map(Path, sys.argv[1:])
    held = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return  # another watchdog runs
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, -20)
    watchdog = RecordsWatchdog(guard, records[0]) if records else Watchdog(guard)
    while True:
        watchdog.poll()
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
