"""All that one process does with the disks that it owns. The service and each worker have one stack."""

from __future__ import annotations

from functools import partial
from typing import TypeVar, cast

from lucos.disks.guest.clones import Clones
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.inventory import Inventory
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.guest.memory_disks import copy_memory
from lucos.disks.guest.seals import Seals
from lucos.disks.guest.uploads import Uploads
from lucos.disks.migration.cargo import CargoDisks
from lucos.disks.migration.crossing import DiskCrossings
from lucos.disks.nbd.server import NbdServer
from lucos.disks.pools.mover import PoolMover
from lucos.disks.replication.durability import Durability
from lucos.disks.scrub.scrubber import Scrubs
from lucos.disks.service.control import Request, operation, request_operation
from lucos.storage import protocol
from lucos.storage.backups.sealed_disks import seal_reader

T = TypeVar("T")


class DiskStack:
    """A request in `operations` goes to the owner of its `disk`, unless `workers.routes` has a rule."""

    def __init__(
        self,
        disks: GuestDisks,
        server: NbdServer,
        inventory: Inventory,
        mover: PoolMover,
        seal_uploads: DiskLocks | None = None,
    ) -> None:
        self.disks, self.server, self.inventory, self.mover = disks, server, inventory, mover
        self.seals = seals = Seals(disks, disks.blobs, seal_uploads)
        self.read_seal = seal_reader(seals)
        self.scrubs = Scrubs(disks)
        durability, uploads = Durability(disks, disks.blobs), Uploads(disks, disks.blobs)
        crossings = DiskCrossings(disks.mirror, disks.borrowed)
        cargo = CargoDisks(disks, seals)
        operations = [
            request_operation(protocol.Attach, disks.attach),
            operation(protocol.Place)(mover.place),
            operation(protocol.Resize)(disks.resize),
            operation(protocol.End)(disks.end),
            operation(protocol.Store)(uploads.store),
            operation(protocol.Shut)(disks.shut),
            operation(protocol.Drop)(disks.drop),
            operation(protocol.Names)(disks.names),
            operation(protocol.Relabel)(inventory.relabel),
            operation(protocol.RepairDisk)(disks.repair),
            operation(protocol.StartScrub)(self.scrubs.request),
            operation(protocol.ReclaimDisk)(disks.outgoing.reclaim),
            operation(protocol.Health)(server.health),
            operation(protocol.Transfers)(disks.transfers),
            operation(protocol.Save)(durability.save),
            operation(protocol.Unsaved)(durability.unsaved),
            operation(protocol.Replicate)(durability.replicate),
            operation(protocol.Replicas)(durability.replicas),
            operation(protocol.Prepare)(disks.prepare_checkpoint),
            operation(protocol.Mark)(disks.mark),
            operation(protocol.Seal)(seals.seal),
            operation(protocol.SealStopped)(seals.seal_stopped),
            operation(protocol.ReleaseSeal)(seals.release),
            operation(protocol.RevertDisk)(seals.revert),
            operation(protocol.CopyMemory)(partial(copy_memory, disks)),
            operation(protocol.AbortTransfer)(disks.images.abort_transfer),
            operation(protocol.Clone)(Clones(disks, seals).clone),
            operation(protocol.Kept)(disks.kept),
            operation(protocol.SaveNvram)(disks.save_nvram),
            operation(protocol.RestoreNvram)(disks.images.nvram.restore),
            operation(protocol.Precopy)(disks.outgoing.precopy),
            operation(protocol.Send)(disks.outgoing.send),
            operation(protocol.SendDisks)(crossings.send),
            operation(protocol.ReceiveDisks)(crossings.receive),
            operation(protocol.DiskBacklog)(crossings.backlog),
            operation(protocol.CreateCargo)(cargo.create),
            operation(protocol.Carry)(cargo.step),
            operation(protocol.Keep)(disks.outgoing.keep),
            operation(protocol.Gone)(disks.outgoing.gone),
            operation(protocol.Take)(disks.incoming.take),
            operation(protocol.ElsewhereBytes)(disks.incoming.elsewhere_bytes),
        ]
        self.operations = {each.kind: each for each in operations}

    def perform(self, request: Request[T]) -> T:
        return cast(T, self.operations[type(request)].perform(request))

    def close(self) -> None:
        self.seals.close()
