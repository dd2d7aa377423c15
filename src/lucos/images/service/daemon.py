"""The process that serves the disks of a host's VMs; its one argument is `ServiceSettings` as JSON."""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from ssl import Purpose
from threading import Event
from typing import TYPE_CHECKING

import msgspec

from lucos.actors.process import asked_to_end, begin_process
from lucos.images.backups.store.known_targets import KnownTargets
from lucos.images.backups.store.restores import with_restores
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.maintenance.repair import take_in
from lucos.images.blobs.standby import Standby
from lucos.images.mirrors.pins import renew_pins
from lucos.images.peers import Peer, Peers
from lucos.images.service import control, protocol
from lucos.images.service.backups import BackupJobs
from lucos.images.service.control import operation
from lucos.images.service.disks.cds import Cds
from lucos.images.service.disks.guest_disks import GuestDisks
from lucos.images.service.disks.image_tasks import ImageTasks
from lucos.images.service.disks.inventory import Inventory
from lucos.images.service.disks.memory_images import Memories
from lucos.images.service.disks.uploads import Uploads
from lucos.images.service.migration.disk_transfer import disk_handlers
from lucos.images.service.migration.tunnel import Tunnel
from lucos.images.service.nbd.server import NbdServer
from lucos.images.service.qemu_user import known_user, open_way
from lucos.images.service.replication.durability import Durability
from lucos.images.service.revocation import RevokedCertificates
from lucos.images.service.store.chunk_server import ChunkServer, Handler, store_handlers, taking_handlers
from lucos.images.service.store.collector import Collector
from lucos.images.service.store.keepers import Keepers
from lucos.images.service.store.repair import Repairer
from lucos.images.service.store.upkeep import SharedUpkeep, Upkeep
from lucos.images.service.succession import PREDECESSOR, notify, succeed, tell_starter, write_out
from lucos.images.stores import ChunkStore, StoreAway
from lucos.images.stores.addresses import SHARED, open_stores
from lucos.images.stores.files import FileStore
from lucos.images.stores.packs import begin_packs
from lucos.images.stores.registry import RegistryStore
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Certificates, Dialler, Timeouts
from lucos.model.host_port import at_port

if TYPE_CHECKING:
    from lucos.actors.real.threaded_registry import Connection

TARGETS = "backup-targets"
"""The file, beside the folder of the disks, with the keys of the targets of backups."""
COPIES = "copies"
"""The folder, beside that of the disks, for what this host keeps of a store on another host."""


