"""Automatically chooses the storage hosts: the hosts that store the cluster's images.

The record `hosts/NODE` has the address of NODE's store. A host offers its own store if it finds too few
stores, or too few with free space.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from math import inf

import msgspec

from lucos.common.errors import OperationFailed
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.standby import Standby
from lucos.images.stores import ChunkStore, Entry, NoObject, StoreAway, StoreFailed
from lucos.model.ready import ready

STORAGE_HOSTS_MIN = 5
STORAGE_HOSTS_MAX = 32
"""Limit on growth: each write asks all stores whether they have the chunk."""
LOW_SHARE = 0.5
"""A store is low on space if it has less than this share of another store's free space."""
MEASURE_S = 60.0
ELSEWHERE_MIN = 2
"""Minimum of storage hosts outside the largest site, however many that has: a quorum if it is lost."""
REREAD_S = 300.0
"""A record may change without changing its size."""
LOST_S = 600.0
"""Time after which an unreachable storage host is replaced."""

_HOSTS = "hosts/"


@ready
class StorageHost(msgspec.Struct, frozen=True):
    """The `address` (host:port) of a host's store. One that `leaves` takes nothing more.

    Hosts of earlier releases do not tell their `site`.
    """

    address: str
    leaves: bool = False
    site: str | None = None


def copies_among(hosts: int, used: int) -> int:
    """The number of copies per chunk, with `used` of `hosts` storage hosts in use."""
    return min(1 if hosts < 2 else 2 if hosts < 5 else 3, used)


