"""Reads through a mirror's layers, and the time of a seal. LUC_BENCH_MIB: the larger amount sealed."""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing
from functools import partial
from random import Random, randbytes
from statistics import median

from benchmarks.images.drive import SIZE_BYTES, Case, Target, alternate
from benchmarks.images.nbd import installed, rounds, serving, warm
from benchmarks.images.store import MIB, store, timed
from benchmarks.sim.runs import verdict
from rich.console import Console

from lucos.disks.mirrors import Mirror

SEALS, PAGE_BYTES = int(os.environ.get("LUC_BENCH_SEALS", "20")), 8192
READS = {
    "4 KiB reads, depth 1": Case("-d 1", 8000, 0.9),
    "4 KiB reads, depth 32": Case("-d 32", 40_000, 0.9),
    "256 KiB sequential reads, depth 4": Case("-d 4 -s 262144 -S 262144", 2000, 0.9),
}


def show_layers(console: Console) -> None:
    """Cold reads over NBD through LUC_BENCH_SEALS, each followed by scattered writes to 1 % of the disk."""
    if not installed(console, "qemu-img"):
        return
    with store() as (blobs, folder):
        flat, layered, socket = folder / "flat", folder / "layered", folder / "nbd"
        for path in (flat, layered):
            warm(path, blobs, SIZE_BYTES)
        chance, pages = Random(0), range(0, SIZE_BYTES, PAGE_BYTES)
        with closing(Mirror.open(layered, blobs)) as mirror:
            for number in range(SEALS):
                mirror.seal(str(number))
                for offset in chance.sample(pages, len(pages) // 100):
                    mirror.write(offset, memoryview(chance.randbytes(PAGE_BYTES)))
        server = sys.executable, "-m", "benchmarks.images.nbd", folder / "store", socket, flat, layered
        with serving(socket, *server) as pid:
            targets = {
                name: Target([[f"nbd+unix:///{path.name}?socket={socket}"]], [pid])
                for name, path in (("no seal", flat), (f"{SEALS} seals", layered))
            }
            alternate(console, READS, targets, [*folder.glob("*/disk*")])


def show_seal(console: Console) -> None:
    """A seal after 80 MiB and after 8 GiB of flushed writes."""
    sizes_mib, data = (80, int(os.environ.get("LUC_BENCH_MIB", "8192"))), memoryview(randbytes(MIB))

    def measure(size_mib: int) -> tuple[float, float]:
        with store() as (blobs, folder):
            base = blobs.open(blobs.create(max(sizes_mib) * MIB))
            with closing(Mirror.create(folder / "mirror", blobs, base)) as mirror:
                for offset in range(0, size_mib * MIB, MIB):
                    mirror.write(offset, data)
                mirror.flush()
                before_s = time.process_time()
                return timed(partial(mirror.seal, "seal")), time.process_time() - before_s

    turns = [[measure(size_mib) for size_mib in sizes_mib] for _ in range(rounds(3))]
    for size_mib, runs in zip(sizes_mib, zip(*turns, strict=True), strict=True):
        took_s, cpu_s = map(median, zip(*runs, strict=True))
        console.print(f"{size_mib} MiB: {took_s * 1000:.1f} ms, with {cpu_s * 1000:.1f} ms of CPU")
    ratio = median(large[0] / small[0] for small, large in turns)
    verdict(console, f"the larger seal takes {ratio:.2f} times as long (at most 2)", ratio <= 2)
