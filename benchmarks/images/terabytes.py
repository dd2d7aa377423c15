"""The memory of commit, collection, repair and verification, for a full disk of 0.4 and of 4 TiB.

Its tree is real, in files. Its chunks are only listed, a folder at a time as from files; each 64th is unused.
The commit's chunks have 4 KiB, and are thrown away.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path

from rich.console import Console
from rich.table import Table

from lucos.images.blobs import CHUNK_BYTES, Blobs, ChunkRef
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import Entry, FileStore, NoObject

STEP = 65_536
"""Chunks of one commit, and of one folder at 4 TiB."""
UNUSED = 64
SMALL = 4096


class Pretended(FileStore):
    """Has the chunks of `ref` up to `chunks`, which is a multiple of 256."""

    def __init__(self, root: Path, chunks: int) -> None:
        super().__init__(root)
        self._chunks = chunks
        self.moved: list[int] = [0, 0]
        """How many chunks went to the trash that are not in use, and that are."""

    def list(self, prefix: str = "") -> Iterator[Entry]:
        if not prefix.startswith("chunks/"):
            yield from super().list(prefix)
            return
        for folder in (f"{byte:02x}" for byte in range(256)):
            if f"chunks/{folder}/".startswith(prefix):
                names = [f"{folder}{row:062x}" for row in range(self._chunks // 256)]
                yield from (Entry(f"chunks/{folder}/{name}", CHUNK_BYTES) for name in names)

    def has(self, keys: Iterable[str]) -> set[str]:
        asked = {*keys}
        return asked if all(key.startswith("chunks/") for key in asked) else super().has(asked)

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        if key.startswith("chunks/"):
            raise NoObject(key)
        return super().get(key, offset, size_bytes)

    def rename(self, key: str, _to: str) -> None:
        self.moved[int(key[-8:], 16) % UNUSED != 0] += 1


def ref(index: int) -> ChunkRef | None:
    row = index >> 8
    return ChunkRef(((index & 255) << 248 | row).to_bytes(32), 0) if row % UNUSED else None


def fill(root: Path, chunks: int) -> None:
    with closing(Blobs([FileStore(root)])) as blobs:
        blob = Catalogue(blobs).add("large", blobs.create(chunks * CHUNK_BYTES)).blob
        for first in range(0, chunks, STEP):
            latest, indexes = blobs.latest(blob), range(first, min(first + STEP, chunks))
            blobs.versions.create(latest, latest, {index: ref(index) for index in indexes})


def commit(root: Path, chunks: int) -> None:
    with closing(Blobs([Pretended(root / "commit", 0)])) as blobs:
        blob = blobs.create(chunks * SMALL, chunk_bytes=SMALL)
        blobs.commit(blob, ((at, (at + 1).to_bytes(SMALL)) for at in range(chunks)), base=1)


def measure(root: Path, chunks: int, what: str) -> tuple[float, float]:
    """The most MiB that this process had, and the share of the unused chunks that it found."""
    store = Pretended(root / "store", chunks)
    with closing(Blobs([store])) as blobs:
        if what == "commit":
            commit(root, chunks)
        else:
            {"collection": collect, "repair": repair, "verify": verify}[what](blobs)
    if store.moved[1]:
        raise AssertionError(f"{store.moved[1]} chunks in use were collected")
    peak = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    assert peak
    return int(peak[1]) / 1024, store.moved[0] / (256 * -(-chunks // 256 // UNUSED))


def show_terabytes(console: Console, sizes_tib: Iterable[float] = (0.4, 4)) -> None:
    parts = "collection", "repair", "verify", "commit"
    table = Table("TiB", *parts, "unused chunks found", title="The most memory of a process, MiB")
    for tib in sizes_tib:
        chunks, found = int(tib * 2**40) // CHUNK_BYTES // 256 * 256, []
        with tempfile.TemporaryDirectory(prefix="luc-bench-") as folder:
            fill(Path(folder) / "store", chunks)
            for what in parts:
                with ProcessPoolExecutor(1, get_context("spawn")) as process:
                    found.append(process.submit(measure, Path(folder), chunks, what).result())
        table.add_row(str(tib), *(f"{mib:.0f}" for mib, _ in found), f"{found[0][1]:.2%}")
    console.print(table)