class ServiceSettings(msgspec.Struct, frozen=True):
    """`folder` has the disks of host `node` and the socket for commands, `socket` is where QEMU finds them.

    Other hosts' services reach this one at `listen`:`port`; disks of VMs that move at the address `migration`
    and images at `storage`, where these are set. `stores` are URLs (see `stores.opening`); `offered` is a
    folder that this host lets the others use as one of theirs. With `SHARED` alone the hosts find out who
    offers one, and agree in the `registry`: URLs of etcd, or one SQLite file. `libvirt` are the places where
    libvirtd may listen. Live migrations need the `certificates`. `bandwidth_mibps` limits the copy of a
    disk that has moved here.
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

    @property
    def shared(self) -> bool:
        """Whether the hosts keep images for each other without anybody's choice."""
        return self.stores == (SHARED,)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Where it listens."""
        wanted = dict.fromkeys(filter(None, (self.listen, self.migration, self.storage)))
        everywhere = [address for address in wanted if address in ("0.0.0.0", "::")]
        return tuple(everywhere[:1] or wanted)

    def command(self, part: str = "service") -> list[str]:
        """What starts the service, or another program of `lucos.images.serving`."""
        settings = msgspec.json.encode(self, enc_hook=str).decode()
        return [sys.executable, "-m", f"lucos.images.serving.{part}", settings]

    @property
    def targets(self) -> KnownTargets:
        return KnownTargets(self.folder.with_name(TARGETS))

    def open_blobs(self, copies: Path | None = None) -> Blobs:
        """All images of the LUC, as this host reaches them.

        With a folder for `copies` it can do without a store on another host for a while.
        """
        if self.shared:
            keepers = self.find_keepers(self.registry)
            keepers.look()
            return with_restores(keepers.open(), self.targets)
        # Of several hosts that keep chunks, this one is the nearest to itself.
        addresses = self.listen, self.migration, self.storage
        mine = tuple(f"luc://{at_port(each, self.port)}" for each in addresses)
        stores = open_stores(self.stores, mine, self.offered)
        near = tuple(store.name for store in stores if store.name in mine)
        if copies and isinstance(stores[0], RemoteStore):
            stores[0] = Standby(stores[0], FileStore(copies))
        settings = BlobSettings(replicas=self.replicas, placement="locality", near=near)
        return with_restores(Blobs(stores, settings, node=self.node), self.targets)

    def find_keepers(self, registry: Sequence[str], copies: Path | None = None) -> Keepers:
        """The hosts that keep images, where they are `shared`; `registry` may change later."""
        records: ChunkStore = RegistryStore("of names and versions", partial(self.connect, registry))
        if copies:
            records = Standby(records, FileStore(copies))
        return Keepers(records, self.node, self._open_store, self.site)

    @property
    def own_store(self) -> str:
        """The address (host:port) of the store that this host offers, if it does."""
        return at_port(self.storage or self.listen, self.port) if self.offered else ""

    def connect(self, registry: Sequence[str]) -> Connection:
        # Loaded where it is needed, as it takes some room.
        from lucos.actors.real.etcd.client import EtcdClient
        from lucos.actors.real.etcd.registry import EtcdRecords
        from lucos.actors.real.sqlite_registry import SqliteRecords

        if "://" not in registry[0]:
            return SqliteRecords(Path(registry[0]))
        secure = registry[0].startswith("https:") and self.certificates
        return EtcdRecords(EtcdClient(registry, secure.context(Purpose.SERVER_AUTH) if secure else None))

    def _open_store(self, address: str) -> ChunkStore:
        host, _, port = address.rpartition(":")
        store = RemoteStore(host.strip("[]"), int(port), self.certificates)
        if self.offered is not None and address == self.own_store:
            return FileStore(self.offered, store.name)
        return store


def serve(settings: ServiceSettings, ended: Event, predecessor: int = 0) -> None:
    """Serve until `ended`, in place of the process `predecessor`. Raises classes of lucos.errors."""
    certificates = settings.certificates

    def dial(address: str) -> Dialler:
        host, _, port = address.rpartition(":")
        return Dialler(host, int(port), certificates, Timeouts())

    with ExitStack() as stack:
        copies = settings.folder.with_name(COPIES)
        registry = [*settings.registry]
        keepers = settings.find_keepers(registry, copies) if settings.shared else None
        if keepers:
            keepers.begin(settings.own_store)
        blobs = with_restores(keepers.open(), settings.targets) if keepers else settings.open_blobs(copies)
        stack.callback(blobs.close)
        if keepers:
            with suppress(StoreAway):
                take_in(blobs)

        def command(part: str) -> list[str]:
            # The members of the registry may be others by then.
            return msgspec.structs.replace(settings, registry=(*registry,)).command(part)

        open_way(settings.socket.parent)
        user = known_user(settings.folder)
        queued = None
        if predecessor:
            write_out(settings.folder)
            queued = succeed(predecessor, settings.socket, user)
        mirrors = [settings.folder, *map(settings.folder.with_name, ("disks", "mounts"))]
        collector = Collector(blobs, partial(command, "gc"), partial(renew_pins, blobs, mirrors))
        blobs.freed = stack.enter_context(closing(collector)).freed
        peers = stack.enter_context(closing(Peers(settings.node, certificates, folder=settings.folder)))
        cds = Cds(settings.folder.with_name("cds"), blobs, peers)
        server = NbdServer([], f"unix:{settings.socket}", user, cds.lend, queued, opening=True)
        stack.enter_context(closing(server))
        address = f"{settings.migration or settings.listen}:{settings.port}"
        disks = GuestDisks(
            settings.folder, blobs, server, address, dial, peers, settings.bandwidth_mibps * 2**20
        )
        stack.enter_context(closing(disks))
        server.opened()
        handlers: dict[int, Handler] = {**disk_handlers(disks), **peers.handlers}
        handlers |= {**disks.replication.journals.handlers, **disks.replication.secondaries.handlers}
        offered = stack.enter_context(closing(FileStore(settings.offered))) if settings.offered else None
        upkeep: Upkeep | SharedUpkeep
        if keepers:
            mending = Repairer(keepers, partial(command, "mender"))
            upkeep = SharedUpkeep(blobs, disks, peers, keepers, mending, offered, settings.own_store)
        else:
            upkeep = Upkeep(blobs, disks, peers)
        stack.enter_context(closing(upkeep))
        if offered and isinstance(upkeep, SharedUpkeep):
            handlers |= taking_handlers(offered, upkeep.takes)
        elif offered:
            handlers |= store_handlers(offered)
        durability, tasks = Durability(disks, blobs), ImageTasks(blobs, disks.replication)
        uploads, inventory = Uploads(disks, blobs), Inventory(settings.folder, disks, blobs)
        memories = stack.enter_context(closing(Memories(settings.folder.with_name("memories"), blobs, peers)))
        backups = stack.enter_context(
            closing(BackupJobs(blobs, settings.targets, partial(command, "backup")))
        )
        tunnel = None
        if certificates is not None:
            tunnel = Tunnel(
                disks,
                settings.socket.with_name("leaving"),
                settings.libvirt,
                partial(known_user, settings.folder),
            )
            handlers |= tunnel.handlers
        voided = RevokedCertificates(settings.folder)
        servers = [
            stack.enter_context(
                closing(ChunkServer(listen, settings.port, handlers, certificates, voided.has))
            )
            for listen in settings.addresses
        ]
        # This one has the port, so no service of an earlier release uses these folders any more.
        for own in filter(None, (settings.offered, None if keepers else copies)):
            with suppress(OSError):  # a full drive: the next start does it
                begin_packs(own)

        stack.callback(disks.replication.secondaries.hang_up)

        def know(others: list[Peer], site: str = "", leaves: bool = False) -> None:
            peers.know(others, site)
            disks.replication.secondaries.leaves = leaves

        def reloads() -> None:
            """`Certificates.context` does."""

        def void(until: dict[str, float]) -> None:
            voided.replace(until)
            for server in servers:
                server.review()

        def reach_registry(endpoints: list[str]) -> None:
            registry[:] = endpoints

        def forget_host(node: str) -> None:
            upkeep.forget_host(node)
            backups.adopt(node)

        def store_sites() -> list[str] | None:
            return mending.sites() if keepers else None

        operations = [
            operation(protocol.Attach)(disks.attach),
            operation(protocol.Resize)(disks.resize),
            operation(protocol.End)(disks.end),
            operation(protocol.Detach)(disks.end),
            operation(protocol.Store)(uploads.store),
            operation(protocol.Shut)(disks.shut),
            operation(protocol.Drop)(disks.drop),
            operation(protocol.Names)(disks.names),
            operation(protocol.ListDisks)(inventory.list),
            operation(protocol.Health)(server.health),
            operation(protocol.Transfers)(disks.transfers),
            operation(protocol.Share)(server.shares.set),
            operation(protocol.Save)(durability.save),
            operation(protocol.Unsaved)(durability.unsaved),
            operation(protocol.Replicate)(durability.replicate),
            operation(protocol.Replicas)(durability.replicas),
            operation(protocol.Prepare)(disks.prepare),
            operation(protocol.Mark)(disks.mark),
            operation(protocol.Kept)(disks.kept),
            operation(protocol.Remember)(disks.images.remember),
            operation(protocol.Recall)(disks.images.recall),
            operation(protocol.RecallShared)(memories.copy),
            operation(protocol.Forget)(disks.images.forget),
            operation(protocol.SaveNvram)(disks.save_nvram),
            operation(protocol.RestoreNvram)(disks.images.nvram.restore),
            operation(protocol.Precopy)(disks.precopy),
            operation(protocol.Send)(disks.send),
            operation(protocol.Keep)(disks.keep),
            operation(protocol.Gone)(disks.gone),
            operation(protocol.Take)(disks.take),
            operation(protocol.ElsewhereBytes)(disks.elsewhere_bytes),
            operation(protocol.Describe)(disks.describe),
            operation(protocol.Make)(disks.images.make),
            operation(protocol.Revert)(disks.images.revert),
            operation(protocol.Room)(disks.images.room),
            operation(protocol.Sizes)(disks.images.sizes),
            operation(protocol.LookUp)(tasks.look_up),
            operation(protocol.Change)(tasks.change),
            operation(protocol.Cd)(cds.version),
            operation(protocol.EmptyDisk)(cds.empty_disk),
            operation(protocol.Hold)(upkeep.hold),
            operation(protocol.Know)(know),
            operation(protocol.Void)(void),
            operation(protocol.Reloads)(reloads),
            operation(protocol.ReachRegistry)(reach_registry),
            operation(protocol.ForgetHost)(forget_host),
            operation(protocol.StoreSites)(store_sites),
            operation(protocol.Last)(ended.wait),
            *backups.operations,
        ]
        if isinstance(upkeep, SharedUpkeep):
            operations.append(operation(protocol.HandOver)(upkeep.hand_over))
        if tunnel:
            operations.append(operation(protocol.Leave)(tunnel.open))
        stack.enter_context(control.answering(settings.folder, operations))
        gc.freeze()
        announce()
        if predecessor:
            tell_starter()
        ended.wait()


def announce() -> None:
    """Tell systemd, if it started this process, that the disks are served (see sd_notify(3))."""
    notify("READY=1")


def read_settings(text: str) -> ServiceSettings:
    """Those of a command's last word."""
    # Paths are the only fields that JSON does not know.
    return msgspec.json.decode(text, type=ServiceSettings, dec_hook=lambda _, path: Path(path))


def begin_background(text: str, nice: int = 19) -> ServiceSettings:
    """Start up a process beside the service, which gives way to guests. Returns its settings."""
    _begin_log()
    os.nice(nice)
    # Guests do not need it.
    Path("/proc/self/oom_score_adj").write_text("500")
    return read_settings(text)


def _begin_log() -> None:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s", level=logging.INFO)


def main() -> None:
    _begin_log()
    begin_process()
    ended = asked_to_end()
    serve(read_settings(sys.argv[1]), ended, int(os.environ.pop(PREDECESSOR, 0)))
