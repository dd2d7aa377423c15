"""The destination side of a disk migration or a failover."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import suppress

from lucos.common.atomic_files import sync_folder
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.disks.guest.folders import Label
from lucos.disks.migration.disk_transfer import Expected, Frozen, RemoteDisk
from lucos.disks.migration.incoming_disk import IncomingDisk
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.copy import DISK
from lucos.disks.nbd.faults import cause_of
from lucos.disks.pools.layout import is_shared
from lucos.disks.replicas.protocol import Fallback, Probe, Promotion
from lucos.disks.replicas.state import State
from lucos.disks.state.guest_disk import GuestDisk
from lucos.disks.state.record import DiskState
from lucos.disks.state.served_disks import ServedDisks
from lucos.images.stores import NoObject, StoreFailed


class MigrationDestination:
    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks

    def expect(self, disk: str, expected: Expected) -> None:
        self._disks.creator.check(expected.base)
        folder = self._disks.folder(disk)
        if folder.exists:
            raise Refused("its disk is still being copied from there", hint="try again in a moment")
        with self._disks.locks.held(disk):
            self.cancel(disk)  # left by an abandoned earlier attempt
            self._disks.check_new(folder)
            there = RemoteDisk(self._disks.reach(expected.source), disk)

            def take_over() -> Mirror:
                self._disks.check_writable(folder)  # before the source stops taking writes
                kept = replica if replica and secondaries.has(replica) else ""
                frozen = there.freeze(kept)
                mirror, inherited = self.take_over(
                    folder, there, frozen, expected.source, kept, expected.used
                )
                self._disks.apply_replication(folder, mirror, inherited)
                return mirror

            shutil.rmtree(folder.path, ignore_errors=True)  # left by a try during which the drive failed
            replica, file = "", None
            secondaries = self._disks.replication.secondaries
            with suppress(NoObject):
                if expected.replica:
                    key, file = secondaries.pin(expected.replica).pool, secondaries.file(expected.replica)
                replica = expected.replica
            if not replica:
                key = self._disks.pools.choose(expected.policy.pool)
            record = (expected.label or Label("")).record(
                owner=expected.owner, policy=expected.policy, pool=key
            )
            with self._disks.creating(folder, record):
                self._disks.nvram.write(disk, expected.nvram)
                arriving = IncomingDisk(
                    folder.path, expected.size_bytes, there.read, take_over, expected.meeting, file
                )
                self._disks.serve(disk, arriving, expected.seed)
                sync_folder(folder.path.parent)

    def cancel(self, disk: str, meeting: str = "") -> None:
        self._disks.discard_incoming(disk, meeting)

    def meeting(self, disk: str) -> str:
        """The socket name for the memory of an incoming VM. Raises `Refused` if its disk is not expected."""
        arriving = self._disks.served(disk)
        if not isinstance(arriving, IncomingDisk) or arriving.mirror or "/" in arriving.meeting:
            raise Refused(f"no VM with the disk {disk} is expected here")
        return arriving.meeting

    def check_arrival(self, disk: str) -> None:
        """Raise `LucError` if a VM that arrived now would not get this disk."""
        folder = self._disks.folder(disk)
        if not (folder.served or folder.exists):
            raise OperationFailed("its disk is no longer expected on this host", hint="try again")
        self._disks.check_writable(folder)

    def has_arrived(self, disk: str) -> bool:
        folder = self._disks.folder(disk)
        return bool(folder.mirror) if folder.served else folder.exists

    def take(self, disk: str) -> None:
        """Take over an incoming disk, because its VM now runs on this host."""
        arriving = self._disks.served(disk)
        if isinstance(arriving, IncomingDisk):
            arriving.take()

    def take_over(
        self,
        folder: GuestDisk,
        there: RemoteDisk,
        frozen: Frozen,
        address: str,
        replica: str = "",
        used: Sequence[int] = (),
    ) -> tuple[Mirror, State]:
        """Take over the disk `there`; return it and its replica state.

        Promotes a local replica if possible.
        """
        secondaries = self._disks.replication.secondaries
        folder.update(source=address, source_host=frozen.node, source_seals=frozen.seals)
        self._disks.follow(there, folder)
        inherited, keep_as = self._disks.replication.inherit(frozen, address, folder.record.policy)
        has_other = {*frozen.stale_replicas} - {self._disks.replication.node}
        if folder.record.owner or (frozen.seals and not (has_other or is_shared(folder.record.pool))):
            there.keep_as = keep_as
        else:
            inherited = State()
        here = replica if frozen.in_step else ""
        if not folder.path.exists():  # else a guest has its file open
            here = next(
                (it.id for it in frozen.replicas.replicas if it.node == self._disks.replication.node), ""
            )
        if (
            frozen.shared
            and frozen.base
            and not folder.path.exists()
            and not (here and secondaries.has(here))
        ):
            here = secondaries.create_diskless(frozen.shared, frozen.base, folder.record.policy.pool)
        if here and secondaries.has(here):
            base, epoch, own = self._disks.creator.succeed(folder, frozen)
            (folder.path / DISK).unlink(missing_ok=True)
            try:
                folder.update(pool=secondaries.pin(here).pool)
                lacking = frozen.handover if frozen.in_step else None
                if secondaries.is_diskless(here) and not (lacking and lacking.modified):
                    with suppress(LucError):  # then they are copied, as in a failover
                        there.lend(here)
                mirror = secondaries.promote(here, folder.path, base, epoch, own=own, lacking=lacking)
            except NoObject as error:
                raise OperationFailed("the copy of the disk on this host has gone") from error
            mirror.join(self._disks.peers, there, used or frozen.handover.present)
            return mirror, inherited
        if replica:
            if not (folder.path / DISK).exists():
                (folder.path / DISK).hardlink_to(secondaries.file(replica))
            secondaries.drop(replica)  # its file goes on as that of the disk
        return self._disks.creator.take_over(folder, frozen, there, self._disks.mirror_settings), inherited

    def elsewhere_bytes(self, disks: list[str]) -> int | None:
        """Bytes of these disks still to fetch from the migration source; None once they are complete.

        Raises `LucError` while that copy fails: `Unreachable` if the source is at fault.
        """
        mirrors = (self._disks.folder(disk).mirror for disk in disks)
        left = []
        for mirror in (mirror for mirror in mirrors if mirror and not mirror.whole):
            if error := mirror.pull_error:
                kind = Unreachable if isinstance(error, StoreFailed) else OperationFailed
                raise kind(f"its last move has not ended: {cause_of(error)}")
            with suppress(ValueError):  # it has just been closed
                left.append(mirror.elsewhere_bytes)
        return sum(left) if left else None

    def probe(self, replica: str, probe: Probe) -> Fallback | None:
        if not (probe.disk and self._disks.folder(probe.disk).exists):
            if probe.verify and probe.over:
                return self._disks.replication.secondaries.fallback(replica, probe.over)
            self._disks.replication.secondaries.probe(replica, probe)
        if probe.pool:
            self._disks.replication.secondaries.place(replica, probe.pool)
        return None

    def promote(self, replica: str, promotion: Promotion) -> None:
        """Promote a replica to a stopped disk of this host."""
        folder, label, base = self._disks.folder(promotion.disk), promotion.label, promotion.base
        with self._disks.locks.held(folder.name):
            if folder.exists:
                return
            record = label.record(state=DiskState.STOPPED, owner=f"{label.volume}\n{label.origin}")
            record = self._disks.replication.secondaries.in_place(replica, record)
            try:
                with self._disks.creating(folder, record):
                    # In the trash, the disk may outlast the image that has these files.
                    self._disks.nvram.write(folder.name, self._disks.nvram.of(label.volume, base))
                    self._disks.replication.secondaries.promote(
                        replica, folder.path, base, base.epoch, failover=True, salvage=promotion.salvage
                    ).close()
            except OSError as error:
                raise OperationFailed(f"its drive fails: {error.strerror}") from error
