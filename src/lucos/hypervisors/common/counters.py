"""Counters from /proc: the host's memory, and the time that a guest's threads waited for a CPU."""

from __future__ import annotations

import os
from pathlib import Path

# What QEMU calls these threads ("CPU 0/KVM", "CPU 0/TCG") with debug-threads=on.
VCPU_THREAD = "CPU "


def parse_schedstat(text: str) -> tuple[float, float]:
    """(seconds run, seconds runnable but not running) of /proc/PID/task/TID/schedstat."""
    run_ns, delay_ns, _ = text.split()
    return int(run_ns) / 1e9, int(delay_ns) / 1e9


def run_delay_s(pid: int, proc: Path = Path("/proc")) -> float:
    """Seconds that a QEMU's vCPU threads were runnable but not running; 0 when it is gone.

    Its other threads wake often and do little: on a throttled host their waits would count as demand.
    """
    total_s = 0.0
    try:
        for task in (proc / str(pid) / "task").iterdir():
            try:
                if not (task / "comm").read_text().startswith(VCPU_THREAD):
                    continue
                total_s += parse_schedstat((task / "schedstat").read_text())[1]
            except (FileNotFoundError, ProcessLookupError):
                continue  # a thread that ended meanwhile
    except FileNotFoundError:
        pass
    return total_s


def usage(pid: int) -> tuple[float, float]:
    """The seconds of CPU that a process has used, and its MiB in memory; 0 when it is gone."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()
    except OSError:
        return 0.0, 0.0
    ticks, pages = int(fields[11]) + int(fields[12]), int(fields[21])
    return ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def kernel_mib(field: str) -> int:
    """A line of /proc/meminfo; 0 where the kernel has none of that name."""
    lines = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
    return int(lines.get(field, "0").split()[0]) // 1024
