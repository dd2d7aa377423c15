"""The source side of a disk migration."""

from __future__ import annotations

from contextlib import suppress

from lucos.common.errors import OperationFailed, Refused
from lucos.disks.guest.folders import Label
from lucos.disks.guest.nvram import Files
from lucos.disks.migration.disk_transfer import Expected, Frozen, RemoteDisk
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.handover import listing
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.mirrors.seal_transfer import ChunkLayers, offer_seals, read_bitmaps, read_layers
from lucos.disks.mirrors.seals import recording
from lucos.disks.pools.layout import is_shared
from lucos.disks.pools.loan import lend, reclaim
from lucos.disks.pools.shared import locate
from lucos.disks.replicas.diskless import NOWHERE, make_diskless
from lucos.disks.replicas.state import State, forget_state, read_state
from lucos.disks.state.guest_disk import Departure
from lucos.disks.state.record import DiskState
from lucos.disks.state.served_disks import ServedDisks

LEAVING_S = 4.0
"""Timeout for the source QEMU to exit after a live migration."""


def _flush_for_clone(mirror: Mirror) -> bool:
    """Whether the share has all of a frozen disk. If not, the destination fetches it from this host."""
    try:
        mirror.flush_at_rest()
    except OSError:
        return False
    return True


class MigrationSource:
    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks

    # --- Requests of this host's agent --------------------------------------------------------------------

    def precopy(self, disk: str, address: str, rate_bytes_s: float = 0.0) -> int | None:
        """Copy the disk to the host at `address`, ahead of its VM; see `Primary.precopy`."""
        self._disks.check_writable(self._disks.folder(disk))
        with self._disks.locks.held(disk):
            primary = self._disks.replication.mover(
                disk, self._disks.mirror(disk), self._disks.folder(disk).record.policy
            )
        return primary.precopy(address, rate_bytes_s)

    def send(self, disk: str, address: str, meeting: str = "") -> None:
        """Have the host at `address` (host:port) serve the disk too, for a VM that will move there.

        Its memory will arrive at the socket called `meeting`.
        """
        self._disks.check_writable(self._disks.folder(disk))
        mirror = self._disks.mirror(disk)
        folder, primary = self._disks.folder(disk), self._disks.replication.primaries.get(disk)
        replica = primary.announce(address) if primary else ""
        expected = Expected(
            self._disks.address,
            mirror.size_bytes,
            self._disks.exports.seed(disk),
            mirror.known_base,
            meeting,
            folder.record.owner,
            self._disks.nvram.read(disk),
            folder.label,
            folder.record.policy,
            replica,
            mirror.used() if replica else [],
        )
        self._disks.handovers.offer(folder)
        RemoteDisk(self._disks.reach(address), disk).expect(expected)
        folder.departure.announced = True

    def keep(self, disk: str, address: str, meeting: str = "") -> None:
        """Cancel a migration. Unless the destination has taken the disk over, it no longer can."""
        folder = self._disks.folder(disk)
        with self._disks.locks.held(disk):
            if folder.exists and not folder.left:
                self._disks.handovers.withdraw(folder)
        try:
            RemoteDisk(self._disks.reach(address), disk).cancel(meeting)
        finally:
            with self._disks.locks.held(disk):
                self._disks.replication.stay(disk)

    def gone(self, disk: str) -> None:
        """Mark a migrated VM's disk as handed over, even if the destination has yet to take it over."""
        folder = self._disks.folder(disk)
        if not folder.left:
            with self._disks.locks.held(disk):
                if (
                    folder.exists
                    and not folder.left
                    and folder.departure.announced
                    and not folder.state.withdrawn
                ):
                    self._disks.handovers.record(folder)

    def reclaim(self, disk: str, former: str) -> None:
        """See `actors.disks.ReclaimDisk`."""
        folder = self._disks.folder(disk)
        with self._disks.locks.held(disk), recording():
            if (label := folder.label or self._disks.folder(former).label) is None:
                raise Refused(f"the disk {former} belongs to no volume")
            if not folder.exists:
                self.rename(former, disk, label)
            if folder.untold:
                forget_state(folder.path)
                self._disks.generations.begin(label.volume, disk)
                folder.update(unclaimed="")
            # A failover takes these files from the store, which may have those of the replaced disk.
            self._disks.nvram.save(
                disk,
                label.volume,
                lambda: self._disks.prepare(disk, label.volume, label.origin, self._disks.opened(disk)),
            )

    # --- Requests of the destination ----------------------------------------------------------------------

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes:
        mirror = self._disks.opened(disk)
        try:
            return mirror.read_surely(offset, size_bytes)
        except OSError as error:
            raise OperationFailed(f"disk {disk} cannot be read: {error.strerror}") from error

    def read_layers(self, disk: str, chunk: int) -> ChunkLayers | None:
        mirror = self._disks.opened(disk)
        if not 0 <= chunk < mirror.local.chunks:
            raise Refused(f"the disk {disk} has no chunk {chunk}")
        with recording(), mirror.kept_open():
            check, found = mirror.reading(), read_layers(mirror.local, chunk)
            check()
            return found

    def read_bitmaps(self, disk: str) -> dict[str, bytes]:
        with recording():
            return read_bitmaps(self._disks.opened(disk).local)

    def freeze(self, disk: str, brief: bool = False, replica: str = "") -> Frozen:
        """Stop all writes so that another host, which may have `replica`, can take the disk over."""
        folder = self._disks.folder(disk)
        with self._disks.locks.held(disk):
            if folder.state.withdrawn:
                raise Refused(f"the disk {disk} stays on its host: the migration was given up")
            folder.reserved_until_s = 0.0
            mirror = self._disks.opened(disk)
            folder.departure.freezing.set()  # its guest would wait for a save
            handover = mirror.freeze_unlisted()
            cloneable = is_shared(folder.record.pool) and _flush_for_clone(mirror)
            if folder.departure.result is None:
                folder.departure.result = self._disks.replication.hand_over(disk, mirror, replica)
            replicas, known, lacking = folder.departure.result
            in_sync = bool(replica) and replica == known and (cloneable or not is_shared(folder.record.pool))
            handover = listing(handover, lacking) if in_sync else mirror.freeze(brief=brief)
            self._disks.handovers.record(folder)
            base, begun, node = mirror.known_base, folder.record.unclaimed, self._disks.replication.node
            shared = locate(folder.path, proof=disk) if cloneable and folder.ended else None
            seals, state = mirror.seals.lasting, read_state(folder.path) or State()
            stale = tuple(it.node for it in state.replicas if it.asynchronous and it.worth_keeping)
            offer = None
            if seals and base and not (in_sync or mirror.local.lost):
                with suppress(OSError, ValueError):  # a damaged seal must not keep the VM off
                    offer = offer_seals(mirror.local, base)
            return Frozen(
                handover,
                mirror.epoch,
                base,
                mirror.own,
                begun,
                in_sync,
                replicas,
                node,
                seals,
                shared,
                stale,
                offer,
            )

    def lend(self, disk: str, replica: str) -> None:
        """Close a frozen disk in a shared pool, so that `replica` can take its files."""
        folder, exports = self._disks.folder(disk), self._disks.exports
        with self._disks.locks.held(disk):
            if not (replica and folder.left and is_shared(folder.record.pool)):
                raise Refused(f"the disk {disk} is not being handed over in a shared pool")
            with exports.standing_in(disk, self._disks.mirror(disk).size_bytes):
                self._disks.stop(disk)
            with recording():
                if Base(folder.path, self._disks.blobs).state.boot:  # a write may still be under way
                    raise OperationFailed(f"the disk {disk} was not closed cleanly")
                lend(folder, replica)

    def release(self, disk: str, replica: str = "", seals: frozenset[str] = frozenset()) -> None:
        """Delete a disk that the destination has copied completely, or keep it as `replica`.

        It stays as it is if the destination, which has `seals`, lacks one of its seals.
        The source QEMU must exit first. It flushes its disk, and would long retry a missing one, blocking
        libvirt and its clients.
        """
        folder = self._disks.folder(disk)
        if not folder.left:
            return
        self._disks.exports.wait_left(disk, LEAVING_S)
        with suppress(Refused), self._disks.locks.held(disk):  # refused: it has come back meanwhile
            if read_chain(folder.path).lasting - seals:
                return
            if replica and folder.left and self._disks.is_whole(folder):
                self._disks.stop(disk)
                if folder.record.lent_to:
                    base = Base(folder.path, self._disks.blobs)
                    Mirror.disown(folder.path, self._disks.blobs, 0)
                    base.state.own = False
                    make_diskless(base, NOWHERE, base.snapshot().version)
                self._disks.replication.secondaries.demote(folder, replica)
                self._disks.forget(folder)
            else:
                self._disks.drop(disk, left=True, copied=seals)

    def rename(self, former: str, disk: str, label: Label) -> Files:
        """Rename a stopped disk that another host will take over.

        Returns its UEFI variables and TPM state.
        """
        old, folder = self._disks.folder(former), self._disks.folder(disk)
        with self._disks.locks.held(disk):
            if not folder.exists or old.exists:  # else it asks again
                self._disks.check_new(folder)
                self._disks.check_over(old)
                self._disks.pools.check(old.record.pool)
                if not self._disks.is_whole(old):
                    raise Refused(f"a part of the disk of {label.volume} is still on the host it came from")
                self._disks.check_latest(old, disk, label.volume)
                record = label.record(
                    state=DiskState.STOPPED, owner=old.record.owner, policy=old.record.policy
                )
                with self._disks.creating(folder, record):
                    self._disks.rename(old, folder, label)
            return self._disks.nvram.read(disk)

    def thaw(self, disk: str) -> None:
        """Undo `freeze` for a stopped disk that the other host failed to take over."""
        folder = self._disks.folder(disk)
        with self._disks.locks.held(disk):
            if folder.state is DiskState.STOPPED_HANDED_OVER:
                self._disks.stop(disk)
                folder.reserved_until_s = 0.0
                reclaim(folder)
                folder.apply("take back", offer="")
                folder.departure = Departure()
