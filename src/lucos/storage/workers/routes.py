"""Sends each request of the agent, or of another host, to the process that owns its disk."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import lru_cache, partial
from typing import Any, TypeVar

from lucos.common.errors import LucError, Unreachable
from lucos.common.retries import Attempts, retry
from lucos.disks.guest.folders import DiskFolder, Label
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.migration.crossing import Backlog
from lucos.disks.migration.disk_transfer import Expected, Frozen, disk_handlers
from lucos.disks.mirrors.seal_transfer import ChunkLayers
from lucos.disks.nbd.faults import ExportHealth, Fault
from lucos.disks.replicas.protocol import Fallback, Probe, Promotion, id_of
from lucos.disks.replicas.secondaries import Secondaries
from lucos.disks.service.control import Operation, Request, request_operation
from lucos.disks.state.guest_disk import GuestDisk
from lucos.images.stores.base import NoObject
from lucos.images.stores.chunk_server import Handler, handler
from lucos.images.stores.wire import Frame, Op
from lucos.storage import protocol
from lucos.storage.disk_stack import DiskStack
from lucos.storage.workers.host import REPLICA
from lucos.storage.workers.link import LinkLost
from lucos.storage.workers.owners import Owners
from lucos.storage.workers.supervisor import START_S

QUICK_S = 2.0
"""How long a request about all disks waits for a worker, if the answer needs no drive."""
SEALS_CACHED = 64
SILENT, HINT = "its disk worker does not answer", "it restarts by itself; journalctl -u luc-disks says why"

T = TypeVar("T")


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except LinkLost as error:
        raise Unreachable("the VM's disk worker does not answer", hint=HINT) from error


def _creating(owners: Owners, disk: str, vm: str, former: str = "") -> AbstractContextManager[DiskStack]:
    """The stack that is to create `disk`. A request that will be refused moves no disk that is in use."""
    root = owners.local.disks.root
    if DiskFolder(root, disk).has_files:
        return owners.using(disk)
    if not former:
        return owners.using(disk, vm=vm)
    return owners.using(former, disk, vm=vm if DiskFolder(root, former).ended else "")


class AgentRoutes:
    def __init__(self, owners: Owners) -> None:
        self._owners, self._local = owners, owners.local
        self._crossings: dict[str, str] = {}  # a disk of each transfer, by the path of its socket

    @property
    def operations(self) -> list[Operation]:
        rules: dict[type, Callable[[Any], object]] = {
            protocol.Attach: self._attach,
            protocol.ReclaimDisk: self._reclaim,
            protocol.Clone: self._clone,
            protocol.CreateCargo: lambda request: self._at(request.order.disk, request),
            protocol.Place: self._place,
            protocol.Names: self._names,
            protocol.Health: self._health,
            protocol.Transfers: self._transfers,
            protocol.AbortTransfer: self._abort_transfer,
            protocol.Unsaved: self._unsaved,
            protocol.Replicas: self._replicas,
            protocol.ElsewhereBytes: self._elsewhere_bytes,
            protocol.SendDisks: self._cross,
            protocol.ReceiveDisks: self._cross,
            protocol.DiskBacklog: self._backlog,
        }
        kinds = self._local.operations
        rules = {kind: self._by_disk for kind in kinds if "disk" in kind.__struct_fields__} | rules
        return [request_operation(kind, _explained()(rules[kind])) for kind in kinds]

    @contextmanager
    def disks_with(self, disk: str) -> Iterator[GuestDisks]:
        with _explained(), self._owners.using(disk, renew=False) as stack:
            yield stack.disks

    def scrub(self, disk: str, period_s: float) -> bool:
        with self._owners.using(disk) as stack:
            return stack.scrubs.step(disk, period_s)

    def _by_disk(self, request: Any) -> object:
        return self._at(request.disk, request)

    def _at(self, disk: str, request: Request[T]) -> T:
        with self._owners.using(disk) as stack:
            return stack.perform(request)

    def _attach(self, request: protocol.Attach) -> dict[str, str]:
        former = request.former if request.again and not request.source else ""
        with _creating(self._owners, request.disk, request.group or request.vm, former) as stack:
            return stack.perform(request)

    def _reclaim(self, request: protocol.ReclaimDisk) -> None:
        with _creating(self._owners, request.disk, "", request.former) as stack:
            stack.perform(request)

    def _clone(self, request: protocol.Clone) -> None:
        with _creating(self._owners, request.order.disk, "", request.order.former) as stack:
            stack.perform(request)

    def _place(self, request: protocol.Place) -> None:
        for disk, pool in request.pools.items():
            if DiskFolder(self._local.disks.root, disk).record.policy.pool != pool:
                self._local.mover.retry_now(disk)
            self._at(disk, protocol.Place({disk: pool}))

    def _everywhere(self, request: Request[T]) -> tuple[list[T], list[str]]:
        answers, missing = self._owners.ask_workers(
            request.op, lambda it, _: it.stack.perform(request), QUICK_S
        )
        return [self._local.perform(request), *answers], missing

    def _names(self, request: protocol.Names) -> list[str]:
        with self._owners.steady() as stuck:
            answers, missing = self._everywhere(request)
        folders = map(partial(DiskFolder, self._local.disks.root), (*stuck, *missing))
        return sorted(
            {it.name for it in folders if it.has_files and not (it.ended or it.left)}.union(*answers)
        )

    def _health(self, request: protocol.Health) -> dict[str, ExportHealth]:
        answers, missing = self._everywhere(request)
        silent = ExportHealth(Fault(errno.EIO, SILENT, HINT), QUICK_S)
        return _merged(answers) | dict.fromkeys(missing, silent)

    def _transfers(self, request: protocol.Transfers) -> dict[str, tuple[str, int, int]]:
        return _merged(self._everywhere(request)[0])

    def _abort_transfer(self, request: protocol.AbortTransfer) -> None:
        self._everywhere(request)

    def _by_owner(self, kind: Callable[[list[str]], Request[T]], disks: list[str]) -> list[T]:
        parts: dict[object, list[str]] = {}
        for disk in disks:
            parts.setdefault(self._owners.owner(disk), []).append(disk)
        return [self._at(part[0], kind(part)) for part in parts.values()]

    def _unsaved(self, request: protocol.Unsaved) -> tuple[int, float]:
        found = [it for it in self._by_owner(protocol.Unsaved, request.disks) if it[0]]
        return sum(it[0] for it in found), min((it[1] for it in found), default=0.0)

    def _replicas(self, request: protocol.Replicas) -> str:
        return "; ".join(dict.fromkeys(it for it in self._by_owner(protocol.Replicas, request.disks) if it))

    def _elsewhere_bytes(self, request: protocol.ElsewhereBytes) -> int | None:
        found = [it for it in self._by_owner(protocol.ElsewhereBytes, request.disks) if it is not None]
        return sum(found) if found else None

    def _cross(self, request: protocol.SendDisks | protocol.ReceiveDisks) -> None:
        """One connection carries all disks of the VM, so one process must have them."""
        if not (disks := [*request.disks.values()]):
            return self._local.perform(request)
        for leftover in request.leftovers.values() if isinstance(request, protocol.ReceiveDisks) else ():
            if DiskFolder(self._local.disks.root, leftover).ended:
                # After a failure, the source only sends more.
                with suppress(LucError, OSError), self._owners.using(disks[0], leftover):
                    pass
        with self._owners.using(*disks) as stack:
            self._crossings[request.path] = disks[0]
            try:
                return stack.perform(request)
            finally:
                self._crossings.pop(request.path, None)

    def _backlog(self, request: protocol.DiskBacklog) -> Backlog:
        disk = self._crossings.get(request.path)
        return self._at(disk, request) if disk else self._local.perform(request)


def _merged(answers: Iterable[dict[str, T]]) -> dict[str, T]:
    return {name: value for answer in answers for name, value in answer.items()}


class ReplicaRoutes:
    """The `Processes` of all `Secondaries` of this host."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners

    def take(self, replica: str, vm: str) -> None:
        """A failover outlasts a stuck worker, which can write until it has been killed."""
        retry(
            partial(self._owners.give, REPLICA + replica, vm), LinkLost, Attempts(0.5, 0.0 if vm else START_S)
        )

    def run(self, replica: str, work: Callable[[Secondaries], T], vm: str = "") -> T:
        with self._owners.using(REPLICA + replica, vm=vm, renew=bool(vm)) as stack:
            return stack.disks.replication.secondaries.in_owner(replica, work)

    def paused(self) -> list[str]:
        return [replica for it in self._owners.workers() for replica in it.status.paused_replicas]

    def forward(self, route: int, sock: socket.socket) -> None:
        """The client is not authenticated yet, so this starts no worker and moves no replica."""
        if owner := self._owners.owner(REPLICA + id_of(route)):
            owner.link(0.0).pass_socket(sock, REPLICA)


