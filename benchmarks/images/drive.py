"""A disk of a real disk service beside the same file opened by QEMU, with `qemu-img bench` and a cold cache.

CPU is that of client and servers together. LUC_BENCH_ROUNDS: how many runs.
"""

from __future__ import annotations

import os
import re
import resource
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.images.durability import three_hosts
from benchmarks.images.nbd import DISKS, by_turns, installed, rounds, serving
from benchmarks.images.store import MIB
from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.disks.mirrors.local.chain import DISK
from lucos.disks.nbd.core.library import unavailable
from lucos.images.plain_file import drop_cached
from lucos.model.vm.durability import HOST, REPLICATED

SIZE_BYTES = 1024 * MIB
STEP_BYTES = 4096 * 1021
"""A prime number of blocks: none comes twice, and read-ahead does not help."""


class Case(NamedTuple):
    options: str
    requests: int  # for each disk
    bar: float
    cpu_max_us: float = 0.0


ONE_DISK = {
    "4 KiB reads, depth 1": Case("-d 1", 8000, 0.5),
    "4 KiB reads, depth 32": Case("-d 32", 40_000, 0.4),
    "4 KiB write and flush": Case("-d 1 -w --flush-interval 1", 2000, 0.6),
    "4 KiB writes, depth 32": Case("-d 32 -w", 40_000, 0.5),
}
REPLICATED_DISK = {
    "4 KiB write and flush": Case("-d 1 -w --flush-interval 1", 2000, 0.3, 500),
    "4 KiB writes, depth 32": Case("-d 32 -w", 40_000, 0.45, 50),
}
MANY_DISKS = {
    "4 KiB reads, depth 1": Case("-d 1", 2000, 0.9),
    "4 KiB reads, depth 32": Case("-d 32", 4000, 0.9),
    "4 KiB write and flush": Case("-d 1 -w --flush-interval 1", 400, 0.9),
    "4 KiB writes, depth 32": Case("-d 32 -w", 4000, 0.9),
}


class Target(NamedTuple):
    """`images` are qemu-img's arguments for each disk."""

    images: list[list[str]]
    pids: list[int]


class Run(NamedTuple):
    requests_s: float
    cpu_us: float


def cpu_s(pids: list[int]) -> float:
    """Of these processes, and of all children that have ended."""
    clocks = (~pid << 3 | 2 for pid in pids)  # clock_getcpuclockid(3)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) + sum(map(time.clock_gettime, clocks))


def bench(target: Target, options: str, requests: int) -> tuple[float, float]:
    """The seconds that the slowest client took, and the CPU seconds of all."""
    command = f"qemu-img bench -f raw -t none -s 4096 -S {STEP_BYTES} --pattern 7 -c {requests} {options}"
    before_s = cpu_s(target.pids)
    clients = [
        subprocess.Popen([*command.split(), *image], stdout=subprocess.PIPE, text=True)
        for image in target.images
    ]
    shown = "".join(client.communicate()[0] for client in clients)
    if any(client.returncode for client in clients):
        raise RuntimeError(f"{command} failed")
    return max(map(float, re.findall(r"completed in ([\d.]+)", shown))), cpu_s(target.pids) - before_s


def measure(target: Target, case: Case, files: list[Path]) -> Run:
    _, start_cpu_s = bench(target, "", 1)
    for path in files:
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            drop_cached(file.fileno())
    took_s, used_s = bench(target, case.options, case.requests)
    requests = case.requests * len(target.images)
    return Run(requests / took_s, (used_s - start_cpu_s) / requests * 1e6)


def compare(console: Console, cases: dict[str, Case], disks: int, durability: str = HOST) -> None:
    if missing := unavailable():
        console.print(f"without the compiled core: {missing.reason}")
    with three_hosts() as (host, *others), ExitStack() as servers:
        size_bytes, numbers = SIZE_BYTES // disks, range(disks)
        uris = [[host.attach(f"d{number}", f"ve.vm{number}", size_bytes, durability)] for number in numbers]
        ours, files = Target(uris, host.pids), [host.folder / f"d{number}" / DISK for number in numbers]
        bench(ours, f"-w -d 1 -s {MIB} -S {MIB}", size_bytes // MIB)
        if durability == REPLICATED:
            other = host.protected("d0", others)
            ours.pids.extend(other.pids)
            files += other.replicas.glob(f"*/{DISK}")
        if disks == 1:
            name, peer = "the raw file", Target([["-i", "native", str(files[0])]], [])
        else:
            name, peer = f"{disks} nbdkit", Target([], [])
            for file in files:
                kit = host.folder.with_name(f"{file.parent.name}.kit")
                peer.pids.append(servers.enter_context(serving(kit, "nbdkit", "-f", "-U", kit, "file", file)))
                peer.images.append([f"nbd+unix:///?socket={kit}"])
        alternate(console, cases, {name: peer, "ours": ours}, files)


def alternate(
    console: Console, cases: dict[str, Case], targets: dict[str, Target], files: list[Path]
) -> None:
    """Compare the second target with the first."""
    name, ours = targets
    shown = Table("", *targets, title="requests per second, and CPU for each: medians")
    for title, case in cases.items():
        turns = [
            {each: measure(targets[each], case, files) for each in by_turns(targets, turn)}
            for turn in range(rounds(7 if len(targets[name].images) == 1 else 3))
        ]
        runs = [Run(*map(median, zip(*(turn[each] for turn in turns), strict=True))) for each in targets]
        shown.add_row(title, *(f"{run.requests_s:9,.0f} {run.cpu_us:4.0f} µs" for run in runs))
        ratio = median(turn[ours].requests_s / turn[name].requests_s for turn in turns)
        verdict(console, f"{title}: {ratio:.2f} of {name} (at least {case.bar})", ratio >= case.bar)
        if most_us := case.cpu_max_us:
            verdict(
                console, f"{title}: {runs[1].cpu_us:.0f} µs (at most {most_us})", runs[1].cpu_us <= most_us
            )
    console.print(shown)


def show_drive(console: Console) -> None:
    """One disk beside a raw file."""
    if installed(console, "qemu-img"):
        compare(console, ONE_DISK, 1)


def show_replicated(console: Console) -> None:
    """A replicated disk beside a raw file. Both copies share a drive."""
    if installed(console, "qemu-img"):
        compare(console, REPLICATED_DISK, 1, REPLICATED)


def show_busy(console: Console) -> None:
    """16 busy disks beside 16 nbdkit processes."""
    if installed(console, "qemu-img", "nbdkit"):
        compare(console, MANY_DISKS, DISKS)
