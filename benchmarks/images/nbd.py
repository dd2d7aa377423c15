"""Disks served by NBD, beside qemu-nbd and nbdkit on the same file, all to the same client (fio).

`python -m benchmarks.images.nbd STORE SOCKET MIRROR...` serves mirrors, and their local files as they are.
One process serves all, as on a host; the peers have a process for each. LUC_BENCH_ROUNDS: how many runs.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from threading import Event
from typing import NamedTuple

from benchmarks.images.store import MIB, random_chunks, store
from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.plain_file import PlainFile
from lucos.images.stores import FileStore

SIZE_BYTES = 512 * MIB
DISKS = 16
ROUNDS = 9
RUN_MS = 500
CASES = {
    "sequential read": ("read", 256, 4, 1),
    "sequential write": ("write", 256, 4, 1),
    "random read": ("randread", 4, 1, 1),
    "random read, depth 32": ("randread", 4, 32, 1),
    "random write": ("randwrite", 4, 1, 1),
    "random write, depth 32": ("randwrite", 4, 32, 1),
    f"{DISKS} disks, sequential write": ("write", 256, 4, DISKS),
    f"{DISKS} disks, random read": ("randread", 4, 1, DISKS),
    f"{DISKS} disks, random write, depth 32": ("randwrite", 4, 32, DISKS),
}
"""fio's pattern, KiB per request, requests in flight on each disk, busy disks."""
PEERS = ("nbdkit", "qemu-nbd")


def rounds(usual: int) -> int:
    return int(os.environ.get("LUC_BENCH_ROUNDS", usual))


def by_turns(names: Iterable[str], turn: int) -> list[str]:
    """Another one is the first each turn."""
    ring = [*names]
    return ring[turn % len(ring) :] + ring[: turn % len(ring)]


def installed(console: Console, *programs: str) -> bool:
    if missing := [program for program in programs if shutil.which(program) is None]:
        console.print(f"left out: {' and '.join(missing)} not installed")
    return not missing


@contextmanager
def serving(sign: Path, *command: str | Path) -> Iterator[int]:
    """Run a server until the block ends. Gives its process id once the file `sign` is there.

    As a daemon it has a session of its own: Linux shares CPU time out among sessions.
    """
    with subprocess.Popen([str(part) for part in command], start_new_session=True) as server:
        try:
            until_s = time.monotonic() + 30
            while not sign.exists():
                if server.poll() is not None or time.monotonic() > until_s:
                    raise RuntimeError(f"{command[0]} does not serve")
                time.sleep(0.01)
            yield server.pid
        finally:
            server.terminate()


class Speed(NamedTuple):
    """`undisturbed_s` is what it would be if every request took as long as the median one: on a busy machine
    that leaves out the moments when others had the CPU.
    """

    requests_s: float
    undisturbed_s: float


def speed(uris: list[str], pattern: str, kib: int, depth: int, disks: int) -> Speed:
    command = ["fio", "--output-format=json", "--group_reporting", "--thread", "--ioengine=nbd"]
    command += [f"--rw={pattern}", f"--bs={kib}k", f"--iodepth={depth}", f"--size={SIZE_BYTES // disks}"]
    command += ["--time_based", f"--runtime={RUN_MS}ms"]
    command += [word for uri in uris[:disks] for word in ("--name=nbd", f"--uri={uri}")]
    shown = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    (job,) = json.loads(shown[shown.index("{") :])["jobs"]
    done = job["write" if "write" in pattern else "read"]
    return Speed(done["iops"], disks * depth * 1e9 / done["clat_ns"]["percentile"]["50.000000"])


def warm(folder: Path, blobs: Blobs, size_bytes: int) -> None:
    blob = blobs.create(size_bytes)
    blobs.commit(blob, random_chunks(size_bytes // CHUNK_BYTES), base=1)
    mirror = Mirror.create(folder, blobs, blobs.open(blob), MirrorSettings(learn=False))
    mirror.ready(0, size_bytes)
    for offset in range(0, size_bytes, CHUNK_BYTES):  # the first write to a chunk costs more than others
        mirror.write(offset, memoryview(b"warm"))
    mirror.close()


def show_nbd(console: Console) -> None:
    """A warm mirror, and the same file without one, beside the faster of two servers written in C."""
    if not installed(console, "fio", *PEERS):
        return
    with store() as (blobs, folder), ExitStack() as servers:
        mirrors, ours = [folder / f"mirror{number}" for number in range(DISKS)], folder / "ours"
        uris: dict[str, list[str]] = {name: [] for name in (*PEERS, "plain file", "warm mirror")}
        for mirror in mirrors:
            warm(mirror, blobs, SIZE_BYTES if mirror == mirrors[0] else SIZE_BYTES // DISKS)
            file, kit, qemu = mirror / "disk", mirror.with_suffix(".kit"), mirror.with_suffix(".qemu")
            servers.enter_context(serving(kit, "nbdkit", "-f", "-U", kit, "file", file))
            servers.enter_context(serving(qemu, "qemu-nbd", "-f", "raw", "-t", "-k", qemu, file))
            places = ("", kit), ("", qemu), (f"{mirror.name}.plain", ours), (mirror.name, ours)
            for server, (export, socket) in zip(uris.values(), places, strict=True):
                server.append(f"nbd+unix:///{export}?socket={socket}")
        own = (sys.executable, "-m", "benchmarks.images.nbd", folder / "store", ours, *mirrors)
        servers.enter_context(serving(ours, *own))
        found = {case: [measure(uris, case, turn) for turn in range(rounds(ROUNDS))] for case in CASES}
    console.print(table(found))
    for case, rates in found.items():
        ratio, undisturbed = (
            median(each["warm mirror"][field] / max(each[peer][field] for peer in PEERS) for each in rates)
            for field in range(2)
        )
        text = f"{case}: {ratio:.2f} times the better of both peers, {undisturbed:.2f} by median latency"
        verdict(console, text, ratio >= 1)


def measure(uris: dict[str, list[str]], case: str, turn: int) -> dict[str, Speed]:
    return {name: speed(uris[name], *CASES[case]) for name in by_turns(uris, turn)}


def table(found: dict[str, list[dict[str, Speed]]]) -> Table:
    shown = Table(
        title="requests per second, and as if undisturbed: medians; 256 KiB in order, 4 KiB at random",
        title_justify="left",
    )
    servers = (*PEERS, "plain file", "warm mirror")
    for column in ("", *servers):
        shown.add_column(column, justify="right" if column else "left")
    for case, rates in found.items():
        cells = [[median(each[server][field] for each in rates) for field in range(2)] for server in servers]
        shown.add_row(case, *(f"{rate:,.0f} {undisturbed:9,.0f}" for rate, undisturbed in cells))
    return shown


def main() -> None:
    stored, socket, *folders = map(Path, sys.argv[1:])
    blobs = Blobs([FileStore(stored)])
    exports = [Export(folder.name, Mirror.open(folder, blobs)) for folder in folders]
    exports += [Export(f"{folder.name}.plain", PlainFile(folder / "disk")) for folder in folders]
    NbdServer(exports, f"unix:{socket}")
    Event().wait()


if __name__ == "__main__":
    main()
