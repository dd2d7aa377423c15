"""How long a fleet of mini guests takes to start, to run commands and to copy: `python -m benchmarks.fleet`.

Root only; the machine has to be idle, with 200 MiB of memory for each guest. It times whole `luc` commands,
and counts the CPU time of each part of the lab.
"""

from __future__ import annotations

import argparse
import json
import mmap
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from lucos.lab import cgroups, lab_down, lab_together, lab_up
from lucos.networks.tracker import LISTEN_S

_LAB = f"b{os.getpid()}"
_PROBE_MIB = 1024
_FLEET = """
[ve]
name = "{name}"
image = "{image}"

[fleet]
start = "{start}"

[[vm]]
name = "w"
count = {count}

[network]
"""
IDENTITY = {
    "names": "hostname",
    "machine ids": "cat /etc/machine-id",
    "boot ids": "cat /proc/sys/kernel/random/boot_id",
    "random numbers": "cat /proc/sys/kernel/random/uuid",
    "MAC addresses": "cat /sys/class/net/eth0/address",
    "addresses": "ip -4 -o address show eth0",
}


def luc(*words: str, title: str = "") -> str:
    began_s, before = time.monotonic(), busy()
    out = subprocess.check_output([sys.executable, "-m", "lucos.cli", *words], text=True)
    if title:
        took_s, used = time.monotonic() - began_s, busy() - before
        parts = ", ".join(f"{part} {n / os.sysconf('SC_CLK_TCK'):.1f}" for part, n in used.most_common())
        print(f"{title}: {took_s:.1f} s; seconds of CPU: {parts}", flush=True)
    return out


def busy() -> Counter[str]:
    """Clock ticks of the whole machine, and of the lab's programs with what they ran."""
    ticks = Counter(machine=sum(map(int, Path("/proc/stat").read_text().split()[1:4])))
    for group in cgroups.tree(_LAB).glob("h*-*"):
        part = group.name.partition("-")[2]
        for pid in cgroups.pids(group):
            with suppress(OSError):
                program, _, fields = Path(f"/proc/{pid}/stat").read_text().partition("(")[2].rpartition(")")
                ticks[program if part == "guests" else part] += sum(map(int, fields.split()[11:15]))
    return ticks


def first_use_ms_per_mib() -> float:
    """What fresh memory costs. In a VM whose host takes free pages back, that is 40 times the usual."""
    began_s = time.monotonic()
    with mmap.mmap(-1, _PROBE_MIB << 20, mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory[:: mmap.PAGESIZE] = b"x" * (len(memory) // mmap.PAGESIZE)
    return (time.monotonic() - began_s) * 1000 / _PROBE_MIB


def measure(name: str, file: Path, start: str) -> None:
    print(luc("deploy", str(file), "--watch", title=f"deploy by {start}"), end="")
    for _ in range(3):
        luc("exec", name, "--", "uptime", title="exec")
    answers = json.loads(luc("exec", "-o", "json", name, "; ".join(IDENTITY.values())))
    columns = zip(*(answer["out"].splitlines() for answer in answers), strict=True)
    counts = (f"{len(set(column))} {what}" for what, column in zip(IDENTITY, columns, strict=True))
    print(f"{len(answers)} guests have {', '.join(counts)}")
    data = file.with_name("data")
    for target, whom, size_kib in ((f"{name}.w1", "one", 4096), (name, "all", 64)):
        data.write_bytes(os.urandom(size_kib << 10))
        luc("cp", str(data), f"{target}:/disk", title=f"cp of {size_kib} KiB to {whom}")
        luc("cp", f"{target}:/disk/data", f"{file.parent}/back/", title=f"cp of {size_kib} KiB from {whom}")
    print(f"the first use of memory takes {first_use_ms_per_mib():.2f} ms for each MiB")
    luc("rm", "-y", name, title="rm")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", default=["boot", "clone", "simulated"], help="default: %(default)s"
    )
    parser.add_argument("--count", type=int, default=60)
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--cpus", type=float, default=1.0, help="cores that a host may take")
    parser.add_argument("--image", default="mini")
    asked = parser.parse_args()
    name = _LAB
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "storm.luc")
        for part in asked.parts:
            start = "boot" if part == "simulated" else part
            file.write_text(_FLEET.format(name=name, image=asked.image, start=start, count=asked.count))
            if part == "simulated":
                print(luc("deploy", str(file), "--simulated", "--count=5000", "--hosts=500", title=part))
                continue
            if asked.image == "mini":
                luc("image", "build", "mini")
            try:
                memory_mib = 128 * (asked.count // asked.hosts + 2)
                lab = lab_up(name, nodes=asked.hosts, cpus=asked.cpus, memory_mib=memory_mib)
                lab_together(lab)
                time.sleep(LISTEN_S)  # new agents set up no network before
                os.environ["LUC_SOCKET"] = lab.host("h1").socket
                measure(name, file, start)
            finally:
                lab_down(name)


if __name__ == "__main__":
    main()
