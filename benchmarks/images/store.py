"""Blobs on the file store: reads, commits, old versions and clones, each beside its peer."""

from __future__ import annotations

import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median

from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.images.blobs import CHUNK_BYTES, Blobs, Snapshot
from lucos.images.plain_file import drop_cached
from lucos.images.stores import FileStore
from lucos.images.stores.packs import begin_packs

ROUNDS = 7
GIB = 1 << 30
MIB = 1 << 20


@contextmanager
def store() -> Iterator[tuple[Blobs, Path]]:
    """An empty store with packs, as a host has it, and a folder beside it for peers."""
    with tempfile.TemporaryDirectory(prefix="luc-bench-") as folder:
        blobs = Blobs([FileStore(Path(folder) / "store")])
        begin_packs(Path(folder) / "store")
        yield blobs, Path(folder)
        blobs.close()


def timed(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


def compare(
    console: Console,
    title: str,
    peer: tuple[str, Callable[[], object]],
    ours: tuple[str, Callable[[], object]],
    rounds: int = ROUNDS,
) -> float:
    """Both by turns; prints the medians. How many times as fast as its peer ours is, the median of all
    rounds.
    """
    took_s = []
    for at in range(rounds):
        if at % 2:
            ours_s, peer_s = timed(ours[1]), timed(peer[1])
        else:
            peer_s, ours_s = timed(peer[1]), timed(ours[1])
        took_s.append((peer_s, ours_s))
    table = Table(title=title, title_justify="left")
    for column in ("", "median ms", "fastest ms"):
        table.add_column(column, justify="left" if column == "" else "right")
    for name, each in ((peer[0], [a for a, _ in took_s]), (ours[0], [b for _, b in took_s])):
        table.add_row(name, f"{median(each) * 1000:,.2f}", f"{min(each) * 1000:,.2f}")
    console.print(table)
    return median(a / b for a, b in took_s)


def random_chunks(count: int) -> Iterator[tuple[int, bytes]]:
    return ((index, random.randbytes(CHUNK_BYTES)) for index in range(count))


def show_read(console: Console) -> None:
    """1 GiB in order, against plain files of its chunks, and against a store of these."""
    with store() as (blobs, folder), closing(Blobs([FileStore(folder / "loose")])) as loose:
        blob = blobs.create(GIB)
        blobs.commit(blob, random_chunks(GIB // CHUNK_BYTES), base=1)
        refs = blobs.open(blob).refs(0, GIB // CHUNK_BYTES)
        snapshot = blobs.open(blob)
        chunks = ((at, snapshot.read(at * CHUNK_BYTES, CHUNK_BYTES)) for at in range(len(refs)))
        copy = loose.create(GIB, chunks=chunks)
        files = [folder / "loose" / ref.key for ref in refs if ref]
        buffer = memoryview(bytearray(8 * MIB))

        def read_files() -> None:
            for at, file in enumerate(files):
                begin = at * CHUNK_BYTES % len(buffer)
                with open(file, "rb", buffering=0) as chunk:
                    chunk.readinto(buffer[begin : begin + CHUNK_BYTES])

        def read_blob(blobs: Blobs = blobs, blob: str = blob) -> None:
            snapshot = blobs.open(blob)
            for offset in range(0, GIB, len(buffer)):
                snapshot.read_into(offset, buffer)

        ratio = compare(
            console, "1 GiB in order, page cache warm", ("chunk files", read_files), ("blob", read_blob)
        )
        warm = compare(console, "the same", ("loose", lambda: read_blob(loose, copy)), ("packs", read_blob))

        def cold(read: Callable[[], None], paths: list[Path]) -> float:
            for path in paths:
                with path.open("rb") as file:
                    drop_cached(file.fileno())
            return timed(read)

        packs = [*folder.glob("store/packs/*.pack")]
        packed = median(
            cold(lambda: read_blob(loose, copy), files) / cold(read_blob, packs) for _ in range(5)
        )
    console.print(f"packs beside loose chunks, from the page cache: {warm:.2f}")
    verdict(console, f"from the drive at least 0.90: {packed:.2f}", packed >= 0.9)
    verdict(console, f"at least 0.70 of the speed of reading the files: {ratio:.2f}", ratio >= 0.7)


def show_commit(console: Console) -> None:
    """64 MiB of chunks scattered over 1 GiB, against a copy of the same bytes brought to the medium."""
    count = 64 * MIB // CHUNK_BYTES
    with store() as (blobs, folder):
        blob = blobs.create(GIB)
        rounds = iter([list(random_chunks(count)) for _ in range(ROUNDS)])
        source = folder / "source"
        source.write_bytes(random.randbytes(64 * MIB))

        def copy() -> None:
            with open(source, "rb") as old, open(folder / "copy", "wb") as new:
                shutil.copyfileobj(old, new, MIB)
                new.flush()
                os.fdatasync(new.fileno())
            (folder / "copy").unlink()

        def commit() -> None:
            step = GIB // CHUNK_BYTES // count
            chunks = ((index * step, data) for index, data in next(rounds))
            blobs.commit(blob, chunks, base=blobs.latest(blob).number)

        ratio = compare(console, "64 MiB of scattered chunks", ("copy, fdatasync", copy), ("commit", commit))
    verdict(console, f"at least 0.60 of the speed of the copy: {ratio:.2f}", ratio >= 0.6)


def show_versions(console: Console) -> None:
    """Opening and reading version 1,000 of a blob, against its first full one."""
    size_bytes = 64 * MIB
    chunks = size_bytes // CHUNK_BYTES
    with store() as (blobs, _):
        blob = blobs.create(size_bytes)
        blobs.commit(blob, random_chunks(chunks), base=1)
        for number in range(2, 1000):
            blobs.commit(blob, [(number * 7 % chunks, random.randbytes(CHUNK_BYTES))], base=number)
        buffer = memoryview(bytearray(size_bytes))

        def read(number: int) -> Callable[[], None]:
            return lambda: blobs.open(blob, number).read_into(0, buffer)

        def open_many(number: int) -> Callable[[], list[Snapshot]]:
            return lambda: [blobs.open(blob, number) for _ in range(500)]

        both = "version 2", "version 1,000"
        reading = compare(console, "reading 64 MiB", (both[0], read(2)), (both[1], read(1000)), rounds=21)
        opening = compare(
            console, "opening, 500 times", (both[0], open_many(2)), (both[1], open_many(1000)), rounds=51
        )
    verdict(console, f"reads within 10 % of version 2: {reading:.2f}", reading >= 0.9)
    verdict(console, f"opens within 10 % of version 2: {opening:.2f}", opening >= 0.9)


def show_clone(console: Console) -> None:
    """Clones of 1 GiB and of 1 TiB."""
    with store() as (blobs, _):
        blobs_of = {}
        for size_bytes in (GIB, 1024 * GIB):
            blob = blobs.create(size_bytes)
            last = size_bytes // CHUNK_BYTES - 1
            blobs.commit(blob, [(at, random.randbytes(CHUNK_BYTES)) for at in (0, last // 2, last)], base=1)
            blobs_of[size_bytes] = blob
        took_s: list[float] = []

        def clone(size_bytes: int) -> Callable[[], None]:
            return lambda: took_s.append(timed(lambda: blobs.clone(blobs_of[size_bytes])))

        small, large = ("of 1 GiB", clone(GIB)), ("of 1 TiB, sparse", clone(1024 * GIB))
        ratio = compare(console, "clones", small, large, rounds=50)
    verdict(console, f"less than 20 ms: {median(took_s) * 1000:.1f} ms", median(took_s) < 0.02)
    verdict(console, f"the same time: {ratio:.2f}", 0.67 <= ratio <= 1.5)


def show_checkpoints(console: Console) -> None:
    """150 disks of one image commit 1 MiB each, all at once."""
    disks, chunks = 150, MIB // CHUNK_BYTES
    with store() as (blobs, _), ThreadPoolExecutor(disks) as threads:
        image = blobs.create(GIB)
        blobs.commit(image, random_chunks(64), base=1)
        clones = [blobs.clone(image) for _ in range(disks)]
        took_s = []
        for base in range(1, 4):
            data = [list(random_chunks(chunks)) for _ in clones]

            def checkpoint(at: int, base: int = base, data: list[list[tuple[int, bytes]]] = data) -> None:
                blobs.commit(clones[at], [(index * 99, chunk) for index, chunk in data[at]], base=base)

            took_s.append(timed(lambda do=checkpoint: list(threads.map(do, range(disks)))))
    verdict(
        console, f"150 commits of 1 MiB at once in less than 4 s: {median(took_s):.2f} s", median(took_s) < 4
    )
