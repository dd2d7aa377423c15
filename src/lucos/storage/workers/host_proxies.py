"""A worker's stand-ins for what the service has for the whole host; see `host`.

So a host has one set of connections to the stores and the registry, however many VMs it runs.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from operator import attrgetter, methodcaller
from threading import Event
from time import monotonic
from typing import Any

from lucos.common.errors import OperationFailed
from lucos.disks.guest.locks import DiskLocks, size_class
from lucos.disks.mirrors import Mirror
from lucos.disks.nbd.io_shares import CONTEST_S, WAIT_MAX_S, Shares
from lucos.images.blobs import Snapshot
from lucos.images.blobs.chunks import ChunkRef
from lucos.images.blobs.fetched import LeafSnapshot
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.standby import Standby
from lucos.images.peers import Peer
from lucos.images.peers.peers import PRESERVING_S
from lucos.images.stores import ChunkStore, base
from lucos.images.stores.base import Data, Entry, RecordLister, Transaction
from lucos.images.stores.remote import ChunkVerifier
from lucos.storage.workers.host import HostSession, HostState, StoreInfo

LEAVES_CACHED = 1024
OFFERED_CHUNKS = 4096
SLOT_POLL_S = 1.0


def open_store(host: HostSession, info: StoreInfo) -> ChunkStore:
    return (_Standby if info.standby else _Store)(host, info)


def _entries(store: ChunkStore, prefix: str) -> list[Entry]:
    return [*store.list(prefix)]


class _Store(RecordLister, ChunkVerifier):
    def __init__(self, host: HostSession, info: StoreInfo) -> None:
        self._host, self.name, self.waits = host, info.name, info.waits

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        self._call("put", [(key, bytes(data)) for key, data in objects])

    def create(self, key: str, data: Data) -> bool:
        return bool(self._call("create", key, bytes(data)))

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        return bytes(self._call("get", key, offset, size_bytes))

    def read_into(self, key: str, buffer: memoryview) -> int:
        return _copy(self.get(key, 0, len(buffer)), buffer)

    def vouches(self, _key: str, _data: Data) -> bool:
        return False

    def has(self, keys: Iterable[str]) -> set[str]:
        return set(self._call("has", [*keys]))

    def intact(self, keys: Sequence[str]) -> set[str]:
        return self._host.on_store(self.name, intact, keys)

    def list_keys(self, prefix: str) -> list[str]:
        return self._host.on_store(self.name, base.keys_in, prefix)

    def list_objects(self, prefix: str) -> dict[str, bytes]:
        return self._host.on_store(self.name, base.objects_in, prefix)

    def get_objects(self, keys: Sequence[str]) -> dict[str, bytes]:
        return self._host.on_store(self.name, base.objects_of, keys)

    def transact(self, change: Transaction) -> bool:
        return self._host.on_store(self.name, base.transact, change)

    def list(self, prefix: str = "") -> Iterator[Entry]:
        return iter(self._host.on_store(self.name, _entries, prefix))

    def delete(self, keys: Iterable[str]) -> None:
        self._call("delete", [*keys])

    def rename(self, key: str, to: str) -> None:
        self._call("rename", key, to)

    def free_bytes(self) -> int | None:
        free_bytes: int | None = self._call("free_bytes")
        return free_bytes

    def close(self) -> None:
        """The service keeps the store open."""

    def _call(self, method: str, *args: object) -> Any:
        return self._host.on_store(self.name, methodcaller(method, *args))


class _Standby(_Store, Standby):
    @property
    def away(self) -> bool:
        return bool(self._host.on_store(self.name, attrgetter("away")))

    @property
    def failures(self) -> int:  # type: ignore[override]
        return int(self._host.on_store(self.name, attrgetter("failures")))

    def here(self, key: str) -> bool:
        return bool(self._call("here", key))


class _Forwarding:
    """Methods that a subclass lacks run in the service."""

    def __init__(self, host: HostSession, target: object) -> None:
        self._host, self._target = host, target

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)


class FetchedProxy(_Forwarding):
    def __init__(self, host: HostSession) -> None:
        super().__init__(host, host.blobs.fetched)
        self._leaves: dict[tuple[str, bytes, int], bytes] = {}

    def over(self, mirror: str, snapshot: Snapshot) -> Snapshot:
        return _Base(snapshot, self._host, mirror, self._leaves)


class _Base(LeafSnapshot):
    def __init__(
        self, snapshot: Snapshot, host: HostSession, mirror: str, leaves: dict[tuple[str, bytes, int], bytes]
    ) -> None:
        super().__init__(snapshot)
        self._host, self._mirror, self._leaves = host, mirror, leaves

    def leaf(self, number: int, chunks: range) -> bytes:
        if (leaf := self._leaves.get(key := (self._mirror, self.version.root, number))) is None:
            leaf, whole = self._host.leaf(self._mirror, self.version, number, chunks)
            if len(self._leaves) >= LEAVES_CACHED:
                self._leaves.clear()
            if whole:
                self._leaves[key] = leaf
        return leaf

    def read_ref(self, index: int, ref: ChunkRef, buffer: memoryview) -> int:
        return _copy(self._host.read_ref(self._mirror, self.version, index, ref), buffer)


class PeersProxy:
    """Also the `Lender` of this worker's mirrors."""

    def __init__(self, host: HostSession, name: str, state: Callable[[], HostState]) -> None:
        self._host, self.name, self._state = host, name, state
        self._mirrors: dict[str, tuple[Mirror, float]] = {}

    @property
    def site(self) -> str:
        return self._state().site

    @property
    def informed(self) -> bool:
        return self._state().informed

    def nearest(self) -> list[Peer]:
        return self._state().peers

    def read_chunk(self, holder: Mirror, snapshot: Snapshot, index: int, into: memoryview) -> int:
        return _copy(self._host.read_chunk(self._join(holder), snapshot.version, index), into)

    def offer(self, holder: Mirror, snapshot: Snapshot, chunks: Iterator[int]) -> None:
        while batch := [*islice(chunks, OFFERED_CHUNKS)]:
            self._host.offer(self._join(holder), snapshot.version, batch)

    def preserve(self, holder: Mirror, chunk: int) -> None:
        """Later writes do not wait for the service. It notices a changed chunk by its hash."""
        joined = self._mirrors.get(holder.id)
        if joined and self.nearest() and monotonic() < joined[1] + PRESERVING_S:
            self._host.preserve(holder.id, chunk)

    def leave(self, holder: Mirror) -> None:
        if self._mirrors.pop(holder.id, None):
            self._host.leave(holder.id)

    def fetch(self, mirror: str, chunk: int) -> None:
        self._mirror(mirror).fetch(chunk)

    def read(self, mirror: str, offset: int, size_bytes: int) -> bytearray:
        data, holder = bytearray(size_bytes), self._mirror(mirror)
        with holder.kept_open():
            return data[: holder.read_local(memoryview(data), offset)]

    def _join(self, holder: Mirror) -> str:
        self._mirrors.setdefault(holder.id, (holder, monotonic()))
        return holder.id

    def _mirror(self, mirror: str) -> Mirror:
        if joined := self._mirrors.get(mirror):
            return joined[0]
        raise OSError(errno.ESHUTDOWN, "the disk is closed")


