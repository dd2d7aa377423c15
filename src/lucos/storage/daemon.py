"""The process that serves the disks of a host's VMs; its one argument is `ServiceSettings` as JSON."""

from __future__ import annotations

import gc
import logging
import os
import sys
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from threading import Event

import msgspec

from lucos.actors.disks import FetchReport
from lucos.actors.process import set_up_process, termination_event
from lucos.common.housekeeping import start_housekeeping
from lucos.disks.guest.cds import Cds
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.image_tasks import ImageTasks
from lucos.disks.guest.memory_images import Memories
from lucos.disks.migration.tunnel import Tunnel
from lucos.disks.mirrors.pins import renew_pins
from lucos.disks.nbd.server import NbdServer
from lucos.disks.pools.layout import in_all_pools, is_shared
from lucos.disks.replication.copy_counter import (
    COPY_COUNT,
    ConfiguredHosts,
    ConfiguredStore,
    CopyCounter,
)
from lucos.disks.scrub.protocol import ScrubServer
from lucos.disks.scrub.scrubber import Scrubber
from lucos.disks.scrub.state import DAY_S
from lucos.disks.service import control
from lucos.disks.service.control import operation
from lucos.disks.service.qemu_user import known_user, open_way
from lucos.disks.service.revocation import RevokedCertificates
from lucos.disks.service.succession import PREDECESSOR, announce, notify_starter, succeed, write_out
from lucos.disks.state.ownership import Ownership
from lucos.disks.store.background_fetch import BackgroundFetch, report_without_cache
from lucos.disks.store.collector import Collector
from lucos.disks.store.repair import Repairer
from lucos.disks.store.upkeep import SharedUpkeep, Upkeep
from lucos.images.blobs.fetched import Fetched
from lucos.images.blobs.maintenance.repair import take_in
from lucos.images.blobs.standby import Standby
from lucos.images.peers import Peer, Peers
from lucos.images.stores import StoreAway, StoreFailed
from lucos.images.stores.chunk_server import ChunkServer, Handler, store_handlers, taking_handlers
from lucos.images.stores.files import FileStore
from lucos.images.stores.packs import begin_packs
from lucos.storage import protocol
from lucos.storage.backup_jobs import BackupJobs
from lucos.storage.backups.restores import with_restores
from lucos.storage.disk_stack import DiskStack
from lucos.storage.settings import ServiceSettings as ServiceSettings
from lucos.storage.workers.fork_server import ForkServer
from lucos.storage.workers.host import Host
from lucos.storage.workers.host_views import HostInventory, HostMover
from lucos.storage.workers.owners import Owners, disks_in_use
from lucos.storage.workers.routes import AgentRoutes, PeerRoutes, ReplicaRoutes

COPIES = "copies"
"""The folder, beside the disks' folder, for local copies of a remote store."""


