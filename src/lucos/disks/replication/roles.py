"""This host's part in replication: the primaries of its disks, and the replicas of other hosts' disks."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Event, Thread
from typing import NamedTuple

from lucos.common.errors import LucError, Refused
from lucos.compat.disk_journals import Journals
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.guest.generations import Generations, Journal
from lucos.disks.migration.disk_transfer import Frozen, Hosts
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.activity_log import UNSURE
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.pools.layout import REPLICAS
from lucos.disks.pools.read_errors import note_repair
from lucos.disks.pools.table import PoolTable
from lucos.disks.replicas.bitmap import Bitmap
from lucos.disks.replicas.choice import Policy, Rank, rank
from lucos.disks.replicas.primary import HandoverResult, Primary
from lucos.disks.replicas.protocol import new_id
from lucos.disks.replicas.read_repair import ReadRepair
from lucos.disks.replicas.records import Holder
from lucos.disks.replicas.recovery import Recovery
from lucos.disks.replicas.secondaries import Secondaries
from lucos.disks.replicas.session import COUNTED
from lucos.disks.replicas.state import Known, State, forget_state, make_asynchronous, read_state, write_state
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.peers import Peer, Peers
from lucos.images.stores.base import NoObject, objects_of
from lucos.images.stores.wire import Dialler
from lucos.model.vm.volume import seal_image

JOURNALS = "journals"
"""The folder, beside that of the disks, for the journals of other hosts' disks."""
REPLAYS = "replays"
"""The folder, beside that of the disks, in which journals are applied."""
SWEEP_S = 60.0

log = logging.getLogger(__name__)


class HostReplicas(NamedTuple):
    """A worker's parts of `Replication`: its own replicas, and the service's recovery."""

    secondaries: Secondaries
    recovery: Recovery


