"""The inventory and the pool mover of the service, which also cover the disks of its workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors.disks import LocalDisk
from lucos.common.errors import OperationFailed
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.inventory import Inventory, Row
from lucos.disks.pools.layout import is_shared
from lucos.disks.pools.mover import PoolMover
from lucos.disks.pools.residents import Residents
from lucos.disks.pools.table import PoolChange
from lucos.disks.replication.copy_counter import ConfiguredStore, CopyCounter
from lucos.images.blobs import Version
from lucos.model.vm.pools import PoolRow
from lucos.model.vm.volume import NAMELESS
from lucos.storage.workers.host import REPLICA
from lucos.storage.workers.link import LinkLost
from lucos.storage.workers.owners import Owners
from lucos.storage.workers.routes import SILENT
from lucos.storage.workers.worker import Worker


class HostInventory(Inventory):
    def __init__(
        self,
        disks: GuestDisks,
        counter: CopyCounter | ConfiguredStore,
        fetched: Callable[[str, Version], str] | None,
        owners: Owners,
    ) -> None:
        super().__init__(disks.root, disks, disks.blobs, counter, fetched)
        self._owners = owners
        self._last: dict[str, Row] = {}

    def rows(self, machines: Mapping[str, object]) -> Sequence[Row]:
        def ask(worker: Worker, disks: list[str]) -> Sequence[Row]:
            worker.report()  # with an outdated list of hosts, it would call a disk safe whose replica is gone
            return worker.stack.inventory.rows({disk: machines[disk] for disk in disks if disk in machines})

        with self._owners.steady() as stuck:
            answers, missing = self._owners.ask_workers("list", ask)
            found = {row[0].disk: row for rows in (*answers, super().rows(machines)) for row in rows}
            self._last = {name: row for name, row in self._last.items() if name in (*stuck, *missing)} | found
            for folder in (DiskFolder(self._root, name) for name in {*stuck, *missing} - found.keys()):
                if folder.has_files:
                    found[folder.name] = self._stalled(folder)
        return [found[name] for name in sorted(found)]

    def _stalled(self, folder: DiskFolder) -> Row:
        """Nothing is known to be saved or replicated. Only a failed drive starts a failover."""
        record, pools = folder.record, self._disks.pools
        failed = not is_shared(record.pool) and pools.has_failed(record.pool)
        why = pools.problem(record.pool) or SILENT
        last, base = self._last.get(folder.name, (LocalDisk(folder.name, NAMELESS), None))
        disk = replace(
            last,
            volume=record.volume or last.volume,
            fresh=record.fresh,
            ended=folder.ended,
            arriving=not folder.exists if why == SILENT else last.arriving,
            left=folder.left or last.left,
            untold=folder.untold,
            replicated=bool(record.owner),
            pool=record.policy.pool,
            shared=is_shared(record.pool),
            whole=False,
            replica=last.replica if failed else "",
            replicated_seals=(),
            unsaved_bytes=last.size_bytes,
            at_risk=why,
            caveat=UNSET,
            unavailable=why,
            awaited=not failed,
        )
        return disk, base

    def refill(self, disk: str) -> None:
        with self._owners.using(disk) as stack:
            if stack is self._owners.local:
                super().refill(disk)
            else:
                stack.inventory.refill(disk)


class HostMover(PoolMover):
    """The service chooses the next disk, and the disk's owner copies it."""

    def __init__(self, disks: GuestDisks, owners: Owners) -> None:
        super().__init__(disks)
        self._owners = owners
        self._targets: dict[str, str] = {}  # pools by disk

    def pools(self, change: PoolChange | None = None) -> tuple[PoolRow, ...]:
        for worker in self._owners.workers():
            self._progress.update(worker.status.moves)
        if not change:
            return super().pools()
        with self._owners.steady():
            return super().pools(change)

    def progress(self) -> dict[str, str]:
        return dict.fromkeys(self._targets, "") | super().progress()

    def _listed(self) -> Iterator[tuple[Residents, DiskFolder]]:
        disks, replicas = self._kinds[0], self._disks.replication.secondaries
        yield from ((disks, folder) for folder in (*disks.folders(), *self._owners.elsewhere()))
        yield from ((replicas, folder) for folder in replicas.all_folders())

    def _count(self, key: str) -> int:
        return [*self._targets.values()].count(key) + super()._count(key)

    def _move(self, kind: Residents, folder: DiskFolder, only_to: str | None = None) -> None:
        prefix = "" if kind is self._kinds[0] else REPLICA
        try:
            with self._owners.using(prefix + folder.name) as stack:
                if stack is self._owners.local:
                    return super()._move(*self._find(folder.root, folder.name), only_to)
                with self._changing:  # the pool cannot be removed from here on
                    if not (to := self._destination(folder)):
                        return None
                    key = self._targets[folder.name] = self._table.choose(to)
                self.retry_now(folder.name)
                return stack.mover.move(folder.root, folder.name, key)
        except LinkLost as error:
            raise OperationFailed(SILENT) from error
        finally:
            self._targets.pop(folder.name, None)
