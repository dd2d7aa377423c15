"""Backups beside restic: the same disk and the same kind of target, in one run. Needs `restic` in PATH.

    python -m benchmarks.images.backups [--gib 4] [--s3 http://127.0.0.1:9000/BUCKET] [--folder DIR]

LUC OS is asked through its disk service, so its times include the start of a job's process. A third of the
disk is text, and the rest does not compress. Both read the disk from the page cache. With `--s3`, credentials
come from the `AWS_*` variables, and what is written stays in the bucket.
"""

from __future__ import annotations

import argparse
import os
import random
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

import numpy as np

from lucos.disks.service import control
from lucos.images.blobs import CHUNK_BYTES
from lucos.images.blobs.catalogue import Catalogue
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings
from lucos.storage.repository import Repository, Target, new_key
from lucos.storage.repository.streams import PIECE_BYTES

T = TypeVar("T")


class Cost(NamedTuple):
    """`cpu_s` is that of this process and all below it."""

    wall_s: float
    cpu_s: float

    def __str__(self) -> str:
        return f"{self.wall_s:7.2f} s {self.cpu_s:7.2f} s"

    def plus(self, other: Cost) -> Cost:
        return Cost(self.wall_s + other.wall_s, self.cpu_s + other.cpu_s)


def cpu_s(pid: int) -> float:
    process = Path(f"/proc/{pid}")
    ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:15]
    total_s = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    for children in process.glob("task/*/children"):
        with suppress(OSError):  # it has just ended
            total_s += sum(cpu_s(int(each)) for each in children.read_text().split())
    return total_s


def timed(work: Callable[[], T]) -> tuple[Cost, T]:
    began_cpu_s, began_s = cpu_s(os.getpid()), time.monotonic()
    result = work()
    return Cost(time.monotonic() - began_s, cpu_s(os.getpid()) - began_cpu_s), result