class PoolsProxy(_Forwarding):
    def probe(self) -> None:
        """The service probes."""

    def problem(self, key: str) -> str:
        return key and self._host.pools.problem(key)

    def hangs(self, key: str) -> bool:
        return bool(key) and self._host.pools.hangs(key)

    def has_failed(self, key: str) -> bool:
        return bool(key) and self._host.pools.has_failed(key)


class SharesProxy(Shares):
    def __init__(self, host: HostSession, state: Callable[[], HostState]) -> None:
        self._host, self._state = host, state
        self._free_until_s = 0.0

    @property
    def unasked_s(self) -> float:
        return CONTEST_S / 5 if self._state().has_shares else WAIT_MAX_S

    def begin(self, disk: str) -> bool:
        if not self._state().has_shares or monotonic() < self._free_until_s:
            return False
        if not (counted := self._host.begin_turn(disk)):
            self._free_until_s = monotonic() + self.unasked_s
        return counted

    def end(self, disk: str) -> None:
        self._host.end_turn(disk)


class UploadSlots(DiskLocks):
    """Applies `UPLOADS_MAX` to all workers together."""

    def __init__(self, host: HostSession) -> None:
        super().__init__()
        self._host = host

    @contextmanager
    def upload(self, disk: str, unsaved_bytes: int) -> Iterator[Event]:
        with super().upload(disk, unsaved_bytes) as abort:
            while not self._host.begin_upload(size_class(unsaved_bytes)):
                if abort.wait(SLOT_POLL_S):
                    raise OperationFailed(f"the upload of the disk {disk} was aborted")
            try:
                yield abort
            finally:
                self._host.end_upload(size_class(unsaved_bytes))


def _copy(data: bytes | bytearray, into: memoryview) -> int:
    into[: len(data)] = data
    return len(data)