class Replication:
    """`folder` has this host's disks, which others reach at `address`. Callers have the lock of a disk.

    `set_aside` takes a replica whose record the registry has lost.
    """

    def __init__(
        self,
        folder: Path,
        blobs: Blobs,
        hosts: Hosts,
        address: str,
        peers: Peers | None,
        copy_bytes_s: float,
        set_aside: Callable[[str], None],
        pools: PoolTable,
        borrowed: HostReplicas | None = None,
    ) -> None:
        self.journals = Journals(folder.with_name(JOURNALS))
        self.secondaries, self.recovery = borrowed or HostReplicas(
            Secondaries(folder.with_name(REPLICAS), folder, blobs, pools),
            Recovery(blobs, self._reach_record, folder.with_name(REPLAYS)),
        )
        self.lives = Generations(blobs)
        self.primaries: dict[str, Primary] = {}
        self.node = peers.name if peers else ""
        self.copy_bytes_s = copy_bytes_s
        self._folder = folder
        self._blobs = blobs
        self._hosts = hosts
        self._address = address
        self._peers = peers
        self._move_to_trash = set_aside
        self._closing = Event()
        self._thread = Thread(target=self._run, name="replicas", daemon=True)
        if not borrowed:
            self._thread.start()

    # --- Other hosts ------------------------------------------------------------------------------------

    @property
    def site(self) -> str:
        return self._peers.site if self._peers else ""

    @property
    def informed(self) -> bool:
        return self._peers is None or self._peers.informed

    def nearest(self) -> list[Peer]:
        return self._peers.nearest() if self._peers else []

    def reach(self, address: str) -> Dialler:
        return self._hosts.reach(address)

    def address_of(self, node: str, otherwise: str = "") -> str:
        """The address of `node`, or `otherwise` if it is unknown. Raises `Refused` if there is neither."""
        known = {peer.name: peer.address for peer in self.nearest()}
        if address := (known | {self.node: self._address}).get(node, otherwise):
            return address
        raise Refused(f"this host's disk service does not know {node}", hint="try again in a moment")

    def _reach_record(self, record: Journal) -> Dialler:
        return self.reach(self.address_of(record.node, record.address))

    # --- This host's disks ------------------------------------------------------------------------------

    def vm_of(self, disk: str) -> str:
        return DiskFolder(self._folder, disk).vm

    def replicate(
        self, disk: str, mirror: Mirror, holder: Holder | None, policy: Policy, inherited: State | None = None
    ) -> None:
        """Give a disk replicas from now on, or none without a `holder`."""
        if holder is None and (primary := self.primaries.get(disk)) and primary.holder:
            if primary.is_asynchronous:
                primary.change(primary.holder, policy)
                return
            if mirror.seals.lasting and not primary.is_migrating:
                primary.leave_behind()
                self.detach(disk)
        self.end_update(disk)
        if primary := self.primaries.get(disk):
            ends = primary.holder and not holder
            primary.change(holder and (primary.holder or holder), policy)
            if ends:
                forget_state(mirror.local.folder)
        elif holder:
            self.primaries[disk] = Primary(mirror, self, holder, policy, inherited)
        if holder is None:
            self._end_if_idle(disk)
            make_asynchronous(mirror.local.folder)
        else:
            mirror.local.repair = ReadRepair(self.primaries[disk], partial(note_repair, self._folder)).run

    def update(
        self,
        disk: str,
        mirror: Mirror,
        holder: Holder,
        policy: Policy,
        finished: Callable[[], object],
        inherited: State | None = None,
    ) -> None:
        """Give an unreplicated disk's present state to its asynchronous replica, or to a new one."""
        primary = self.primaries.get(disk)
        if not (primary and (primary.holder or primary.is_migrating)):
            self.detach(disk)
            self.primaries[disk] = Primary(mirror, self, holder, policy, inherited, finished)

    def end_update(self, disk: str) -> None:
        if (primary := self.primaries.get(disk)) and primary.is_asynchronous:
            self.detach(disk)

    def adopt(self, volume: str, mirror: Mirror) -> None:
        """Reuse the asynchronous replica of a disk that came from another host. All chunks are compared."""
        if read_state(mirror.local.folder):
            return
        if records := [it for it in self.lives.journals(volume) if it.replica and it.node != self.node]:
            (chunks := Bitmap(mirror.local.chunks)).mark(0, mirror.local.chunks)
            known = partial(Known, worth_keeping=True, behind=chunks.saved(), asynchronous=True)
            replicas = {it.replica: known(it.replica, it.node, it.address) for it in records}
            write_state(mirror.local.folder, State(tuple(replicas.values())))

    def seal(self, disk: str, mirror: Mirror, seal: str, *, temporary: bool = False) -> str:
        """See `Mirror.seal`. Returns the host whose replica is in sync and durably has the seal, or ""."""
        if not temporary and (primary := self.primaries.get(disk)):
            return primary.seal(seal)
        mirror.seal(seal, temporary=temporary)
        return ""

    def replicated_seals(self, disk: str, folder: Path) -> frozenset[str]:
        """The seals of an open or closed disk that a failover would keep."""
        primary = self.primaries.get(disk)
        there = primary.replicated_seals if primary else (read_state(folder) or State()).seals
        return there & read_chain(folder).lasting

    def seals_under_way(self, disk: str) -> bool:
        """Whether a new replica is being copied, which is expected to get the disk's seals."""
        primary = self.primaries.get(disk)
        return primary is not None and primary.seals_under_way

    def mover(self, disk: str, mirror: Mirror, policy: Policy) -> Primary:
        """The primary of a disk that is to move."""
        if disk not in self.primaries:
            self.primaries[disk] = Primary(mirror, self, None, policy)
        return self.primaries[disk]

    def stay(self, disk: str) -> None:
        """Cancel the pre-copy of a disk's migration."""
        if primary := self.primaries.get(disk):
            primary.cancel()
            self._end_if_idle(disk)

    def hand_over(self, disk: str, mirror: Mirror, replica: str) -> HandoverResult:
        """See `Primary.hand_over`. For a stopped disk, the saved replica state is used."""
        if primary := self.primaries.get(disk):
            return primary.hand_over(replica)
        state = read_state(mirror.local.folder) or State()
        sure = state.closed and next(mirror.local.activity.having(UNSURE), None) is None
        kept = tuple(known for known in state.replicas if sure and known.noted and not known.behind)
        return HandoverResult(State(kept, state.strays or kept != state.replicas, closed=True))

    def inherit(self, frozen: Frozen, address: str, policy: Policy) -> tuple[State, str]:
        """The replica state of a disk migrated from `address`, and the replica id of the source's copy, if
        kept.
        """
        known = tuple(each for each in frozen.replicas.replicas if each.node != self.node)
        strays = frozen.replicas.strays or known != frozen.replicas.replicas
        peers = {peer.name: peer for peer in self.nearest()}
        good = any(rank(peers.get(each.node), self.site, policy) is Rank.GOOD for each in known)
        left = () if good or not frozen.node else (Known(new_id(), frozen.node, address, awaited=True),)
        return State(known + left, strays, closed=True), left[0].id if left else ""

    def end(self, disk: str) -> None:
        """Refuse further writes to a disk, and stop its replication. Its replica is kept."""
        if primary := self.primaries.pop(disk, None):
            primary.mirror.refuse_writes()
            primary.close()
            primary.mirror.tap(None)

    def _end_if_idle(self, disk: str) -> None:
        if (primary := self.primaries.get(disk)) and primary.is_idle:
            self.detach(disk)

    def detach(self, disk: str) -> None:
        """End the primary of an unreplicated disk, which stays writable."""
        if primary := self.primaries.get(disk):
            primary.mirror.tap(None)
            self.primaries.pop(disk).close()

    # --- Upkeep -----------------------------------------------------------------------------------------

    def sweep(self) -> None:
        self.journals.sweep(lambda: {record.name for record in self.lives.journals()})
        self._sweep_replicas()
        self.recovery.sweep()

    def check_recorded(self) -> None:
        """Raise `Refused` if the registry has lost the record of a replica, so no host would hand it over."""
        here = (it for it in self.secondaries.all_folders() if self.secondaries.has(it.name))
        lost = {it.name for it in here if (it.path / COUNTED).exists()}
        if lost and lost - self.lives.witnesses(self.node) - {it.replica for it in self.lives.journals()}:
            raise Refused(
                f"{self.node} has a replica that the registry does not know, which may be a disk's only copy",
                hint="it goes to the trash within three minutes; then repeat luc cluster leave",
            )

    def _drop_deleted_seals(self) -> set[str]:
        """Returns the replicas that must stay open, to merge their layers."""
        chains, merging = self.secondaries.idle_chains(), set()
        for record in (it for it in (self.lives.journals() if chains else ()) if it.replica in chains):
            chain, records = chains[record.replica], self._blobs.records
            with suppress(LucError, NoObject), records.surely():  # the next sweep tries again
                names = {f"names/{seal_image(seal)}": seal for seal in chain.lasting}
                deleted = {names[key] for key in names.keys() - objects_of(records.home, [*names])}
                if deleted:  # the seal that the store ends with proves that the replica is not older
                    deleted.discard(Catalogue(self._blobs).resolve(record.vm).version.seal)
                if deleted or not all(it.is_boundary for it in chain.entries[:-1]):
                    with self.secondaries.visited(record.replica) as (mirror, _):
                        for seal in deleted:
                            mirror.seals.drop(seal)
                    merging.add(record.replica)
        return merging

    def _sweep_replicas(self) -> None:
        secondaries, merging = self.secondaries, self._drop_deleted_seals()
        for replica in secondaries.sweep(
            lambda: {record.replica for record in self.lives.journals()}, merging
        ):
            if replica in self.lives.witnesses(self.node):
                secondaries.drop_idle(replica)
                continue
            log.warning(
                "the registry has lost the record of the replica %s, so it goes to the trash", replica
            )
            try:
                self._move_to_trash(replica)
            except (LucError, NoObject, OSError) as error:
                log.error("the replica %s stays where it is: %s", replica, error)
        if secondaries.gone:
            secondaries.gone = False
            try:
                # In this order: a replica is there before its witness.
                self.lives.drop_witnesses(self.node, self.lives.witnesses(self.node) - secondaries.ids())
            except LucError:
                secondaries.gone = True
                raise

    def close(self) -> None:
        self._closing.set()
        if self._thread.ident:
            self._thread.join()
        self.secondaries.close()

    def _run(self) -> None:
        while not self._closing.wait(SWEEP_S):
            try:
                self.sweep()
            except (LucError, OSError) as error:
                log.warning("old replicas were not deleted: %s", error)
