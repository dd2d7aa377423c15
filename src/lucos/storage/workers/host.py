"""What all disks of a host share. It lives in the service, and workers call it; see `host_proxies`."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from threading import Lock
from time import monotonic
from typing import NamedTuple, Protocol, TypeVar

from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.locks import UPLOADS_MAX
from lucos.disks.nbd.io_shares import Shares
from lucos.disks.service.revocation import RevokedCertificates
from lucos.images.blobs import BlobSettings, Snapshot, Version
from lucos.images.blobs.chunks import ChunkRef
from lucos.images.blobs.standby import Standby
from lucos.images.peers import Peer, Peers
from lucos.images.stores import ChunkStore
from lucos.storage.settings import ServiceSettings
from lucos.storage.workers.link import LinkLost

HOLDER_S, SHUN_S = 2.5, 30.0
"""A worker that takes longer than `HOLDER_S` to lend a chunk is not asked again for `SHUN_S`."""
REPLICA = "replicas/"
"""Precedes the id of a replica among the names of a worker's disks."""

T = TypeVar("T")


class StoreInfo(NamedTuple):
    name: str
    waits: bool
    standby: bool

    @classmethod
    def of(cls, store: ChunkStore) -> StoreInfo:
        return cls(store.name, store.waits, isinstance(store, Standby))


class HostState(NamedTuple):
    """A worker's copy is renewed with each heartbeat, and before each request that depends on it."""

    stores: list[StoreInfo]
    blob_settings: BlobSettings
    leaving: set[str]
    peers: list[Peer]
    site: str
    informed: bool
    has_shares: bool
    revoked: Mapping[str, float]


class Assignment(NamedTuple):
    settings: ServiceSettings
    vm: str
    disks: set[str]
    state: HostState
    records: StoreInfo | None
    has_cache: bool


class Status(NamedTuple):
    """A worker's heartbeat. `resting` disks need no worker. `moves` has the progress of pool moves."""

    busy: bool
    bases: list[Version]
    resting: list[str]
    moves: dict[str, str]
    paused_replicas: list[str]


class Lender(Protocol):
    """A worker's mirrors as holders of chunks, by mirror id."""

    def fetch(self, mirror: str, chunk: int) -> None: ...
    def read(self, mirror: str, offset: int, size_bytes: int) -> bytearray: ...


@dataclass
class Host:
    settings: ServiceSettings
    disks: GuestDisks
    peers: Peers
    shares: Shares
    revoked: RevokedCertificates
    uploads: Counter[int] = field(default_factory=Counter)
    """The workers' uploads of seals, by size class."""
    lock: Lock = field(default_factory=Lock)

    def state(self) -> HostState:
        (stores, settings, leaving), peers = self.disks.blobs.providers.in_use, self.peers
        informed = peers.informed  # first, as it vouches for the list
        infos = [*map(StoreInfo.of, stores)]
        return HostState(
            infos,
            settings,
            leaving,
            peers.nearest(),
            peers.site,
            informed,
            self.shares.are_set,
            self.revoked.until,
        )