def chunk_maker() -> Callable[[int], bytes]:
    numbers = np.random.default_rng(1)
    words = np.frombuffer(bytes(numbers.integers(97, 123, 4096 * 8, np.uint8)), np.uint64)

    def make(index: int) -> bytes:
        if index // 64 % 3:
            return numbers.bytes(CHUNK_BYTES)
        return words[numbers.integers(0, len(words), CHUNK_BYTES // 8)].tobytes()

    return make


@contextmanager
def service(folder: Path) -> Iterator[ServiceSettings]:
    """A host with an empty store."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    store = folder / "store"
    store.mkdir(parents=True)
    settings = ServiceSettings(
        "h1", folder / "guests", folder / "disks.sock", "127.0.0.1", port, (str(store),), offered=store
    )
    with subprocess.Popen(settings.command()) as process:
        try:
            wait_until(lambda: control.answers(settings.folder), 60.0, "the disk service")
            yield settings
        finally:
            process.terminate()


def measure(folder: Path, chunks: int, s3: str) -> None:
    address, theirs = str(folder / "luc"), str(folder / "restic")
    if s3:
        endpoint, _, bucket = s3.rpartition("/")
        run = uuid.uuid4().hex[:8]
        address, theirs = f"s3://{bucket}/luc-{run}?endpoint={endpoint}", f"s3:{s3}/restic-{run}"
    target, raw, make = Target(address, new_key()), folder / "disk.raw", chunk_maker()

    def restic(*words: str) -> Cost:
        command = ["restic", "-q", "-r", theirs, "--cache-dir", str(folder / "cache"), *words]
        environment = os.environ | {"RESTIC_PASSWORD": "benchmark"}
        return timed(
            lambda: subprocess.run(
                command, env=environment, cwd=folder, stdout=subprocess.DEVNULL, check=True
            )
        )[0]

    def change(indexes: list[int]) -> Iterator[tuple[int, bytes]]:
        with raw.open("r+b") as file:
            for index in indexes:
                os.pwrite(file.fileno(), data := make(index), index * CHUNK_BYTES)
                yield index, data
            os.fsync(file.fileno())

    def row(what: str, ours: Cost, its: Cost) -> None:
        print(
            f"{what:42} {ours} {its} {its.wall_s / ours.wall_s:6.1f} x {os.getloadavg()[0]:5.1f}", flush=True
        )

    Repository.create(target)
    restic("init")
    raw.touch()
    print(f"{'':42} {'LUC OS':>9} {'CPU':>9} {'restic':>9} {'CPU':>9} {'load':>14}")
    with service(folder / "old") as host, closing(host.open_blobs()) as blobs:
        with blobs.protecting():
            blob = blobs.create(chunks * CHUNK_BYTES)
            Catalogue(blobs).add("db", blob)
        parent = ""
        changed = sorted(random.Random(1).sample(range(chunks), chunks // 100))
        for what, indexes in (("first backup", [*range(chunks)]), ("after 1 % has changed", changed)):
            version = blobs.commit(blob, change(indexes), base=blobs.latest(blob).number)
            request = protocol.BackUp(
                what, target, "shop", {"db": f"db@{version.number}"}, piece_bytes=PIECE_BYTES, parent=parent
            )
            with closing(host.open_blobs()) as reader:  # the store leaves nothing in the page cache
                for offset in range(0, version.size_bytes if len(indexes) == chunks else 0, 8 << 20):
                    reader.read(blob, version.number, offset, 8 << 20)
            ours, backup = timed(lambda: control.ask(host.folder, request))  # noqa: B023
            row(what, ours, restic("backup", raw.name))
            parent = backup.id
    subprocess.run(["rm", "-r", folder / "old"], check=True)

    copy = folder / "copy.raw"
    with Repository.open(target) as repository:
        ours, _ = timed(lambda: repository.export(backup, "db", copy))
    subprocess.run(["cmp", raw, copy], check=True)
    for path in (raw, copy):
        path.unlink()
    # It does not wait for the drive, as LUC OS does.
    its = restic("restore", "latest", "--target", ".")
    its = its.plus(timed(lambda: subprocess.run(["sync", raw], check=True))[0])
    raw.unlink()
    row("restore to a file, synced", ours, its)
    with service(folder / "new") as host, closing(host.open_blobs()) as blobs:

        def first_read() -> None:
            control.ask(host.folder, protocol.RestoreDisk("1", target, backup.id, "db", "db"))
            blobs.open(Catalogue(blobs).get("db").blob).read(0, 4096)

        first, _ = timed(first_read)
        whole = protocol.RestoreDisk("2", target, backup.id, "db", "db", lazy=False)
        rest, _ = timed(lambda: control.ask(host.folder, whole))
        row("restore to an empty store: first read", first, its)
        row("restore to an empty store: all data", first.plus(rest), its)
        ours, verified = timed(lambda: control.ask(host.folder, protocol.VerifyBackups("3", target)))
        assert not verified.damaged
        row("verify", ours, restic("check", "--read-data"))


def scale(folder: Path, chunks: int) -> None:
    """What depends on the number of chunks, measured with small ones and given for 1 TiB of usual ones."""
    per_tib, numbers = 2**40 / CHUNK_BYTES / chunks, np.random.default_rng(1)
    target = Target(str(folder / "luc"), new_key())
    Repository.create(target)
    with service(folder / "old") as host, closing(host.open_blobs()) as blobs:
        for name, count in (("small", chunks // 64), ("large", chunks)):
            with blobs.protecting():
                data = ((index, numbers.bytes(4096)) for index in range(count))
                Catalogue(blobs).add(name, blobs.create(count * 4096, chunk_bytes=4096, chunks=data))
            request = protocol.BackUp(name, target, name, {"db": name}, piece_bytes=1024)
            backup = control.ask(host.folder, request)
            request.parent = backup.id
            with service(folder / name) as new, closing(new.open_blobs()) as restored:
                began_s = time.monotonic()
                control.ask(new.folder, protocol.RestoreDisk(name, target, backup.id, "db", "db"))
                restored.open(Catalogue(restored).get("db").blob).read(0, 4096)
                print(f"first read of a restored disk of {count} chunks: {time.monotonic() - began_s:.2f} s")
        for what, asked in (
            ("a backup without changes", request),
            ("a prune", protocol.PruneBackups("", target)),
        ):
            print(
                f"{what}: {timed(partial(control.ask, host.folder, asked))[0].wall_s * per_tib:.0f} s a TiB"
            )
        size_bytes = sum(path.stat().st_size for path in folder.glob("old/backup-indexes/*"))
        print(f"the host's index: {size_bytes * per_tib / 1e6:.0f} MB a TiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--gib", type=float, default=4.0)
    parser.add_argument("--s3", default="", help="the URL of a bucket")
    parser.add_argument("--chunks", type=int, default=0, help="measure large disks instead, with so many")
    parser.add_argument("--folder", type=Path, help="needs four times the room of the disk")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
        if arguments.chunks:
            scale(Path(folder), arguments.chunks)
        else:
            measure(Path(folder), int(arguments.gib * 2**30) // CHUNK_BYTES, arguments.s3)


if __name__ == "__main__":
    main()