def serve(
    settings: ServiceSettings, ended: Event, predecessor: int = 0, forks: ForkServer | None = None
) -> None:
    """Serve until `ended`, in place of the process `predecessor`. Raises classes of lucos.common.errors."""
    certificates = settings.certificates

    with ExitStack() as stack:
        forks = forks or stack.enter_context(closing(ForkServer()))
        copies = settings.folder.with_name(COPIES)
        registry = [*settings.registry]
        storage_hosts = settings.find_storage_hosts(registry, copies) if settings.shared else None
        if storage_hosts:
            storage_hosts.begin(settings.own_store)
        blobs = (
            with_restores(storage_hosts.open(), settings.targets)
            if storage_hosts
            else settings.open_blobs(copies)
        )
        stack.callback(blobs.close)
        if storage_hosts:
            with suppress(StoreAway):
                take_in(blobs)

        def command(part: str) -> list[str]:
            # The members of the registry may be others by then.
            return msgspec.structs.replace(settings, registry=(*registry,)).command(part)

        open_way(settings.socket.parent)
        user = known_user(settings.folder)
        queued = None
        if predecessor:
            for root in (it for it in in_all_pools(settings.folder) if not is_shared(it.parent.name)):
                write_out(root)
            queued = succeed(predecessor, settings.socket, user)
        offered = None
        if settings.offered:
            offered = FileStore(settings.offered, reserve=True, cache=settings.fetched)
            stack.callback(offered.close)
        first, *others = (provider.store for provider in blobs.providers.all)
        # A single store is a folder, or `Upkeep` keeps copies of it.
        if storage_hosts or others or not isinstance(first, FileStore | Standby):
            try:
                blobs.fetched = Fetched(settings.fetched, offered)
                stack.callback(blobs.fetched.close)
            except StoreFailed as error:
                logging.getLogger(__name__).warning("disks are not fetched in the background: %s", error)
        mirrors = [settings.folder, *map(settings.folder.with_name, ("disks", "mounts"))]
        collector = Collector(blobs, partial(command, "gc"), partial(renew_pins, blobs, mirrors))
        blobs.freed = stack.enter_context(closing(collector)).freed
        peers = stack.enter_context(closing(Peers(settings.node, certificates, folder=settings.folder)))
        cds = Cds(settings.folder.with_name("cds"), blobs, peers)
        server = NbdServer(
            [], f"unix:{settings.socket}", user, cds.lend, queued, opening=True, holds=settings.is_switching
        )
        stack.enter_context(closing(server))
        in_use = disks_in_use(settings.folder)
        disks = GuestDisks(
            settings.folder,
            blobs,
            server,
            settings.migration_address,
            settings.dial,
            peers,
            settings.bandwidth_mibps * 2**20,
            owned=Ownership(in_use, others=True),
        )
        stack.enter_context(closing(disks))
        voided = RevokedCertificates(settings.folder)
        owners = Owners(Host(settings, disks, peers, server.shares, voided), forks, ended, in_use)
        disks.replication.secondaries.processes = replicas = ReplicaRoutes(owners)
        stack.callback(owners.close)
        server.opened(owners.pass_client)
        handlers: dict[int, Handler] = {**peers.handlers}
        handlers |= {**disks.replication.journals.handlers, **disks.replication.secondaries.handlers}
        fetch = None
        if blobs.fetched:
            rate_bytes_s = settings.fetch_mibps * 2**20
            fetch = BackgroundFetch(settings.folder, blobs, blobs.fetched, owners.busy, rate_bytes_s)
            stack.callback(fetch.close)
        upkeep: Upkeep | SharedUpkeep
        counter: CopyCounter | ConfiguredStore
        if storage_hosts:
            repairer = Repairer(storage_hosts, partial(command, "mender"))
            upkeep = SharedUpkeep(blobs, owners, peers, storage_hosts, repairer, offered, settings.own_store)
            counter = CopyCounter(
                blobs, storage_hosts, repairer.request, settings.folder.with_name(COPY_COUNT)
            )
            stack.callback(counter.close)
        else:
            upkeep, counter = Upkeep(blobs, owners, peers), ConfiguredStore(blobs)
            if counter.hosts and settings.replicas > 1:
                hosts = ConfiguredHosts(blobs, offers=bool(offered))
                counter = CopyCounter(blobs, hosts, file=settings.folder.with_name(COPY_COUNT))
                stack.callback(counter.close)
        stack.enter_context(closing(upkeep))
        if offered and isinstance(upkeep, SharedUpkeep):
            handlers |= taking_handlers(offered, upkeep.takes)
        elif offered:
            handlers |= store_handlers(offered)
        tasks, mover = ImageTasks(blobs, disks.replication), HostMover(disks, owners)
        inventory = HostInventory(disks, counter, fetch.status if fetch else None, owners)
        owners.local = stack.enter_context(closing(DiskStack(disks, server, inventory, mover)))
        stack.enter_context(closing(mover)).start()
        routes = AgentRoutes(owners)
        handlers |= PeerRoutes(owners).handlers
        handlers |= ScrubServer(disks.replication.secondaries, disks.root, mover.progress).handlers
        scrubber = Scrubber(disks, routes.scrub, mover.progress, settings.scrub_days * DAY_S)
        memories = stack.enter_context(
            closing(Memories(settings.folder.with_name("memories"), blobs, peers, disks.images))
        )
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
                owner=routes.disks_with,
            )
            handlers |= tunnel.handlers
        servers = [
            stack.enter_context(
                closing(
                    ChunkServer(listen, settings.port, handlers, certificates, voided.has, replicas.forward)
                )
            )
            for listen in settings.addresses
        ]
        # This one has the port, so no service of an earlier release uses these folders any more.
        for own in filter(None, (settings.offered, None if storage_hosts else copies)):
            with suppress(OSError):  # a full drive: the next start does it
                begin_packs(own)

        stack.callback(disks.replication.secondaries.hang_up)
        stack.callback(owners.close)  # before the servers, whose requests may wait for a stuck worker

        def know(others: list[Peer], site: str = "", leaves: bool = False) -> None:
            peers.know(others, site)
            disks.replication.secondaries.leaves = leaves

        def reloads() -> None:
            """A no-op: `Certificates.context` reloads renewed certificates."""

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
            return repairer.sites() if storage_hosts else None

        def fetch_status() -> FetchReport:
            return fetch.report() if fetch else report_without_cache(settings.folder)

        operations = [
            *routes.operations,
            operation(protocol.Workers)(owners.pids),
            operation(protocol.Pools)(mover.pools),
            operation(protocol.ListDisks)(inventory.list),
            operation(protocol.FetchStatus)(fetch_status),
            operation(protocol.Core)(server.missing_core),
            operation(protocol.Share)(server.shares.set),
            operation(protocol.Remember)(disks.images.remember),
            operation(protocol.Recall)(disks.images.recall),
            operation(protocol.ChoosePool)(disks.pools.choose),
            operation(protocol.RecallShared)(memories.copy),
            operation(protocol.Forget)(disks.images.forget),
            operation(protocol.Describe)(disks.describe),
            operation(protocol.Make)(disks.images.make),
            operation(protocol.Revert)(disks.images.revert),
            operation(protocol.Room)(disks.images.used_bytes),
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
            operation(protocol.StoreHealth)(counter.store_health),
            operation(protocol.Last)(ended.wait),
            *backups.operations,
        ]
        if isinstance(upkeep, SharedUpkeep):
            operations += _hand_over_operations(upkeep, disks)
            operations.append(operation(protocol.Stay)(upkeep.stay))
        if tunnel:
            operations.append(operation(protocol.Leave)(tunnel.open))
            operations.append(operation(protocol.SetTunnelTimeout)(tunnel.set_timeout))
            operations.append(operation(protocol.LimitTunnel)(tunnel.limit))
            operations.append(operation(protocol.TunnelRate)(tunnel.rate_bytes_s))
        owners.wait_started()
        stack.enter_context(closing(scrubber)).start()
        stack.enter_context(control.answering(settings.folder, operations))
        gc.freeze()
        announce()
        if predecessor:
            notify_starter()
        ended.wait()


