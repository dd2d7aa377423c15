"""A year of `durability = "every 5 min"` with daily checkpoints, in memory: requests and room, not time.

A save changes the same few chunks, as a file system's journal does, and one anywhere. So each leaves one leaf
of the tree in use. Somebody writes during each collection. Chunks have 4 KiB, and count as 256 KiB.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from random import Random
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

from lucos.disks.guest.generations import Generations
from lucos.disks.guest.guest_disks import Committer
from lucos.disks.guest.vm_images import VmImages
from lucos.images.blobs import CHUNK_BYTES, Blobs, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.tree import FANOUT
from lucos.images.stores.base import Data, Entry, NoObject, RecordLister, Transaction

DAYS = int(os.environ.get("LUC_BENCH_DAYS", "365"))
SMALL = 4096
CHUNKS = 65_536
"""A disk of 16 GiB."""
HOT = 4
COLLECTED_DAYS = 7
"""So rarely, as collections take most of this benchmark's time."""
VM = "shop.db"


class Store(RecordLister):
    """A `ChunkStore` in memory, which counts requests as the registry would get them."""

    waits = False

    def __init__(self, name: str) -> None:
        self.name, self.requests = name, 0
        self._kinds: dict[str, dict[str, bytes]] = defaultdict(dict)

    def _of(self, key: str) -> dict[str, bytes]:
        self.requests += 1
        return self._kind(key)

    def _kind(self, key: str) -> dict[str, bytes]:
        return self._kinds[key.partition("/")[0]]

    def sizes(self) -> list[int]:
        return [len(data) for kind in self._kinds.values() for data in kind.values()]

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        for key, data in objects:
            self._of(key)[key] = bytes(data)

    def create(self, key: str, data: Data) -> bool:
        value = bytes(data)
        return self._of(key).setdefault(key, value) is value

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        if (data := self._of(key).get(key)) is None:
            raise NoObject(key)
        return data[offset:] if size_bytes is None else data[offset : offset + size_bytes]

    def read_into(self, key: str, buffer: memoryview) -> int:
        data = self.get(key)
        buffer[: len(data)] = data
        return len(data)

    def vouches(self, _key: str, _data: Data) -> bool:
        return False

    def has(self, keys: Iterable[str]) -> set[str]:
        return {key for key in keys if key in self._of(key)}

    def list_keys(self, prefix: str) -> list[str]:
        keys = sorted(self._of(prefix))
        return keys[bisect_left(keys, prefix) : bisect_left(keys, prefix + "~")]

    def list_objects(self, prefix: str) -> dict[str, bytes]:
        return {key: data for key, data in sorted(self._of(prefix).items()) if key.startswith(prefix)}

    def get_objects(self, keys: Sequence[str]) -> dict[str, bytes]:
        self.requests += 1
        return {key: kind[key] for key in keys if key in (kind := self._kind(key))}

    def transact(self, change: Transaction) -> bool:
        if self.get_objects([*change.new, *change.absent, *change.ended]).keys() != {*change.ended}:
            return False
        for key, data in change.new.items():
            self._kind(key)[key] = data
        for key in change.ended:
            del self._kind(key)[key]
        return True

    def list(self, prefix: str = "") -> Iterator[Entry]:
        return (Entry(key, len(data)) for key, data in self.list_objects(prefix).items())

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._of(key).pop(key, None)

    def rename(self, key: str, to: str) -> None:
        self.put([(to, self.get(key))])
        self.delete([key])

    def free_bytes(self) -> int | None:
        return None

    def close(self) -> None:
        pass


class Day(NamedTuple):
    """Requests to the registry for a listing, a checkpoint and a save; its records; room beyond the data."""

    listing: int
    checkpoint: int
    save: float
    records: int
    beyond: float


class Disk:
    """Commits as a mirror does, and remembers which chunks each checkpoint has."""

    def __init__(self, saves: int, keep: int) -> None:
        """It has so many `saves` a day, and its latest `keep` checkpoints stay."""
        self._saves, self._keep = saves, keep
        self.registry, self.store = Store("registry"), Store("store")
        self.blobs = Blobs([self.store], records=self.registry)
        self._images = VmImages(self.blobs, Generations(self.blobs))
        self._random, self._values, self._days = Random(1), count(1), count(1)
        self._now: dict[int, int] = {}
        self.kept: dict[int, dict[int, int]] = {}
        with self.blobs.protecting():
            self.blob = self.blobs.create(CHUNKS * SMALL, chunk_bytes=SMALL)
            Catalogue(self.blobs).add(VM, self.blob)
            self.blobs.pin("mirror", self.blob, 1)

    def commit(self, note: str = "", *, interim: bool = False) -> Version:
        indexes = (*range(0, HOT * FANOUT, FANOUT), self._random.randrange(CHUNKS))
        changed = {index: next(self._values) for index in indexes}
        self._now |= changed
        blobs, chunks = self.blobs, [(index, chunk(value)) for index, value in changed.items()]
        base = blobs.latest(self.blob).number
        with blobs.protecting():
            version = blobs.commit(self.blob, chunks, base=base, note=note, writer=bytes(8), interim=interim)
            blobs.pin("mirror", self.blob, version.number)
            blobs.unpin("mirror", self.blob, base)
        return version

    def live(self, *, measure: bool) -> Day | None:
        """One day."""
        marks, saving = [self.registry.requests], Committer(self._images, self.blobs)
        for _ in range(self._saves):
            saving.save(self, VM)  # type: ignore[arg-type]
        marks.append(self.registry.requests)
        checkpoint = self.commit()
        self.kept[checkpoint.number] = dict(self._now)
        marks.append(self.registry.requests)
        for number in sorted(self.kept)[: -self._keep]:
            self._images.forget([f"{VM}@{number}"])
            del self.kept[number]
        # A second one deletes what the first has put into the trash.
        for _ in range(2 if measure else next(self._days) % COLLECTED_DAYS == 0):
            with self.blobs.protecting():
                collect(self.blobs)
        if not measure:
            return None
        before = self.registry.requests
        self.blobs.log(Catalogue(self.blobs).resolve(VM).image.blob)
        listing = self.registry.requests - before
        kept_bytes = CHUNK_BYTES * len({value for chunks in self.kept.values() for value in chunks.values()})
        sizes = self.store.sizes() + self.registry.sizes()
        all_bytes = sum(CHUNK_BYTES if size == SMALL else size for size in sizes)
        save, records = (marks[1] - marks[0]) / self._saves, len(self.registry.list_keys("blobs/"))
        return Day(listing, marks[2] - marks[1], save, records, all_bytes / kept_bytes - 1)


def chunk(value: int) -> bytes:
    return value.to_bytes(8) * (SMALL // 8)


def show_year(console: Console) -> None:
    table = Table(title="Requests to the registry, and room; 7 checkpoints are kept", title_justify="left")
    for column in (
        "day",
        "a listing",
        "a checkpoint",
        "a save",
        "records of versions",
        "room beyond the data",
    ):
        table.add_column(column, justify="right")
    disk = Disk(saves=288, keep=7)
    for number in range(1, DAYS + 1):
        if day := disk.live(measure=number in (1, 7, 30, 180, DAYS)):
            figures = day.listing, day.checkpoint, f"{day.save:.1f}", day.records, f"{day.beyond:.1%}"
            table.add_row(str(number), *map(str, figures))
    disk.blobs.close()
    console.print(table)
