"""The process that serves the disks of one VM, or receives their replicas."""

from __future__ import annotations

import logging
import socket
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from threading import Event, Lock, Thread
from typing import cast

from lucos.actors.process import termination_event
from lucos.common.child_processes import avoid_vfork
from lucos.common.errors import LucError
from lucos.common.housekeeping import start_housekeeping
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.inventory import Inventory
from lucos.disks.nbd.handshake import Negotiation
from lucos.disks.nbd.server import NbdServer
from lucos.disks.pools.layout import REPLICAS
from lucos.disks.pools.mover import POLL_S, PoolMover
from lucos.disks.pools.table import PoolTable
from lucos.disks.replicas.secondaries import Secondaries
from lucos.disks.replication.roles import HostReplicas
from lucos.disks.service.revocation import is_revoked
from lucos.disks.state.ownership import Ownership
from lucos.images.blobs import Blobs
from lucos.images.blobs.fetched import Fetched
from lucos.images.peers import Peers
from lucos.images.stores import ChunkStore, NoObject, StoreAway
from lucos.images.stores.chunk_server import Clients
from lucos.storage.backups.restores import with_restores
from lucos.storage.disk_stack import DiskStack
from lucos.storage.workers import host_proxies as proxies
from lucos.storage.workers.host import REPLICA, HostSession, Status
from lucos.storage.workers.link import Link, LinkLost

HEARTBEAT_S = 1.0

log = logging.getLogger(__name__)


def run_worker(sock: socket.socket) -> None:
    """Serve until SIGTERM."""
    start_housekeeping()
    ended = termination_event()
    avoid_vfork()
    Worker(Link(sock)).run(ended)


class Worker:
    """The service calls `stack`, `peers` and `report`."""

    stack: DiskStack

    def __init__(self, link: Link) -> None:
        self._link, self._host = link, link.proxy(HostSession)
        self._assignment = mine = self._host.assignment()
        self._state, self._reporting, self._serves = mine.state, Lock(), False
        records = proxies.open_store(self._host, mine.records) if mine.records else None
        blobs = Blobs(self._stores(), mine.state.blob_settings, records, mine.settings.node)
        self._blobs = with_restores(blobs, mine.settings.targets)
        blobs.freed = self._host.blobs.freed
        if mine.has_cache:
            blobs.fetched = cast(Fetched, proxies.FetchedProxy(self._host))
        self.peers = proxies.PeersProxy(self._host, mine.settings.node, lambda: self._state)
        self._primaries: Clients | None = None
        self._use_stores()

    def run(self, ended: Event) -> None:
        host, blobs, settings = self._host, self._blobs, self._assignment.settings
        with suppress(OSError):
            Path("/proc/self/comm").write_text(f"luc:{self._assignment.vm}")
        with ExitStack() as stack:
            server = stack.enter_context(closing(NbdServer([], None, holds=settings.is_switching)))
            server.shares = proxies.SharesProxy(host, lambda: self._state)
            Thread(target=self._link.serve, args=(self, self._let_in), name="link", daemon=True).start()
            Thread(target=self._beat, name="heartbeat", daemon=True).start()
            pools = cast(PoolTable, proxies.PoolsProxy(host, host.pools))
            secondaries = self._adopt_replicas(pools)
            disks = GuestDisks(
                settings.folder,
                blobs,
                server,
                settings.migration_address,
                settings.dial,
                cast(Peers, self.peers),
                settings.bandwidth_mibps * 2**20,
                owned=Ownership(it for it in self._assignment.disks if not it.startswith(REPLICA)),
                pools=pools,
                replicas=HostReplicas(secondaries, host.replication.recovery),
            )
            stack.callback(disks.close)
            mover = stack.enter_context(closing(PoolMover(disks)))
            inventory = Inventory(settings.folder, disks, blobs)
            self.stack = DiskStack(disks, server, inventory, mover, proxies.UploadSlots(host))
            stack.callback(self.stack.close)
            self._serves = True
            self.report()
            Thread(target=self._keep_up, args=(ended,), name="catch-up", daemon=True).start()
            ended.wait()
            secondaries.hang_up()

    def report(self) -> None:
        """Send a heartbeat, and renew the host's state. This never waits for a drive."""
        with self._reporting:
            if state := self._host.heartbeat(self._status() if self._serves else None):
                before, self._state = self._state, state
                if before[:3] != state[:3]:
                    self._use_stores()
                if self._primaries and before.revoked != state.revoked:
                    self._primaries.review()

    def _adopt_replicas(self, pools: PoolTable) -> Secondaries:
        folder, vm = self._assignment.settings.folder, self._assignment.vm
        secondaries = Secondaries(folder.with_name(REPLICAS), folder, self._blobs, pools, vm)
        secondaries.processes = self._host.replication.secondaries.processes
        for name in (it for it in self._assignment.disks if it.startswith(REPLICA)):
            secondaries.adopt(name.removeprefix(REPLICA))
        return secondaries

    def _let_in(self, sock: socket.socket, note: Negotiation | str) -> None:
        if isinstance(note, Negotiation):
            self.stack.server.let_in(sock, note)
            return
        if not self._primaries:  # only now, as TLS takes memory
            handlers = self.stack.disks.replication.secondaries.session_handlers
            self._primaries = Clients(
                handlers,
                self._assignment.settings.certificates,
                lambda it: is_revoked(it, self._state.revoked),
            )
        self._primaries.let_in(sock)

    def _status(self) -> Status:
        disks, replicas = self.stack.disks, self.stack.disks.replication.secondaries
        resting = [name for name in disks.owned.listed if disks.is_resting(name)]
        resting += [REPLICA + it for it in replicas.owned.listed if replicas.is_resting(it)]
        return Status(disks.busy(), disks.bases(), resting, self.stack.mover.progress(), replicas.paused())

    def _stores(self) -> list[ChunkStore]:
        return [proxies.open_store(self._host, info) for info in self._state.stores]

    def _use_stores(self) -> None:
        self._blobs.providers.use(self._stores(), self._state.blob_settings, self._state.leaving)

    def _beat(self) -> None:
        while True:
            time.sleep(HEARTBEAT_S)
            with suppress(LinkLost):
                self.report()

    def _keep_up(self, ended: Event) -> None:
        while not ended.wait(POLL_S):
            try:
                with suppress(StoreAway):
                    self.stack.mover.watch()
                    self.stack.disks.catch_up()
            except Exception as error:  # the thread must outlive a failing drive
                expected = isinstance(error, LucError | OSError | NoObject)
                log.warning("the disks of %s: %s", self._assignment.vm, error, exc_info=not expected)
