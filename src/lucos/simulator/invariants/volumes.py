"""Invariants of volumes, checked against the data on the simulated hosts and in the store.

Guests write through `VolumeInvariants.write`, which numbers each write.
The test declares the owner's requests.
Volume records are read only to learn what is registered, never to locate data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Any

from lucos.actors.disks import Verb
from lucos.environments.records.checkpoints import CHECKPOINTS, locate
from lucos.hypervisors.simulated.disks import TORN, HostDisk
from lucos.hypervisors.simulated.host import Disk, Domain
from lucos.model import VeCheckpoint, VmState
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.volume import TRASH_SUFFIX, seal_of, sealed
from lucos.simulator.cells import SimulatedCell
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.ves import Fail
from lucos.volumes.generation_ids import ZERO_SHARE
from lucos.volumes.lineage import Lineage, Volume
from lucos.volumes.records import VOLUMES

Writes = frozenset[int]


class VolumeInvariants:
    """Checks after each event that changes a disk, an image, a volume's record, or where VMs run.

    9. Flushed data is in its volume, in the trash, deleted by its owner, or on permanently lost hosts. No VM
    continues without that data, unless its VE file or a command allows it. Then its generation ID changes.
    10. A volume has one writer. So no VM runs twice, and no data disk has two VMs.
    Part of 9: a sealed checkpoint has two copies when it is recorded, if another host accepts replicas.
    It keeps one until its hosts are lost.

    `latest` has the data of each volume's last writer, and `began` the data that this writer started with.
    """

    def __init__(self, cluster: SimulatedCluster, fail: Fail, cell: SimulatedCell | None = None) -> None:
        """Check the volumes of `cell`, by default the first cell."""
        cell = cell or cluster.cells[0]
        self._registry = cell.registry
        self._cluster = cluster
        self._store, self._disks = cell.storage.store, cell.storage.disks
        self._fail = fail
        self.lineages: dict[str, Lineage] = {}
        self.latest: dict[str, Disk] = {}
        self.began: dict[str, Writes] = {}
        self.troubled_s = -inf
        """The end of the last fault. Only a fault lets a VM that does not wait for its host lose writes."""
        self.records_lost = False
        """The registry was rolled back, so the trash may hold images that no record names."""
        self.crowded = False
        """Free space has been low, so the data for `luc trash restore ve` may have been deleted."""
        self._began_s: dict[str, float] = {}
        self._shares: dict[str, str] = {}  # volume -> the generation share of its last writer
        self._owed: dict[int, str] = {}  # write -> its volume's name
        self._given_up: set[int] = set()
        self._deleted: set[str] = set()  # ids
        self._trashed_s: dict[str, float] = {}  # id -> when the volume entered the trash
        self._allowed: dict[str, bool] = {}  # volume -> whether only for its next writer
        self._twice: set[str] = set()  # volumes that an unfinished command may also roll back
        self._promised: dict[str, Writes] = {}
        self._checkpoints: dict[str, VeCheckpoint] = {}
        self._seen_seals: set[str] = set()
        self._changes = -1
        cell.registry.on_write.append(self._record_changed)
        cluster.fleet.on_run.append(self._run_changed)
        cluster.simulation.after_each.append(self.check)

    # --- What guests and owners do --------------------------------------------------------------------

    def write(self, disk: HostDisk) -> int:
        """The guest writes and flushes. Returns the write's number, or 0 if it cannot now."""
        number = self._disks.write(disk)
        if number and not disk.fresh:
            self._owed[number] = disk.volume
        return number

    def in_use(self) -> Iterator[tuple[Domain, HostDisk]]:
        """The disks of the VMs that run."""
        for host, disks in self._disks.on.items():
            for disk in disks.values():
                if (domain := host.domains.get(disk.vm)) and domain.state is VmState.RUNNING:
                    yield domain, disk

    def allow(self, names: Iterable[str]) -> None:
        """Allow these volumes one rollback by a command, which may take effect long after it failed."""
        for name in names:
            if self._allowed.get(name) is False:
                self._twice.add(name)
            self._allowed[name] = False
            self._promised.pop(name, None)

    def done(self, names: Iterable[str]) -> None:
        """Note that the rollback succeeded. Its allowance now covers only a writer yet to start."""
        running = {disk.volume for _, disk in self.in_use()}
        for name in self._allowed.keys() & names:
            self._allowed[name] = True
            self._twice.discard(name)
            if name in running:
                del self._allowed[name]

    def is_settled(self, name: str) -> bool:
        """Whether the volume must continue with its `latest` data."""
        return name in self.latest and name not in self._allowed

    def owed(self, writes: Writes) -> Writes:
        return writes.intersection(self._owed)

    def promise(self, name: str, writes: Writes) -> None:
        """The volume's next writer must begin with exactly these writes."""
        self._promised[name] = writes

    def rename(self, new_name: Callable[[str], str]) -> None:
        """A rename is committed: these volumes must continue under their new names."""
        tables: tuple[dict[str, Any], ...] = (
            self.latest,
            self.began,
            self._began_s,
            self._shares,
            self._allowed,
            self._promised,
        )
        names = {name: new_name(name) for table in tables for name in table if new_name(name) != name}
        for table in tables:
            moved = {new: table.pop(old) for old, new in names.items() if old in table}
            for new in names.values():
                table.pop(new, None)
            table.update(moved)
        self._twice = {*map(new_name, self._twice)}

    def delete(self, volume_ids: Iterable[str]) -> None:
        """The owner deletes these volumes by name."""
        self._deleted.update(volume_ids)
        self._changes = -1
        self.check()

    def give_up(self, writes: Iterable[int]) -> None:
        """The owner deletes these writes in another way, as by reverting a data disk."""
        self._given_up.update(writes)

    # --- What is looked at ----------------------------------------------------------------------------

    def _record_changed(self, key: str) -> None:
        if CHECKPOINTS.owns(key):
            self._checkpoints.pop(key, None)
            if (found := self._registry.records.get(key)) and not CHECKPOINTS.value(found).void:
                self._checkpoints[key] = CHECKPOINTS.value(found)
            self._changes = -1
        if key.startswith(VOLUMES.prefix):
            name, record = key.split("/")[1], self._registry.records.get(key)
            self._note_given_up()
            self.lineages.pop(name, None)
            if record:
                lineage = self.lineages[name] = VOLUMES.value(record)
                for volume in lineage.volumes:
                    if volume.state is VolumeState.ASIDE:
                        self._trashed_s.setdefault(volume.id, self._cluster.simulation.now_s)
                    elif not volume.why and not self.records_lost:
                        self._trashed_s.pop(volume.id, None)
            self._changes = -1

    def _run_changed(self, _domain: Domain) -> None:
        self._changes = -1

    def check(self) -> None:
        if self._changes != self._store.changes:
            self._changes = self._store.changes
            self._check_writers()
            self._check_kept()
            self._check_seals()

    def copies_of(self, reference: str) -> dict[str, Disk]:
        """The data of a checkpoint's disk by host. The store, which survives the loss of a host, is ""."""
        if version := self._store.find(reference):
            return {"": version.data}
        seal, disks = seal_of(reference), (it for each in self._disks.on.values() for it in each.values())
        found = {it.host.name: it.seals[seal].data for it in disks if seal in it.seals}
        replicas = (it for it in self._store.replicas.values() if seal in it.seals)
        return found | {it.host.name: it.seals[seal].data for it in replicas}

    def sealed_disks(self) -> Iterator[str]:
        """The sealed disks of the checkpoints that users see."""
        for checkpoint in () if self.records_lost else self._checkpoints.values():
            yield from filter(seal_of, locate(checkpoint, self.lineages).values())

    def survives_a_loss(self, reference: str) -> bool:
        copies = self.copies_of(reference)
        return "" in copies or len(copies) > 1

    def _check_seals(self) -> None:
        for reference in self.sealed_disks():
            new = seal_of(reference) not in self._seen_seals
            self._seen_seals.add(seal_of(reference))
            calm = self.troubled_s < self._cluster.simulation.now_s - 60.0 and len(self._disks.hosts) > 1
            if new and any(
                seal_of(reference) in it.uncopied for each in self.lineages.values() for it in each.volumes
            ):
                takers = {it.name for it in self._disks.hosts if it.up} - self._disks.leaving
                calm = calm and bool(takers - self.copies_of(reference).keys())
            if not (self.survives_a_loss(reference) if new and calm else self.copies_of(reference)):
                self._fail(9, f"the checkpoint {reference} is only on {[*self.copies_of(reference)]}")

    def _check_writers(self) -> None:
        for text in self._cluster.fleet.broken:
            self._fail(10, text)
        writers: dict[str, HostDisk] = {}
        for domain, disk in self.in_use():
            name = disk.volume
            if (other := writers.setdefault(name, disk)) is not disk:
                both = f"{other.vm} on {other.host.name} and {disk.vm} on {disk.host.name}"
                self._fail(10, f"{both} write to {name}")
            if self.latest.get(name) is not disk.data:
                self._check_beginning(domain, disk)

    def _check_beginning(self, domain: Domain, disk: HostDisk) -> None:
        name, writes, spec = disk.volume, disk.data.writes, domain.spec
        before, promised = self.latest.get(name), self._promised.pop(name, None)
        missing = (before.writes - writes) & self._owed.keys() if before else set()
        risks = spec.leased and not spec.waits_for_host and spec.durability != REPLICATED
        by_file = disk.fresh or (risks and self.troubled_s >= self._began_s.get(name, inf))
        place = f"{disk.vm} runs on {disk.host.name}, and {name}"
        if TORN in writes:
            self._fail(9, f"{place} is partly reverted")
        if missing and not (by_file or name in self._allowed):
            self._fail(9, f"{place} lacks the writes {sorted(missing)}")
        volume = self.lineages[name].current if name in self.lineages else None
        share = volume.generation_share if volume else ""
        if missing and share and share == self._shares.get(name) and not self.records_lost:
            self._fail(9, f"{place} went back in time with the same generation ID")
        self._shares[name] = share if share != ZERO_SHARE else ""
        if promised is not None and promised != writes and not disk.fresh:
            self._fail(9, f"{place} has the writes {sorted(writes)} instead of {sorted(promised)}")
        if missing and name in self._twice:
            self._twice.remove(name)
        elif missing or self._allowed.get(name):
            self._allowed.pop(name, None)
        self.latest[name], self.began[name] = disk.data, writes
        self._began_s[name] = self._cluster.simulation.now_s

    def _check_kept(self) -> None:
        missing = set(self._owed)
        for disks in self._disks.on.values():  # includes hosts that are off or permanently lost
            for disk in disks.values():
                missing -= disk.data.writes - disk.lacking
        for replica in self._store.replicas.values():
            missing -= replica.data.writes
        for name, image in self._store.images.items():
            if not missing.isdisjoint(image.latest.data.writes) and self._is_on_record(name):
                missing -= image.latest.data.writes
        for lineage in self.lineages.values() if missing else ():
            missing = missing.difference(*map(self._sealed_writes, lineage.volumes))
        if missing:
            self._note_given_up()
        for number in sorted(missing):
            name = self._owed.pop(number)
            if number not in self._given_up:
                self._fail(9, f"the write {number} to {name} is nowhere: lost are {sorted(missing)}")

    def _sealed_writes(self, volume: Volume) -> set[int]:
        """The writes of the seal that stands for the volume's disk."""
        seal = volume.snapshot or volume.reverting
        copies = self.copies_of(sealed(volume.id, seal)).values() if seal else ()
        return {write for copy in copies for write in copy.writes}

    def _is_on_record(self, image: str) -> bool:
        if self.records_lost or not image.endswith(TRASH_SUFFIX):
            return True
        for lineage in self.lineages.values():
            if any(v.image == image and v.state is not VolumeState.DELETED for v in lineage.trash):
                return True
            if any(
                task.verb in (Verb.RENAME, Verb.REVERT) and task.source == image for task in lineage.tasks
            ):
                return True
        return False

    def _note_given_up(self) -> None:
        """Record the writes that exist only in volumes that may now be deleted."""
        for lineage in self.lineages.values():
            if deletable := [volume for volume in lineage.trash if self._may_delete(volume)]:
                others = [
                    v for v in lineage.volumes if v not in deletable and v.state is not VolumeState.DELETED
                ]
                self._given_up |= self.writes_of(lineage, deletable) - self.writes_of(
                    lineage, others, own=True
                )

    def _may_delete(self, volume: Volume) -> bool:
        kept_s = self._cluster.simulation.now_s - self._trashed_s.get(volume.id, inf)
        crowded = volume.undoable and self.crowded
        return volume.id in self._deleted or crowded or kept_s >= self._cluster.volumes.limit_s(volume)

    def writes_of(self, lineage: Lineage, volumes: Iterable[Volume], *, own: bool = False) -> set[int]:
        """The writes that these volumes hold, on hosts and in the store.

        The copies that a migration leaves share a name. With `own`, only the volumes' own hosts count.
        """
        found: set[int] = set()
        for volume in volumes:
            found |= self._sealed_writes(volume)
            if own and volume.reverting:
                continue
            image = lineage.image_of(volume)
            coming = [task.source for task in lineage.tasks if task.image == image and task.source]
            for name in coming[-1:] if coming and not volume.why else (image, *coming):
                version, replica = self._store.find(name), self._store.replicas.get(name)
                if own and replica and replica.asynchronous and volume.hosts:
                    replica = None  # its next update overwrites what a restore has moved to the trash
                found.update(*(each.data.writes for each in (version, replica) if each))
            for host, disks in self._disks.on.items():
                for disk in (disks[d] for d in (volume.disk, volume.former) if d in disks):
                    if not own or host.name in volume.hosts:
                        found |= disk.data.writes
                    elif host.name in volume.removed and not volume.hosts:
                        found |= disk.data.writes - disk.lacking
        return found
