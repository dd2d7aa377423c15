"""A disk that moves: the copy beside `nbdcopy`, and what its guest feels of a size of terabytes.

The disk services are those of `durability`. LUC_BENCH_ROUNDS says how many runs of each kind are taken.
"""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from queue import SimpleQueue
from statistics import median
from threading import Thread

from benchmarks.images.durability import ADDRESS, Host, free_port, keys_for_peers, three_hosts
from benchmarks.images.nbd import by_turns, installed, rounds, serving
from benchmarks.images.store import MIB, timed
from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.disks.mirrors.local.masks import DIRTY
from lucos.disks.service import control
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.storage import protocol

COPY_BYTES = 1024 * MIB
ROUNDS = 5
SIZES_TIB = 0.4, 4
WINDOW_BYTES = 2 * MIB
"""A delayed connection holds so much each way. With the acknowledgements' way back that is Linux's 4 MiB."""


def carry(source: socket.socket, sink: socket.socket, delay_s: float) -> None:
    line: SimpleQueue[tuple[float, bytes]] = SimpleQueue()

    def write() -> None:
        with suppress(OSError):
            for due_s, data in iter(line.get, (0.0, b"")):
                time.sleep(max(0.0, due_s - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    Thread(target=write).start()
    flying: deque[tuple[float, int]] = deque()
    flying_bytes = 0
    with suppress(OSError):
        while data := source.recv(256 << 10):
            line.put((due_s := time.monotonic() + delay_s, data))
            flying.append((due_s, len(data)))
            flying_bytes += len(data)
            while flying_bytes > WINDOW_BYTES:
                due_s, size_bytes = flying.popleft()
                time.sleep(max(0.0, due_s - time.monotonic()))
                flying_bytes -= size_bytes
    line.put((0.0, b""))


@contextmanager
def delayed(port: int, round_trip_s: float) -> Iterator[int]:
    """A port that leads to another over a long link."""

    def serve() -> None:
        while True:
            near, far = listener.accept()[0], socket.create_connection((ADDRESS, port))
            for ends in ((near, far), (far, near)):
                Thread(target=carry, args=(*ends, round_trip_s / 2)).start()

    with socket.create_server((ADDRESS, 0)) as listener:
        process = get_context("fork").Process(target=serve)
        process.start()
        try:
            yield listener.getsockname()[1]
        finally:
            process.kill()
            process.join()


def precopy(host: Host, port: int, disk: str = "disk") -> None:
    there = f"{ADDRESS}:{port}"
    while control.ask(host.folder, protocol.Precopy(disk=disk, address=there)) is not None:
        time.sleep(0.02)


def our_copy_s(source: Path, host: Host, port: int) -> float:
    """Of a new disk, because a second copy would resume the first."""
    disk = f"d{time.monotonic_ns()}"
    subprocess.run(["nbdcopy", "--flush", source, host.attach(disk, disk, COPY_BYTES, HOST)], check=True)
    os.sync()
    took_s = timed(partial(precopy, host, port, disk))
    control.ask(host.folder, protocol.Keep(disk=disk, address=f"{ADDRESS}:{port}"))
    return took_s


def nbdcopy_s(source: Path, target: Path, keys: Path, port: int) -> float:
    """With as many connections as ours, into a new file."""
    os.truncate(target, COPY_BYTES)
    uri = f"nbds://{ADDRESS}:{port}/?tls-certificates={keys}"
    command = ["nbdcopy", "--flush", "--connections=4", "--threads=4", str(source), uri]
    took_s = timed(partial(subprocess.run, command, check=True))
    os.truncate(target, 0)
    return took_s


def show_copies(console: Console) -> None:
    table = Table(
        "round trip, ms", "MiB/s", "nbdcopy to nbdkit, MiB/s", title=f"{COPY_BYTES // MIB} MiB in TLS"
    )
    ratios = {}
    with three_hosts() as (host, other, _), ExitStack() as servers:
        keys, port = keys_for_peers(host), free_port()
        source, target, sign = map(keys.with_name, ("source", "target", "nbdkit.pid"))
        target.touch()
        with source.open("wb") as file:
            for _ in range(COPY_BYTES // MIB):
                file.write(os.urandom(MIB))
        os.sync()
        tls = "--tls=require", f"--tls-certificates={keys}", "--tls-verify-peer"
        kit = "nbdkit", "-f", "-P", sign, "-i", ADDRESS, "-p", str(port), *tls, "file", target
        servers.enter_context(serving(sign, *kit))
        near = other.settings.port, port
        far = [servers.enter_context(delayed(each, 0.04)) for each in near]
        for round_trip_ms, (ours, peer) in ((0, near), (40, far)):
            copies = {
                "ours": partial(our_copy_s, source, host, ours),
                "peer": partial(nbdcopy_s, source, target, keys, peer),
            }
            runs = [
                {name: copies[name]() for name in by_turns(copies, turn)} for turn in range(rounds(ROUNDS))
            ]
            speeds = (f"{COPY_BYTES / MIB / median(run[name] for run in runs):.0f}" for name in copies)
            table.add_row(str(round_trip_ms), *speeds)
            ratios[round_trip_ms] = median(run["peer"] / run["ours"] for run in runs)
    console.print(table)
    for round_trip_ms, ratio in ratios.items():
        verdict(
            console, f"round trips of {round_trip_ms} ms: {ratio:.2f} of nbdcopy, at least 0.8", ratio >= 0.8
        )


def fill_maps(folder: Path) -> None:
    """Have the maps of a closed mirror say that all is written. Its file stays sparse."""
    chunks = (folder / "states").stat().st_size
    (folder / "states").write_bytes(bytes((DIRTY,)) * chunks)
    for name in ("masks", "flushed"):
        (folder / name).write_bytes(b"\xff" * 8 * chunks)


@contextmanager
def guest(host: Host) -> Iterator[Callable[[], None]]:
    """Connect to the disk. What is given writes a block and flushes it."""
    command = ["stdbuf", "-oL", "qemu-io", "-f", "raw", host.uri("disk")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def do(order: str, answer: str) -> None:
            assert process.stdin
            assert process.stdout
            print(order, file=process.stdin, flush=True)
            if answer not in (line := process.stdout.readline()):
                raise RuntimeError(f"{order}: {line}")
            process.stdout.readline()  # its speed

        do("read 0 4k", "read 4096")
        yield partial(do, "write -f 0 4k", "wrote 4096")


def peak_mib(host: Host) -> float:
    texts = (Path(f"/proc/{pid}/status").read_text() for pid in host.pids)
    return max(int(text.partition("VmHWM:")[2].split()[0]) for text in texts) / 1024


def move_and_cut(host: Host, other: Host, hosts: list[Host]) -> dict[str, float]:
    """The disk moves to the host of its replica, which then loses its power."""
    found, there = {}, f"{ADDRESS}:{other.settings.port}"
    with guest(host) as write:
        write()
    precopy(host, other.settings.port)
    control.ask(host.folder, protocol.Send(disk="disk", address=there))
    with guest(other) as write:
        found["a move: the new host takes the disk, ms"] = 1000 * timed(
            partial(other.disks.ask, protocol.Take("disk"))
        )
        found["a move: the first flush, ms"] = 1000 * timed(write)
    if other.protected("disk", hosts) is not host:
        raise RuntimeError("the former host does not keep the replica")
    found["the most memory of a disk service, MiB"] = max(map(peak_mib, hosts))
    other.cut()
    found["a power cut: the disk service starts, ms"] = 1000 * timed(partial(other.start, hosts))
    with guest(other) as write:
        found["a power cut: the first flush, ms"] = 1000 * timed(write)
    return found


def large_disk(size_tib: float) -> dict[str, float]:
    with three_hosts() as hosts:
        host = hosts[0]
        host.attach("disk", "db", int(size_tib * 2**20) * MIB, REPLICATED)
        other = host.protected("disk", hosts)
        for each in (host, other):
            each.stop()
        for folder in (host.folder / "disk", *other.replicas.iterdir()):
            fill_maps(folder)
        os.sync()
        for each in (other, host):
            each.start(hosts)
        runs = []
        for _ in range(rounds(ROUNDS)):
            host.protected("disk", hosts)
            runs.append(move_and_cut(host, other, hosts))
            host, other = other, host
    return {what: median(run[what] for run in runs) for what in runs[0]}


def show_large_disks(console: Console) -> None:
    small, large = map(large_disk, SIZES_TIB)
    for what in small:
        growth = large[what] / small[what]
        sizes = f"{small[what]:.0f} with {SIZES_TIB[0]} TiB, {large[what]:.0f} with {SIZES_TIB[1]} TiB"
        verdict(console, f"{what}: {sizes}; {growth:.2f} times, less than 2", growth < 2)


def show_moves(console: Console) -> None:
    if installed(console, "nbdcopy", "nbdkit", "qemu-io"):
        show_copies(console)
        show_large_disks(console)