class HostSession:
    """The service, as one worker process calls it. `close` releases all that the process has held."""

    def __init__(
        self, host: Host, vm: str, disks: set[str], lender: Lender, heard: Callable[[Status | None], None]
    ) -> None:
        self._host, self._vm, self._disks, self._lender, self._heard = host, vm, disks, lender, heard
        self.blobs, self.pools, self.replication = host.disks.blobs, host.disks.pools, host.disks.replication
        self._stores = {self.blobs.records.home.name: self.blobs.records.home}
        self._state: HostState | None = None
        self._holders: dict[str, _Holder] = {}
        self._turns: list[str] = []
        self._uploads: list[int] = []

    def assignment(self) -> Assignment:
        host, records = self._host, self.blobs.records
        home = StoreInfo.of(records.home) if records.apart else None
        return Assignment(host.settings, self._vm, self._disks, host.state(), home, bool(self.blobs.fetched))

    def heartbeat(self, status: Status | None) -> HostState | None:
        """`status` is None while the worker opens its disks. Returns the host's state if that has changed."""
        self._heard(status)
        before, self._state = self._state, self._host.state()
        return None if self._state == before else self._state

    def close(self) -> None:
        for mirror in [*self._holders]:
            self.leave(mirror)
        for disk in [*self._turns]:
            self.end_turn(disk)
        for size_class in [*self._uploads]:
            self.end_upload(size_class)

    # --- The image store, the chunk cache and the peers ---------------------------------------------------

    def on_store(self, name: str, work: Callable[..., T], *args: object) -> T:
        return work(self._stores.get(name) or self.blobs.providers.named(name), *args)

    def leaf(self, mirror: str, version: Version, number: int, chunks: range) -> tuple[bytes, bool]:
        assert self.blobs.fetched
        return self.blobs.fetched.leaf_of(mirror, self.blobs.snapshot(version), number, chunks)

    def read_ref(self, mirror: str, version: Version, index: int, ref: ChunkRef) -> bytearray:
        data = bytearray(version.chunk_bytes)
        return data[: self._base(mirror, version).read_ref(index, ref, memoryview(data))]

    def read_chunk(self, mirror: str, version: Version, index: int) -> bytearray:
        holder, base, data = self._holder(mirror), self._base(mirror, version), bytearray(version.chunk_bytes)
        holder.awaited.append(index)
        try:
            return data[: self._host.peers.read_chunk(holder, base, index, memoryview(data))]
        finally:
            holder.awaited.remove(index)

    def offer(self, mirror: str, version: Version, chunks: Iterable[int]) -> None:
        self._host.peers.offer(self._holder(mirror), self.blobs.snapshot(version), chunks)

    def preserve(self, mirror: str, chunk: int) -> None:
        self._host.peers.preserve(self._holder(mirror), chunk)

    def leave(self, mirror: str) -> None:
        if holder := self._holders.pop(mirror, None):
            self._host.peers.leave(holder)

    def _holder(self, mirror: str) -> _Holder:
        return self._holders.setdefault(mirror, _Holder(self._lender, mirror))

    def _base(self, mirror: str, version: Version) -> Snapshot:
        base, fetched = self.blobs.snapshot(version), self.blobs.fetched
        return fetched.over(mirror, base) if fetched else base

    # --- Limits -----------------------------------------------------------------------------------------

    def begin_turn(self, disk: str) -> bool:
        if counted := self._host.shares.begin(disk):
            self._turns.append(disk)
        return counted

    def end_turn(self, disk: str) -> None:
        self._turns.remove(disk)
        self._host.shares.end(disk)

    def begin_upload(self, size_class: int) -> bool:
        with self._host.lock:
            if free := self._host.uploads[size_class] < UPLOADS_MAX:
                self._host.uploads[size_class] += 1
                self._uploads.append(size_class)
            return free

    def end_upload(self, size_class: int) -> None:
        with self._host.lock:
            self._uploads.remove(size_class)
            self._host.uploads[size_class] -= 1


class _Holder:
    """A worker's mirror. Other VMs read chunks of their image from it, and must not hang with it."""

    def __init__(self, lender: Lender, mirror: str) -> None:
        self._lender, self._mirror = lender, mirror
        self.awaited: list[int] = []
        """The chunks that the service is fetching for it."""
        self._shunned_until_s = 0.0

    def fetch(self, chunk: int) -> None:
        self._ask(lambda: self._lender.fetch(self._mirror, chunk), chunk)

    def read_local(self, buffer: memoryview, offset: int) -> int:
        data = self._ask(lambda: self._lender.read(self._mirror, offset, len(buffer)))
        buffer[: len(data)] = data
        return len(data)

    def _ask(self, call: Callable[[], T], chunk: int = -1) -> T:
        if monotonic() < self._shunned_until_s:
            raise OSError(errno.ETIMEDOUT, "its worker does not answer")
        try:
            return call()
        except LinkLost:
            if chunk not in self.awaited:  # else the store is slow
                self._shunned_until_s = monotonic() + SHUN_S
            raise
