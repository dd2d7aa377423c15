"""Gives one side of a split verified copies of all chunks that the side's image records reach."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from functools import cache, partial
from itertools import islice

import msgspec

from lucos.actors.ports import Record, RegistryGet, RegistryReply
from lucos.actors.records import Request
from lucos.disks.store.storage_hosts import StorageHost
from lucos.images.blobs import Blobs
from lucos.images.blobs.chunks import ChunkRef, check_packed, digest
from lucos.images.blobs.maintenance.garbage_collection import BLOB_KINDS
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.providers import TRASH, BlobSettings, Pace
from lucos.images.stores.base import ChunkStore, StoreAway, StoreFailed
from lucos.images.stores.registry import IMAGE_RECORDS, RegistryStore
from lucos.sites.split.fates import Side
from lucos.sites.split.records import image_records

COPIES = 2
"""On each side that has so many stores. Repair makes further copies after the split."""
BATCH = 128
STEP_S = 3.0
PIECE_BYTES = 256 << 10


class _Snapshot:
    """A read-only registry connection to one side's records."""

    def __init__(self) -> None:
        self.load({})

    def load(self, values: Mapping[str, bytes]) -> None:
        self.values, self._keys = values, sorted(values)

    def answer(self, request: Request, until_s: float) -> RegistryReply:  # noqa: ARG002
        assert isinstance(request, RegistryGet)
        assert not request.also
        first, end = (bisect_left(self._keys, request.prefix + last) for last in ("", "\U0010ffff"))
        return RegistryReply(
            0, True, tuple(Record(key, self.values[key], 1) for key in self._keys[first:end])
        )

    def close(self) -> None:
        pass


class ChunkCopy:
    """Works in passes. A later pass visits only new tree nodes, so the last pass is short."""

    def __init__(self, open_store: Callable[[str], ChunkStore], site: str) -> None:
        self._open_store, self._site = cache(open_store), site
        self._snapshot = _Snapshot()
        self._open: tuple[Blobs, Traversal] | None = None
        self._keys: Iterator[str] | None = None
        self._batch: list[str] = []
        self._pace = Pace(BATCH)
        self.checked = self.copied_bytes = 0

    @property
    def running(self) -> bool:
        return self._keys is not None

    @property
    def progressing(self) -> bool:
        return self.running and not self._batch

    def begin(self, side: Side) -> None:
        found = image_records(side.records, "hosts")
        hosts = {host: msgspec.json.decode(value, type=StorageHost) for host, value in found.items()}
        stores = {host: self._open_store(each.address) for host, each in hosts.items()}
        own = stores.keys() & side.split.hosts - side.other_hosts.keys()
        if not own:
            raise StoreFailed("no host of this side stores images", hint="set images.offer in an agent.toml")
        sites = {stores[host].name: each.site or "" for host, each in hosts.items()}
        settings = BlobSettings(min(COPIES, len(own)), 0, "locality", sites=sites, site=self._site)
        self._snapshot.load(side.values())
        if self._open is None:
            blobs = Blobs([*stores.values()], settings, RegistryStore("of one side", lambda: self._snapshot))
            self._open = blobs, Traversal(blobs)
        blobs, traversal = self._open
        blobs.providers.use([*stores.values()], settings, {stores[host].name for host in stores.keys() - own})
        self._keys = (ChunkRef.unpack(entry).key for entries in traversal.walk() for entry in entries)

    def advance(self) -> bool:
        """Work for `STEP_S`. Returns whether the pass is complete. Raises `StoreFailed`."""
        assert self._open
        assert self._keys
        until_s = time.monotonic() + STEP_S
        try:
            while time.monotonic() < until_s:
                self._batch = self._batch or sorted({*islice(self._keys, self._pace.chunks)})
                if not self._batch:
                    self._keys = None
                    return True
                began_s = time.monotonic()
                self._copy(self._open[0], self._batch)
                self._pace.note(len(self._batch), time.monotonic() - began_s)
                self._batch = []
        except BaseException as error:
            # The traversal counts the batch as visited. After an outage, the next call repeats the batch.
            if not (self._batch and isinstance(error, StoreAway)):
                self.close()
            raise
        return False

    def _copy(self, blobs: Blobs, keys: list[str]) -> None:
        providers = blobs.providers

        def lacking(some: list[str]) -> list[str]:
            counts = providers.count_copies(some)
            return [key for key in some if counts[key] < providers.settings.replicas]

        def read(ref: ChunkRef) -> tuple[ChunkRef, bytes]:
            return ref, _read(blobs, ref)

        if missing := lacking(keys):
            providers.store(chunks := [*blobs.threads.map(read, map(ChunkRef.of, missing))])
            if unread := lacking(missing):
                raise StoreAway(f"a new copy of {unread[0]} cannot be read back", hint="luc doctor --all")
            self.copied_bytes += sum(len(data) for _, data in chunks)
        self.checked += len(keys)

    def store(self, data: bytes) -> tuple[str, ...]:
        """Store data on this side, until the next garbage collection. Returns the keys for `load`."""
        assert self._open
        pieces = (data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES))
        chunks = [(ChunkRef(digest(piece), 0), piece) for piece in pieces]
        for at in range(0, len(chunks), BATCH):
            self._open[0].providers.store(chunks[at : at + BATCH])
        return tuple(ref.key for ref, _ in chunks)

    def load(self, side: Side, keys: Iterable[str]) -> bytes:
        """`side` needs only the records of the stores."""
        with closing(self):
            self.begin(side)
            assert self._open
            return b"".join(map(partial(_read, self._open[0]), map(ChunkRef.of, keys)))

    def complete_records(self) -> dict[str, bytes]:
        """The records of the last pass, without the blobs that the pass did not reach."""
        assert self._open
        traversal = self._open[1]

        def is_reached(key: str) -> bool:
            name = IMAGE_RECORDS.name(key).removeprefix(TRASH)
            kind, blob, *_ = name.split("/")
            return kind not in BLOB_KINDS or blob in traversal.live or name[:-1] in traversal.records

        values = self._snapshot.values.items()
        return {key: value for key, value in values if not IMAGE_RECORDS.owns(key) or is_reached(key)}

    def close(self) -> None:
        if self._open:
            self._open[0].close()
        self._open_store.cache_clear()
        self._open, self._keys, self._batch = None, None, []


def _read(blobs: Blobs, ref: ChunkRef) -> bytes:
    def checked(data: bytes) -> bytes:
        check_packed(ref, data)
        return data

    return blobs.providers.read_part(ref, 0, None, checked)