class StorageHosts:
    """The storage hosts, as `node` at `site` sees them. `open_store` opens the store at an address."""

    def __init__(
        self, records: ChunkStore, node: str, open_store: Callable[[str], ChunkStore], site: str = ""
    ) -> None:
        self.records = records
        self.node = node
        self._site = site
        self._open_store = open_store
        self._stores: dict[str, ChunkStore] = {}
        self._heard_s: dict[str, float] = {}
        self.listed: dict[str, StorageHost] = {}
        self.heard: set[str] = set()
        """The storage hosts that answered the last probe."""
        self._entries: list[Entry] = []
        self._remembered: dict[str, StorageHost] = {}
        self._read_s = 0.0
        self._used: object = None
        self._free_bytes: dict[str, float] = {}
        self._measured_s = -inf

    @property
    def staying(self) -> set[str]:
        return {node for node, host in self.listed.items() if not host.leaves}

    @property
    def quorum(self) -> int:
        """How many copies a write needs. A pair accepts one, but not from a host that leaves."""
        leaves = self.node in self.listed.keys() - self.staying
        return max(1, min(2, len(self.staying) - (0 if leaves else 1)))

    @property
    def lost(self) -> set[str]:
        """The storage hosts that have been unreachable for more than `LOST_S`."""
        now_s = time.monotonic()
        return {node for node in self.listed if now_s - self._heard_s[node] > LOST_S}

    def sites_of(self, nodes: Iterable[str]) -> dict[str, str]:
        """The site of each host. Empty until all report one, as upgraded hosts would seem a second site."""
        sites = {node: self.listed[node].site for node in nodes}
        return {} if None in sites.values() else {node: site or "" for node, site in sites.items()}

    def poll(self) -> None:
        """Refresh the list of storage hosts, and probe each. Raises `StoreFailed`."""
        entries = [*self.records.list(_HOSTS)]
        # Every host polls, so usually one request must do. A host with a new address does not answer.
        old = time.monotonic() - self._read_s > REREAD_S
        if old or entries != self._entries or self.heard != self.listed.keys():
            self._read(entries)
            self._entries, self._read_s = entries, time.monotonic()
        with ThreadPoolExecutor(len(self.listed) + 1) as threads:
            answers = [*threads.map(self._answers, self.listed)]
        self.heard = {node for node, answered in zip(self.listed, answers, strict=True) if answered}

    def _read(self, entries: Iterable[Entry]) -> None:
        """Load `listed` from the records."""
        found = {}
        for entry in entries:
            with suppress(NoObject):  # it left just now
                found[entry.key] = self.records.get(entry.key)
        listed = {
            key.removeprefix(_HOSTS): msgspec.json.decode(data, type=StorageHost)
            for key, data in found.items()
        }
        if isinstance(self.records, Standby) and listed != self._remembered:
            with suppress(StoreFailed):  # a full drive must not stop the service; the next read does it
                self.records.remember(_HOSTS, found)
                self._remembered = listed
        for node, host in listed.items():
            if self.listed.get(node, StorageHost("")).address != host.address:
                self._stores[node] = self._open_store(host.address)
                self._heard_s[node] = time.monotonic()
        self.listed = listed

    def begin(self, address: str) -> None:
        """Refresh the list of storage hosts, and try to join it. Raises `StoreFailed`."""
        self.poll()
        with suppress(StoreFailed):
            self.join(address)

    def join(self, address: str, free_bytes: Callable[[], int] = lambda: 0) -> None:
        """Register this host's store at `address`, if it has one and more storage hosts are needed."""
        own, known = StorageHost(address, site=self._site), self.listed.get(self.node)
        if address and (known != own if known else self._is_needed() or self._adds_space(free_bytes())):
            self.records.put([(_HOSTS + self.node, msgspec.json.encode(own))])
            self._entries = []
            self.poll()

    def _is_needed(self) -> bool:
        if len(nodes := self.staying - self.lost) < STORAGE_HOSTS_MIN:
            return True
        sites = Counter(self.sites_of(nodes).values())
        most = max(sites.values(), default=0)
        return sites[self._site] < most and sites.total() - most < ELSEWHERE_MIN

    def _adds_space(self, own_bytes: int) -> bool:
        """Whether too few stores, or none of this site's, have about as much free space as this host."""
        if not own_bytes or len(nodes := self.staying - self.lost) >= STORAGE_HOSTS_MAX:
            return False
        ample = nodes - self._low_beside(own_bytes)
        local = {node for node, site in self.sites_of(nodes).items() if site == self._site}
        return len(ample) < STORAGE_HOSTS_MIN or bool(local and not local & ample)

    def _low_beside(self, free_bytes: float) -> set[str]:
        return {node for node, free in self._measure().items() if free < LOW_SHARE * free_bytes}

    def _measure(self) -> dict[str, float]:
        """The recent free space of the stores that report it."""

        def ask(node: str) -> int | None:
            with suppress(StoreFailed):
                return self._stores[node].free_bytes()
            return None

        if time.monotonic() - self._measured_s > MEASURE_S:
            nodes = [*self.heard & self.staying]
            with ThreadPoolExecutor(len(nodes) + 1) as threads:
                answers = zip(nodes, threads.map(ask, nodes), strict=True)
            self._free_bytes = {node: free for node, free in answers if free is not None}
            self._measured_s = time.monotonic()
        return self._free_bytes

    def leave(self) -> None:
        """Mark this host as leaving: its copies stay readable, but no longer count."""
        host = msgspec.structs.replace(self.listed[self.node], leaves=True)
        self.records.put([(_HOSTS + self.node, msgspec.json.encode(host))])
        self.poll()

    def forget(self, node: str) -> None:
        """Remove `node` from the storage hosts."""
        self.records.delete([_HOSTS + node])

    def open(self) -> Blobs:
        """Open the image store on the hosts that `poll` has found."""
        stores, settings, leaving = self._choice()
        blobs = Blobs(stores, settings, self.records, self.node)
        blobs.providers.use(stores, settings, leaving)
        return blobs

    def adjust(self, blobs: Blobs) -> None:
        """Have `blobs` use the stores that the last `poll` found."""
        stores, settings, leaving = self._choice()
        if (used := ({store.name for store in stores}, settings, leaving)) != self._used:
            blobs.providers.use(stores, settings, leaving)
            self._used = used

    def _choice(self) -> tuple[list[ChunkStore], BlobSettings, set[str]]:
        """The stores to use, their settings, and the names of the leaving stores."""
        if not self.listed:
            raise OperationFailed("no host keeps images yet", hint="systemctl status luc-disks says why")
        used, staying = self.heard, self.staying
        # Skip unreachable hosts, unless too few would remain for writes.
        if len(used & staying) < (quorum := self.quorum):
            used = {*self.listed}
        replicas = copies_among(len(staying), len(used & staying))
        near = self._stores[self.node].name if self.node in used else ""
        sites = {self._stores[node].name: site for node, site in self.sites_of(used).items()}
        low: frozenset[str] = frozenset()
        if len(staying) > STORAGE_HOSTS_MIN:
            # Not beside the largest store alone, against which all others may be low.
            largest_bytes = sorted(self._measure().values())[-replicas:]
            low = frozenset(
                self._stores[node].name for node in self._low_beside(min(largest_bytes, default=0))
            )
        settings = BlobSettings(replicas, quorum, "locality", (near,), sites=sites, site=self._site, low=low)
        leaving = {self._stores[node].name for node in used - staying}
        return [self._stores[node] for node in sorted(used)], settings, leaving

    def _answers(self, node: str) -> bool:
        try:
            self._stores[node].has(["names"])
        except StoreAway:
            return False
        except StoreFailed:  # it is there, and has trouble
            pass
        self._heard_s[node] = time.monotonic()
        return True