class PeerRoutes:
    """A `DiskSource` and `DiskDestination`. A lost worker drops the connection, like a lost service."""

    def __init__(self, owners: Owners) -> None:
        self._owners, self._disks = owners, owners.local.disks
        self._disk_with = lru_cache(SEALS_CACHED)(self._find_seal)

    @property
    def handlers(self) -> dict[int, Handler]:
        return {**disk_handlers(self, self), Op.SEAL_READ: handler(self._read_seal)}

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes:
        with self._owners.using(disk, renew=False) as stack:
            return stack.disks.outgoing.read(disk, offset, size_bytes)

    def read_layers(self, disk: str, chunk: int) -> ChunkLayers | None:
        with self._owners.using(disk, renew=False) as stack:
            return stack.disks.outgoing.read_layers(disk, chunk)

    def read_bitmaps(self, disk: str) -> dict[str, bytes]:
        with self._owners.using(disk, renew=False) as stack:
            return stack.disks.outgoing.read_bitmaps(disk)

    def freeze(self, disk: str, brief: bool, replica: str) -> Frozen:
        with self._owners.using(disk, renew=False) as stack:
            return stack.disks.outgoing.freeze(disk, brief, replica)

    def lend(self, disk: str, replica: str) -> None:
        with self._owners.using(disk, renew=False) as stack:
            stack.disks.outgoing.lend(disk, replica)

    def release(self, disk: str, replica: str, seals: frozenset[str]) -> None:
        with self._owners.using(disk) as stack:
            stack.disks.outgoing.release(disk, replica, seals)

    def rename(self, former: str, disk: str, label: Label) -> dict[str, bytes]:
        with _creating(self._owners, disk, "", former) as stack:
            return stack.disks.outgoing.rename(former, disk, label)

    def thaw(self, disk: str) -> None:
        with self._owners.using(disk) as stack:
            stack.disks.outgoing.thaw(disk)

    def expect(self, disk: str, expected: Expected) -> None:
        vm = expected.policy.group or (expected.label.volume if expected.label else disk)
        with _creating(self._owners, disk, vm) as stack:
            stack.disks.incoming.expect(disk, expected)

    def cancel(self, disk: str, meeting: str) -> None:
        with self._owners.using(disk) as stack:
            stack.disks.incoming.cancel(disk, meeting)

    def probe(self, replica: str, probe: Probe) -> Fallback | None:
        with self._owners.using(probe.disk) as stack:
            return stack.disks.incoming.probe(replica, probe)

    def promote(self, replica: str, promotion: Promotion) -> None:
        with self._owners.using(promotion.disk) as stack:
            stack.disks.incoming.promote(replica, promotion)

    def _read_seal(self, frame: Frame, payload: bytearray) -> bytes:
        def read() -> bytes:
            with self._owners.using(self._disk_with(frame.key), renew=False) as stack:
                return stack.read_seal(frame, payload)

        with suppress(NoObject):
            return read()
        self._disk_with.cache_clear()  # a disk is renamed when its VM starts
        return read()

    def _find_seal(self, seal: str) -> str:
        """The worker's disk that has the seal; "" stands for the service's disks."""
        found = (it for it in self._owners.elsewhere() if not self._disks.pools.problem(it.record.pool))
        return next((it.name for it in found if GuestDisk(it.root, it.name).knows_seal(seal)), "")
