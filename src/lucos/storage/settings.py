"""The settings of the disk service. The agent imports them without the service."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from ssl import Purpose
from typing import TYPE_CHECKING

import msgspec

from lucos.disks.store.storage_hosts import StorageHosts
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.standby import Standby
from lucos.images.stores import ChunkStore
from lucos.images.stores.addresses import SHARED, open_stores
from lucos.images.stores.files import FileStore
from lucos.images.stores.registry import RegistryStore
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Certificates, Dialler, Timeouts
from lucos.model.host_port import at_port
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.backups.restores import with_restores
from lucos.storage.registry_bar import BAR, BarredConnection

if TYPE_CHECKING:
    from lucos.actors.real.threaded_registry import Connection

FETCHED = "fetched"
TARGETS = "backup-targets"
"""The file, beside the folder of the disks, with the keys of the targets of backups."""


class ServiceSettings(msgspec.Struct, frozen=True):
    """The settings of the disk service on the host `node`.

    `folder` has the disks and the control socket. `socket` is QEMU's NBD socket. Other hosts connect to
    `listen`:`port`, or, if set, to `migration` for disk migration and to `storage` for images. `stores` are
    store URLs, and `offered` is a folder that this host offers as a store. With only `SHARED`, hosts discover
    the offered stores through the `registry`: etcd URLs, or one SQLite file. `libvirt` lists candidate paths
    of libvirtd's socket. Live migration needs `certificates`. `bandwidth_mibps` limits the copy of a disk
    that has migrated here, and `fetch_mibps` the background fetch of kept disks.
    """

    node: str
    folder: Path
    socket: Path
    listen: str
    port: int
    stores: tuple[str, ...]
    replicas: int = 1
    certificates: Certificates | None = None
    offered: Path | None = None
    migration: str = ""
    storage: str = ""
    libvirt: tuple[Path, ...] = ()
    registry: tuple[str, ...] = ()
    bandwidth_mibps: float = 0.0
    site: str = ""
    fetch_mibps: float = 0.0
    scrub_days: int = 0

    @property
    def shared(self) -> bool:
        """Whether the hosts share the image store automatically, without a configured list of stores."""
        return self.stores == (SHARED,)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses on which the service listens."""
        wanted = dict.fromkeys(filter(None, (self.listen, self.migration, self.storage)))
        everywhere = [address for address in wanted if address in ("0.0.0.0", "::")]
        return tuple(everywhere[:1] or wanted)

    @property
    def migration_address(self) -> str:
        return f"{self.migration or self.listen}:{self.port}"

    def dial(self, address: str) -> Dialler:
        host, _, port = address.rpartition(":")
        return Dialler(host, int(port), self.certificates, Timeouts())

    def command(self, part: str = "service") -> list[str]:
        """The command line of the service, or of one of `programs`, by the name that all releases know."""
        settings = msgspec.json.encode(self, enc_hook=str).decode()
        return [sys.executable, "-m", f"lucos.images.serving.{part}", settings]

    @property
    def fetched(self) -> Path:
        """The folder for the chunks that make kept disks whole."""
        return self.folder.with_name(FETCHED)

    @property
    def targets(self) -> KnownTargets:
        return KnownTargets(self.folder.with_name(TARGETS))

    def open_blobs(self, copies: Path | None = None) -> Blobs:
        """Open the cluster's image store.

        A folder for local `copies` lets this host ride out an outage of a remote store.
        """
        if self.shared:
            storage_hosts = self.find_storage_hosts(self.registry)
            storage_hosts.poll()
            return with_restores(storage_hosts.open(), self.targets)
        # Of several hosts that keep chunks, this one is the nearest to itself.
        addresses = self.listen, self.migration, self.storage
        mine = tuple(f"luc://{at_port(each, self.port)}" for each in addresses)
        stores = open_stores(self.stores, mine, self.offered, self.fetched)
        near = tuple(store.name for store in stores if store.name in mine)
        if copies and isinstance(stores[0], RemoteStore):
            stores[0] = Standby(stores[0], FileStore(copies, reserve=True))
        settings = BlobSettings(replicas=self.replicas, placement="locality", near=near)
        return with_restores(Blobs(stores, settings, node=self.node), self.targets)

    def find_storage_hosts(self, registry: Sequence[str], copies: Path | None = None) -> StorageHosts:
        """The hosts that keep images, where they are `shared`; `registry` may change later."""
        records: ChunkStore = RegistryStore("of names and versions", partial(self.connect, registry))
        if copies:
            records = Standby(records, FileStore(copies))
        return StorageHosts(records, self.node, self.open_host_store, self.site)

    @property
    def own_store(self) -> str:
        """The address (host:port) of the store that this host offers, if it does."""
        return at_port(self.storage or self.listen, self.port) if self.offered else ""

    def connect(self, registry: Sequence[str]) -> Connection:
        # Imported lazily, to save memory.
        from lucos.actors.real.etcd.client import EtcdClient
        from lucos.actors.real.etcd.registry import EtcdRecords
        from lucos.actors.real.sqlite_registry import SqliteRecords

        if "://" not in registry[0]:
            return SqliteRecords(Path(registry[0]))
        secure = registry[0].startswith("https:") and self.certificates
        client = EtcdClient(registry, secure.context(Purpose.SERVER_AUTH) if secure else None)
        return BarredConnection(EtcdRecords(client), registry, self.folder.with_name(BAR))

    def is_switching(self) -> bool:
        """Whether a site split has stopped the agent. The registry and the keys of all hosts may change."""
        return self.folder.with_name(BAR).exists()

    def open_host_store(self, address: str) -> ChunkStore:
        host, _, port = address.rpartition(":")
        store = RemoteStore(host.strip("[]"), int(port), self.certificates)
        if self.offered is not None and address == self.own_store:
            return FileStore(self.offered, store.name, reserve=True, cache=self.fetched)
        return store
