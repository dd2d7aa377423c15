"""Chooses the hosts that store the LUC's images: the first few, automatically.

`hosts/NODE` among the records says where the store of NODE is. Whoever finds too few of them offers its own.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgspec

from lucos.common.errors import OperationFailed
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.standby import Standby
from lucos.images.stores import ChunkStore, Entry, NoObject, StoreAway, StoreFailed
from lucos.model.ready import ready

KEEPERS_MAX = 5
ELSEWHERE_MIN = 2
"""So many are outside the site that has most, even if that makes more: they are a quorum when it is lost."""
REREAD_S = 300.0
"""A record may change without changing its size."""
LOST_S = 600.0
"""A host that is silent for so long is replaced."""

_HOSTS = "hosts/"


@ready
class Keeper(msgspec.Struct, frozen=True):
    """The `address` (host:port) of a host's store. One that `leaves` takes nothing more.

    Hosts of earlier releases do not tell their `site`.
    """

    address: str
    leaves: bool = False
    site: str | None = None


def copies_among(hosts: int, used: int) -> tuple[int, int]:
    """How many copies of each chunk are made on the `used` ones of so many hosts, and how many are enough."""
    replicas = min(1 if hosts < 2 else 2 if hosts < 5 else 3, used)
    return replicas, max(1, min(replicas // 2 + 1, hosts - 1))


class Keepers:
    """Those hosts, as `node` at `site` sees them; `open_store` has the store at an address."""

    def __init__(
        self, records: ChunkStore, node: str, open_store: Callable[[str], ChunkStore], site: str = ""
    ) -> None:
        self.records = records
        self.node = node
        self._site = site
        self._open_store = open_store
        self._stores: dict[str, ChunkStore] = {}
        self._heard_s: dict[str, float] = {}
        self.listed: dict[str, Keeper] = {}
        self.heard: set[str] = set()
        """The names of those that answered when they were last asked."""
        self._entries: list[Entry] = []
        self._remembered: dict[str, Keeper] = {}
        self._read_s = 0.0
        self._used: object = None

    @property
    def staying(self) -> set[str]:
        return {node for node, keeper in self.listed.items() if not keeper.leaves}

    @property
    def lost(self) -> set[str]:
        """The names of those that are silent for long."""
        now_s = time.monotonic()
        return {node for node in self.listed if now_s - self._heard_s[node] > LOST_S}

    def sites_of(self, nodes: Iterable[str]) -> dict[str, str]:
        """Where these are; empty until all have told that, as the upgraded ones would seem a second site."""
        sites = {node: self.listed[node].site for node in nodes}
        return {} if None in sites.values() else {node: site or "" for node, site in sites.items()}

    def look(self) -> None:
        """Find out who keeps images, and who of them answers. Raises `StoreFailed`."""
        entries = [*self.records.list(_HOSTS)]
        # All hosts of a LUC look: mostly one question is enough. A host that moved does not answer.
        old = time.monotonic() - self._read_s > REREAD_S
        if old or entries != self._entries or self.heard != self.listed.keys():
            self._read(entries)
            self._entries, self._read_s = entries, time.monotonic()
        with ThreadPoolExecutor(len(self.listed) + 1) as threads:
            answers = [*threads.map(self._answers, self.listed)]
        self.heard = {node for node, answered in zip(self.listed, answers, strict=True) if answered}

    def _read(self, entries: Iterable[Entry]) -> None:
        """Have `listed` be what the records say."""
        found = {}
        for entry in entries:
            with suppress(NoObject):  # it left just now
                found[entry.key] = self.records.get(entry.key)
        listed = {
            key.removeprefix(_HOSTS): msgspec.json.decode(data, type=Keeper) for key, data in found.items()
        }
        if isinstance(self.records, Standby) and listed != self._remembered:
            with suppress(StoreFailed):  # a full drive must not stop the service; the next read does it
                self.records.remember(_HOSTS, found)
                self._remembered = listed
        for node, keeper in listed.items():
            if self.listed.get(node, Keeper("")).address != keeper.address:
                self._stores[node] = self._open_store(keeper.address)
                self._heard_s[node] = time.monotonic()
        self.listed = listed

    def begin(self, address: str) -> None:
        """Look for the first time, and join if that can be done now. Raises `StoreFailed`."""
        self.look()
        with suppress(StoreFailed):
            self.join(address)

    def join(self, address: str) -> None:
        """Keep images here, too, at `address`, if there is one and too few others do."""
        own = Keeper(address, site=self._site)
        if address and (self.listed[self.node] != own if self.node in self.listed else self._is_needed()):
            self.records.put([(_HOSTS + self.node, msgspec.json.encode(own))])
            self._entries = []
            self.look()

    def _is_needed(self) -> bool:
        if len(nodes := self.staying - self.lost) < KEEPERS_MAX:
            return True
        sites = Counter(self.sites_of(nodes).values())
        most = max(sites.values(), default=0)
        return sites[self._site] < most and sites.total() - most < ELSEWHERE_MIN

    def leave(self) -> None:
        """What this host has does not count any more, though it can still be read here."""
        keeper = msgspec.structs.replace(self.listed[self.node], leaves=True)
        self.records.put([(_HOSTS + self.node, msgspec.json.encode(keeper))])
        self.look()

    def forget(self, node: str) -> None:
        """It keeps no images any more."""
        self.records.delete([_HOSTS + node])

    def open(self) -> Blobs:
        """The images, after a `look`."""
        stores, settings, leaving = self._choice()
        blobs = Blobs(stores, settings, self.records, self.node)
        blobs.providers.use(stores, settings, leaving)
        return blobs

    def adjust(self, blobs: Blobs) -> None:
        """Have `blobs` use the stores that the last `look` found."""
        stores, settings, leaving = self._choice()
        if (used := ({store.name for store in stores}, settings, leaving)) != self._used:
            blobs.providers.use(stores, settings, leaving)
            self._used = used

    def _choice(self) -> tuple[list[ChunkStore], BlobSettings, set[str]]:
        """The stores to use, how, and the names of those that leave."""
        if not self.listed:
            raise OperationFailed("no host keeps images yet", hint="systemctl status luc-disks says why")
        used, staying = self.heard, self.staying
        # Those that are away are left out, unless too few are left to keep what is written.
        if len(used & staying) < max(1, min(2, len(staying) - 1)):
            used = {*self.listed}
        replicas, quorum = copies_among(len(staying), len(used & staying))
        near = self._stores[self.node].name if self.node in used else ""
        sites = {self._stores[node].name: site for node, site in self.sites_of(used).items()}
        settings = BlobSettings(replicas, quorum, "locality", (near,), sites=sites, site=self._site)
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
