"""A checkpoint of new data beside `cp` and `sync` of its two copies; LUC_BENCH_MIB says how much.

The disk services are those of `durability`: one copy stays on the host, and one goes to another over TLS.
"""

from __future__ import annotations

import os
import subprocess
import time
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.images.durability import Host, three_hosts
from benchmarks.images.store import MIB, timed
from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.actors.disks import ImageTask, Verb
from lucos.images.stores.wire import Dialler
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.model.vm.volume import seal_image
from lucos.storage import protocol

ROUNDS = 3


def one_round(host: Host, disk: str, size_mib: int, *, ours_first: bool) -> tuple[float, float]:
    """Seconds of the copies, and of the checkpoint. Both read what was just written, and is on the medium."""
    source, *copies = (host.settings.folder.with_name(name) for name in ("source", "first", "second"))
    with source.open("wb") as file:
        for _ in range(size_mib):
            file.write(os.urandom(MIB))
    uri = host.attach(disk, disk, size_mib * MIB, HOST)
    subprocess.run(["qemu-img", "convert", "-n", "-t", "writeback", "-f", "raw", source, uri], check=True)
    host.disks.ask(protocol.Prepare(disk, disk, disk))
    subprocess.run(["sync", source], check=True)

    def copy() -> None:
        for target in copies:
            subprocess.run(["cp", "--reflink=never", source, target], check=True)
        subprocess.run(["sync", *copies], check=True)

    def checkpoint() -> None:
        host.disks.ask(protocol.Mark(disk, ""))
        host.disks.ask(protocol.Kept(disk))

    took_s = {work: timed(work) for work in ((checkpoint, copy) if ours_first else (copy, checkpoint))}
    for path in (source, *copies):
        path.unlink()
    subprocess.run(["sync", "--file-system", source.parent], check=True)
    return took_s[copy], took_s[checkpoint]


def stored_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("packs/*.pack"))


def show_checkpoint(console: Console) -> None:
    size_mib = int(os.environ.get("LUC_BENCH_MIB", "4096"))
    table = Table("cp and sync, s", "checkpoint, s", "ratio", title=f"two copies of {size_mib} MiB")
    ratios = []
    for at in range(ROUNDS):
        with three_hosts() as hosts:  # new ones, so that six times the size is all the room it takes
            copy_s, ours_s = one_round(hosts[0], "disk", size_mib, ours_first=at % 2 == 1)
            copies = sum(stored_bytes(host.settings.offered or Path()) for host in hosts) // (size_mib * MIB)
        if copies != 2:
            raise RuntimeError(f"the checkpoint has {copies} copies")
        ratios.append(copy_s / ours_s)
        table.add_row(f"{copy_s:.2f}", f"{ours_s:.2f}", f"{ratios[-1]:.2f}")
    console.print(table)
    verdict(console, f"at least 0.50 of the speed of the copies: {median(ratios):.2f}", median(ratios) >= 0.5)


def _seal(host: Host, seal: str) -> None:
    host.disks.ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal), "disk")))
    host.disks.ask(protocol.Prepare("disk", "disk", "disk"))
    if not host.disks.ask(protocol.Seal("disk", seal, temporary=False)):
        raise RuntimeError("the replica has not confirmed the seal")


def show_seal(console: Console) -> None:
    """Checkpoints of a replicated disk with much and with little new data, which its guest has flushed."""
    much_mib = int(os.environ.get("LUC_BENCH_MIB", "8192"))
    took_s: dict[int, list[float]] = {80: [], much_mib: []}
    longest_write_s = 0.0
    for at in range(ROUNDS):
        with three_hosts() as hosts:
            uri = hosts[0].attach("disk", "disk", max(took_s) * MIB, REPLICATED)
            hosts[0].protected("disk", hosts)
            _seal(hosts[0], "0" * 16)  # the first seal converts the disk's folder
            for size_mib in sorted(took_s, reverse=at % 2 == 0):
                if size_mib != much_mib:  # connections to the store expire, so they must be equally old
                    time.sleep(min(longest_write_s, Dialler.IDLE_S))
                write = f"qemu-img bench -w -f raw -s 1M -d 4 --pattern 7 -c {size_mib} {uri}"
                write_s = timed(partial(subprocess.run, write.split(), check=True, capture_output=True))
                longest_write_s = max(longest_write_s, write_s)
                hosts[0].protected("disk", hosts)
                took_s[size_mib].append(timed(partial(_seal, hosts[0], f"{size_mib:016x}")))
    table = Table("new data, MiB", "checkpoints, ms", title="seals on a host and its replica")
    for size_mib, times_s in took_s.items():
        table.add_row(str(size_mib), ", ".join(f"{1000 * each:.0f}" for each in times_s))
    console.print(table)
    ratio = median(took_s[much_mib]) / median(took_s[80])
    verdict(console, f"at most twice as long with much new data: {ratio:.2f}", ratio <= 2.0)
