"""What a worker for each VM costs a host: CPU to start, memory, CPU at rest, and CPU for a list of all disks.

The disk services are those of `durability`. LUC_BENCH_VMS sets the number of VMs.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.images.drive import cpu_s
from benchmarks.images.durability import three_hosts
from rich.console import Console

from lucos.lab.processes import wait_until
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.storage import protocol

VMS, REST_S, LISTS = int(os.environ.get("LUC_BENCH_VMS", "200")), 10.0, 5
LIST = protocol.ListDisks({})


def proportional_mib(pids: list[int]) -> float:
    texts = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    return sum(int(text.partition("Pss:")[2].split()[0]) for text in texts) / 1024


def show_workers(console: Console) -> None:
    with three_hosts() as (host, *_):

        def cpu_ms(work: Callable[[], object]) -> float:
            before_s = cpu_s(host.pids)
            work()
            return 1000 * (cpu_s(host.pids) - before_s) / VMS

        before_mib = proportional_mib(host.pids)
        start_ms = cpu_ms(lambda: [host.attach(f"d{n}", f"ve.vm{n}", 16 << 30, HOST) for n in range(VMS)])
        console.print(f"for each of {VMS} VMs\nattach a disk: {start_ms:.0f} ms of CPU")
        console.print(f"at rest: {cpu_ms(lambda: time.sleep(REST_S)) / REST_S:.2f} ms of CPU a second")
        console.print(
            f"list: {cpu_ms(lambda: [host.disks.ask(LIST) for _ in range(LISTS)]) / LISTS:.1f} ms of CPU"
        )
        console.print(f"memory: {(proportional_mib(host.pids) - before_mib) / VMS:.1f} MiB")
    show_replica_workers(console)


def show_replica_workers(console: Console) -> None:
    with three_hosts() as (host, *others):

        def pids() -> list[int]:
            return [pid for other in others for pid in other.pids]

        before_mib, before_s = proportional_mib(pids()), cpu_s(pids())
        for number in range(VMS):
            host.attach(f"d{number}", f"ve.vm{number}", 16 << 30, REPLICATED)
        wait_until(lambda: all(it.replica for it in host.disks.ask(LIST)[0]), 300.0, "the replicas", 1.0)
        started_s = cpu_s(pids())
        time.sleep(REST_S)
        console.print(f"for each replica\ncreate it: {1000 * (started_s - before_s) / VMS:.0f} ms of CPU")
        console.print(f"at rest: {1000 * (cpu_s(pids()) - started_s) / VMS / REST_S:.2f} ms of CPU a second")
        console.print(f"memory: {(proportional_mib(pids()) - before_mib) / VMS:.1f} MiB")