def _hand_over_operations(upkeep: SharedUpkeep, disks: GuestDisks) -> list[control.Operation]:
    def hand_over(alone: bool) -> None:
        disks.replication.check_recorded()
        upkeep.hand_over(alone)

    def step() -> int:
        disks.replication.check_recorded()
        return upkeep.hand_over_step()

    return [operation(protocol.HandOver)(hand_over), operation(protocol.HandOverStep)(step)]


def read_settings(text: str) -> ServiceSettings:
    """Parse the settings from their JSON command-line argument."""
    # Paths are the only fields that JSON does not know.
    return msgspec.json.decode(text, type=ServiceSettings, dec_hook=lambda _, path: Path(path))


def begin_background(text: str, nice: int = 19) -> ServiceSettings:
    """Initialise a helper process of the service, at a lower priority than guests. Returns its settings."""
    _begin_log()
    os.nice(nice)
    # Guests do not need it.
    Path("/proc/self/oom_score_adj").write_text("500")
    return read_settings(text)


def _begin_log() -> None:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s", level=logging.INFO)


def main() -> None:
    _begin_log()
    set_up_process()
    with closing(ForkServer()) as forks:
        start_housekeeping()
        ended = termination_event()
        serve(read_settings(sys.argv[1]), ended, int(os.environ.pop(PREDECESSOR, 0)), forks)
