"""Simulates the disk services of the fleet's hosts, by the rules of `actors.disks`.

A VM that was added with `SimulatedFleet.place` has no simulated disks, and costs nothing here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from functools import partial
from itertools import count, takewhile
from random import Random

import msgspec
from msgspec.structs import replace

from lucos.actors.disks import (
    Attachment,
    CloneDisk,
    LocalDisk,
    ReleaseSeal,
    RepairDisk,
    RevertDisk,
    ScrubStatus,
    SealDisk,
    TakeDisk,
)
from lucos.actors.ports import LAST, LEFT
from lucos.common.errors import (
    AlreadyExists,
    Busy,
    LucError,
    OperationFailed,
    Refused,
    UnknownObject,
    Unreachable,
)
from lucos.disks.replicas.choice import PEERS_MAX, Policy, Rank, candidates, rank, shortlist, wanted_peer
from lucos.hypervisors.simulated import registry_load
from lucos.hypervisors.simulated.guests import Guests
from lucos.hypervisors.simulated.host import Disk, Domain, FleetSettings, Host
from lucos.hypervisors.simulated.progress import OnProgress, Then
from lucos.hypervisors.simulated.store import IN_POOL, Instant, Replica, Store, Version, Writer
from lucos.images.peer import Peer
from lucos.model import VmSpec, VmState
from lucos.model.vm.data_disk import DataDisk
from lucos.model.vm.durability import HOST, REPLICATED, every_s
from lucos.model.vm.volume import TRASH_SUFFIX, is_later, may_commit, seal_image, seal_of

STEP_S = 5.0
"""The interval at which a long copy reports progress and detects faults."""
SIZE_BYTES = 1 << 30
REVERT_S = 2.0
TORN = -1
"""The only write on a disk that is partly reverted."""


class Superseded(Refused):
    """A disk may not commit, because the store records another disk as the volume's writer."""


class _Rebuild(msgspec.Struct, eq=False):
    host: Host
    done_s: float


class HostDisk(msgspec.Struct, eq=False):
    """A disk on `host`, with the fields of `LocalDisk`. `saved` is the data that it last had in the store.

    After a migration, the unsaved writes (`lacking`) stay on `source` until `lacking_mib` have been fetched.
    `turn` is incremented to abort its uploads. `rebuild` is the copy that will become its next `replica`. An
    `arriving` disk that is `precopied` is complete at switchover. `attach_s` is the time of its registry
    requests since it was attached.
    """

    host: Host
    name: str
    volume: str
    data: Disk
    saved: Disk
    vm: str = ""
    leased: bool = False
    fresh: bool = False
    durability: str = HOST
    ended: bool = False
    served: bool = True
    arriving: bool = False
    left: bool = False
    untold: bool = False
    source: HostDisk | None = None
    lacking: frozenset[int] = frozenset()
    lacking_mib: float = 0.0
    dropped: bool = False
    progress: str = ""
    turn: int = 0
    replica: Replica | None = None
    rebuild: _Rebuild | None = None
    other_site: bool = False
    trash_image: str = ""  # see `RepairDisk.image`
    replica_host: str = ""  # see `Policy.host`
    precopied: bool = False
    cargo_token: str = ""
    attach_s: float = 0.0
    seals: dict[str, Version] = {}
    temporary_seals: frozenset[str] = frozenset()
    scrub: ScrubStatus = ScrubStatus()
    damage: str = ""  # what the next scrub finds
    sent: Disk | None = None  # the last uploaded seal, whose chunks the store deduplicates
    repair_turns: tuple[int, int] | None = None  # its `turn` and its host's at the last `RepairDisk`

    @property
    def image(self) -> str:
        """The name under which the store records its replica."""
        return self.trash_image or self.volume

    @property
    def unsaved_mib(self) -> int:
        return max(len(self.data.writes ^ self.saved.writes), abs(self.data.written - self.saved.written))

    @property
    def lasting_seals(self) -> dict[str, Version]:
        return {seal: it for seal, it in self.seals.items() if seal not in self.temporary_seals}

    @property
    def local_mib(self) -> int:
        """The local space in use. Only unsaved writes count, as simulated guests read nothing."""
        return max(self.unsaved_mib - round(self.lacking_mib if self.source else 0.0), 0)

    @property
    def replicated(self) -> bool:
        return self.durability == REPLICATED and not self.fresh

    @property
    def replicating(self) -> bool:
        return (self.replicated and bool(self.vm)) or self.repair_turns == (self.turn, self.host.turns)


class _AttachPlan(msgspec.Struct, frozen=True):
    """A validated plan to attach a disk. It continues the disk `former`, if that is set."""

    name: str
    volume: str
    data: Disk
    former: HostDisk | None = None


class Disks:
    """The simulated disks of the `hosts` of one store. `on` maps each host to its disks by name.

    `full` names the hosts whose drives are nearly full. `drive_mib` has drive sizes; hosts without an entry
    report no free space figure. Hosts in `leaving` accept no replica. In a fraction `late_share` of
    migrations, the disks are copied after the switchover, as after a link failure.
    """

    def __init__(self, guests: Guests, store: Store, settings: FleetSettings) -> None:
        self._guests = guests
        self._simulation = guests.simulation
        self._store = store
        self._settings = settings
        self.hosts: list[Host] = []
        self._damaged: set[str] = set()  # seals, with all their copies
        self.on: dict[Host, dict[str, HostDisk]] = {}
        self.full: set[str] = set()
        self.drive_mib: dict[str, int] = {}
        self.leaving: set[str] = set()
        self.late_share = 0.0
        self._random = Random(0)
        self._copies: dict[tuple[Host, str], Version] = {}  # cached images, for store outages
        self._replicated: dict[HostDisk, None] = {}
        self._fetching: dict[HostDisk, None] = {}  # disks whose fetch waits for an unreachable source
        self._timed: set[HostDisk] = set()
        self._numbers, self._writes = count(1), count(1)
        store.promoted = self._promote
        network = self._simulation.network
        network.listeners.append(network.scoped(lambda: (host.name for host in self.hosts), self.poll))

    def of(self, domain: Domain) -> Sequence[HostDisk]:
        disks = self.on.get(domain.host)
        return [disk for disk in disks.values() if disk.vm == domain.spec.id] if disks else ()

    def write(self, disk: HostDisk) -> int:
        """The guest writes 1 MiB and flushes. Returns the number of that write, or 0 if its flush waits."""
        domain = disk.host.domains.get(disk.vm)
        if domain is None or domain.state is not VmState.RUNNING:
            return 0
        if not (self._replica_takes_writes(disk) or self._fall_behind(disk)):
            return 0
        number = next(self._writes)
        disk.data.writes |= {number}
        disk.data.written += 1
        self._store.changes += 1
        return number

    def overwrite(self, disk: HostDisk, data: Disk) -> None:
        """Write and flush the content that another cell sends. Raises `Unreachable`."""
        if not (self._replica_takes_writes(disk) or self._fall_behind(disk)):
            raise Unreachable(f"{disk.host.name} cannot flush {disk.volume}")
        disk.data.written, disk.data.writes = data.written, data.writes
        self._store.changes += 1

    def wipe(self, host: Host) -> None:
        """Lose all disks of a host, as when it is installed anew."""
        for disk in list(self.on.get(host, {}).values()):
            self._delete(disk)
        self._store.drop_replicas(host.name)
        self.leaving.discard(host.name)

    def poll(self) -> None:
        """Resume copies and replace replicas after a host or link has failed or recovered."""
        for disk in list(self._fetching):
            del self._fetching[disk]
            self._fetch(disk)
        for disk in list(self._replicated):
            if disk.replicating:
                self._protect(disk)
            else:
                del self._replicated[disk]

    def upkeep(self) -> Iterator[float]:
        """For `Simulation.follow`: the registry requests of idle disk services."""
        pause_s = registry_load.poll_pause_s(min(len(self.hosts) - 1, PEERS_MAX))
        for turn in count(1):
            yield self._simulation.now_s + pause_s
            for host in self.hosts:
                if host.up:
                    self._store.ask_registry(host, 1)
            if turn % round(registry_load.RECHECK_S / pause_s) == 0:
                for disk in self._replicated:
                    if disk.vm and disk.host.up and self._is_in_sync(disk):
                        self._store.ask_registry(disk.host, registry_load.CHECK_REPLICA)

    # --- Attach and detach ----------------------------------------------------------------------------

    def begin(self, domain: Domain, spec: VmSpec, image: str, volumes: Mapping[str, Attachment]) -> float:
        """Put a VM on its host, with the disks of `spec`. Raises a `LucError`, and then changes nothing.

        Returns the seconds of the registry requests that precede the guest's first flush.
        """
        host = domain.host
        first = self._plan(host, spec, spec.id, image, spec.image, volumes)
        others = [self._plan_data(host, spec, disk, volumes) for disk in spec.disks]
        self._guests.admit(domain)
        domain.disk = self._begin(host, spec, first).data
        domain.image = domain.disk.image
        if spec.disks:
            disks = (self._attach(host, spec, *each) for each in zip(spec.disks, others, strict=True))
            domain.spec = replace(domain.spec, disks=tuple(disks))
        return sum(disk.attach_s for disk in self.of(domain))

    def create_stopped(self, host: Host, spec: VmSpec, volumes: Mapping[str, Attachment]) -> None:
        first = self._plan(host, spec, spec.id, LEFT, spec.image, volumes)
        for plan in (first, *(self._plan_data(host, spec, disk, volumes) for disk in spec.disks)):
            self._end(self._begin(host, spec, plan))

    def copy_memory(self, host: Host, spec: VmSpec, name: str, how: Attachment, *, save: bool) -> None:
        holder = spec.for_memory(name, replicated=how.replicated)
        disk = self._begin(host, holder, self._plan(host, holder, name, LEFT, "", {name: how}))
        try:
            if save:  # the time of the copy has passed already
                self.overwrite(disk, replace(disk.data, written=1))
            elif not disk.data.written:
                raise OperationFailed("the saved memory is incomplete")
        finally:
            self._end(disk)

    def change(self, domain: Domain, spec: VmSpec, volumes: Mapping[str, Attachment]) -> VmSpec:
        """Attach and detach data disks to match `spec`. Returns it with the names of their disks."""
        host, had = domain.host, {disk.name: disk.life for disk in domain.spec.disks}
        plans = {d.name: self._plan_data(host, spec, d, volumes) for d in spec.disks if d.name not in had}
        kept = {spec.id, *(disk.kept for disk in spec.disks)}
        for disk in self.of(domain):
            if disk.volume in kept:
                self._describe(disk, spec)
            else:
                self._end(disk)
        disks = (
            replace(d, life=had[d.name]) if d.name in had else self._attach(host, spec, d, plans[d.name])
            for d in spec.disks
        )
        return replace(spec, disks=tuple(disks))

    def _plan_data(
        self, host: Host, spec: VmSpec, disk: DataDisk, volumes: Mapping[str, Attachment]
    ) -> _AttachPlan:
        return self._plan(host, spec, disk.kept, disk.life if "@" in disk.life else LEFT, disk.image, volumes)

    def _attach(self, host: Host, spec: VmSpec, disk: DataDisk, plan: _AttachPlan) -> DataDisk:
        return replace(disk, life=self._begin(host, spec, plan).name)

    def _plan(
        self, host: Host, spec: VmSpec, volume: str, source: str, bare: str, volumes: Mapping[str, Attachment]
    ) -> _AttachPlan:
        """Plan how to attach a volume from `source`.

        The base image `bare` is used if `source` is empty or the volume has no stored image.
        """
        store, here = self._store, self.on.get(host, {})
        how = volumes.get(volume) or self._attachment(host, volume)
        if how.disk in here:
            raise AlreadyExists(f"{host.name} has a disk {how.disk} already")
        if spec.durability == REPLICATED and not spec.fresh:
            store.require(host)
        if store.answers(host) and is_later(store.writer(volume), how.disk):
            raise Refused(f"{volume} began again elsewhere")
        source = LEFT if volume in volumes and how.former and seal_of(source) else source
        if source not in (LEFT, LAST) or (spec.fresh and volume == spec.id):
            named = source not in ("", LEFT, LAST)
            return _AttachPlan(how.disk, volume, self._read(host, source if named else bare, named=named))
        if how.former:
            holder = self._guests.hosts[how.source] if how.source else host
            former = self.on.get(holder, {}).get(how.former)
            if not store.connects(host, holder):
                raise Unreachable(f"{holder.name} has {volume}, and does not answer {host.name}")
            if former is None or not former.ended or former.left or (how.source and former.source):
                raise Refused(f"{holder.name} has no ended disk {how.former} of {volume}")
            if source_disk := self._missed(former):
                raise Unreachable(f"a part of {volume} is on {source_disk.host.name}, out of reach")
            return _AttachPlan(how.disk, volume, former.data, former)
        if not store.answers(host):
            latest = self._copies.get((host, volume))
            if latest is None or latest.number < how.least or not (how.least or how.force):
                raise Unreachable(f"{host.name} has no copy of image {volume}, and the store is unreachable")
        elif store.is_open(volume) and not how.force:
            raise Refused(f"a host has newer writes to {volume} than the store", hint="try again in a moment")
        else:
            latest = store.find(volume)
            if latest is None and how.least and not how.force:
                raise Refused(f"the store has lost the image of {volume}")
        if latest and latest.data.image == IN_POOL:
            raise Refused(f"{volume} was cloned, and the image store has none of its data")
        return _AttachPlan(how.disk, volume, copy(latest.data) if latest else self._read(host, bare))

    def _attachment(self, host: Host, volume: str) -> Attachment:
        """The default attachment of a volume that the request does not mention."""
        last = self.on.get(host, {}).get(self._store.writer(volume))
        former = last.name if last and last.ended and not last.left else ""
        return Attachment(f"disk-{next(self._numbers)}", former)

    def _read(self, host: Host, image: str, *, named: bool = False) -> Disk:
        """The data of an image. Any name that no guest has written is a base image on every host."""
        if self._store.find(image) is None and not (named and "@" in image):
            return Disk(image)
        self._store.require(host)
        return replace(self._store.get(image).data, image=image)

    def _begin(self, host: Host, spec: VmSpec, plan: _AttachPlan) -> HostDisk:
        store, here, volume = self._store, self.on.setdefault(host, {}), plan.volume
        if disk := plan.former:
            del self.on[disk.host][disk.name]
            disk.name, disk.ended, disk.served, disk.progress = plan.name, False, True, ""
            disk.volume, disk.turn = volume, disk.turn + 1
            if disk.host is not host:
                self.on[disk.host][disk.name] = disk
                consumed = (
                    spec.durability != REPLICATED and self._has_replica(disk, host) and not disk.lasting_seals
                )
                disk = self._hand_over(disk, host, whole=False)
                if consumed:
                    disk.replica = None
                    del store.replicas[volume]
        else:
            disk = HostDisk(host, plan.name, volume, plan.data, copy(plan.data))
        here[disk.name] = disk
        disk.vm, disk.untold, disk.fresh = spec.id, not store.answers(host), spec.fresh and volume == spec.id
        if not disk.untold:
            store.writers[volume] = Writer(disk.name, open=not disk.fresh)
            if not plan.former:
                store.replicas.pop(volume, None)
            if not plan.former and volume in store.images:
                self._keep_copy(host, volume, store.commit(volume, disk.data, passing=True))
        requests = registry_load.REUSE if plan.former else registry_load.CREATE
        if spec.durability == REPLICATED and not (disk.fresh or plan.former or volume in store.images):
            requests += registry_load.FIRST_REPLICA - registry_load.RECORD_REPLICA
        disk.attach_s = store.ask_registry(host, requests)
        if disk.replica and spec.durability != REPLICATED:
            self._leave_behind(disk, disk.replica)
        self._describe(disk, spec)
        return disk

    def _leave_behind(self, disk: HostDisk, replica: Replica) -> None:
        replica.data, replica.in_sync, replica.asynchronous = copy(replica.data), False, True
        disk.rebuild = disk.repair_turns = None

    def _describe(self, disk: HostDisk, spec: VmSpec) -> None:
        """Apply the lease and durability settings of the VM's spec to a disk."""
        disk.leased, disk.durability, disk.other_site = spec.leased, spec.durability, spec.other_site
        disk.replica_host = ""
        self._store.changes += 1
        if disk.replicated:
            self._replicated[disk] = None
            self._protect(disk)
        elif disk.replica and not disk.replica.asynchronous and self._fall_behind(disk):
            if disk.lasting_seals:
                self._leave_behind(disk, disk.replica)
            else:
                disk.replica = None
                self._store.replicas.pop(disk.volume, None)
        if disk not in self._timed:
            self._save_later(disk)

    def end_vm(self, domain: Domain) -> None:
        for disk in self.of(domain):
            self._end(disk)

    def _end(self, disk: HostDisk) -> None:
        store = self._store
        disk.vm, disk.ended = "", not disk.arriving
        store.changes += 1
        if disk.fresh and disk.ended:
            self._delete(disk)
            if disk.host.up and store.answers(disk.host) and store.writer(disk.volume) == disk.name:
                del store.writers[disk.volume]

    def _delete(self, disk: HostDisk) -> None:
        if not disk.dropped:
            del self.on[disk.host][disk.name]
            disk.dropped = True
            disk.turn += 1
            self._store.changes += 1

    # --- Messages about single disks ------------------------------------------------------------------

    def report(self, host: Host) -> tuple[LocalDisk, ...]:
        return tuple(map(self._described, self.on.get(host, {}).values()))

    def available_bytes(self, host: Host) -> int | None:
        if host.name not in self.drive_mib:
            return None
        used_mib = sum(disk.local_mib for disk in self.on.get(host, {}).values())
        return max(self.drive_mib[host.name] - used_mib, 0) << 20

    def _described(self, disk: HostDisk) -> LocalDisk:
        domain = disk.host.domains.get(disk.vm)
        replica = disk.replica if self._is_in_sync(disk) else None
        return LocalDisk(
            disk.name,
            disk.volume,
            disk.vm,
            asleep=domain is not None and domain.state is VmState.SLEEPING,
            leased=disk.leased,
            fresh=disk.fresh,
            ended=disk.ended,
            served=disk.served,
            arriving=disk.arriving,
            left=disk.left,
            whole=disk.source is None,
            fetch_error="its former host is out of reach" if self._missed(disk) else "",
            untold=disk.untold,
            scrub=msgspec.structs.replace(
                disk.scrub, damaged_seals=tuple(it for it in disk.seals if it in self._damaged)
            ),
            restored=disk.saved.image == IN_POOL,
            replicated=disk.replicated,
            replica=replica.host.name if replica else "",
            size_bytes=max(SIZE_BYTES, disk.data.written << 20),
            unsaved_bytes=disk.unsaved_mib << 20,
            progress=disk.progress,
            local_bytes=disk.local_mib << 20,
            at_risk=self._risk(disk) if disk.replicated and not (disk.left or disk.arriving) else "",
            replica_leaves=replica is not None and replica.host.name in self.leaving,
            seals=tuple(disk.seals),
            resyncing=bool(
                (disk.seals or disk.ended or not disk.replicated) and disk.rebuild and disk.replicating
            ),
            replicated_seals=tuple(seal for seal in disk.seals if replica and seal in replica.seals),
        )

    def find(self, host: Host, name: str) -> HostDisk:
        if (disk := self.on.get(host, {}).get(name)) is None:
            raise UnknownObject(f"{host.name} has no disk {name}")
        return disk

    def close(self, host: Host, name: str) -> None:
        disk = self.find(host, name)
        if disk.vm:
            raise Refused(f"{disk.vm} has the disk {name}")
        disk.turn += 1
        disk.served, disk.progress = disk.left or disk.source is not None, ""
        self._end(disk)

    def repair(self, host: Host, order: RepairDisk) -> None:
        disk = self.find(host, order.disk)
        self._store.require(host)
        if order.image and disk.ended and not disk.left:
            if self._store.writer(order.image) != disk.name:
                self._store.commit(order.image, disk.saved)
                self._store.writers[order.image], disk.replica = Writer(disk.name, open=True), None
            disk.trash_image, disk.durability, disk.other_site = order.image, REPLICATED, False
        elif not (disk.replicated or disk.left):
            if not any(self._store.connects(host, it) for it in self.hosts if it is not host):
                raise Unreachable("no other host answers")
            self.check(disk)
            self._store.writers[disk.volume], disk.untold = Writer(disk.name, open=True), False
            disk.durability = REPLICATED if disk.ended else disk.durability
        elif disk.left or not (disk.ended or order.host) or self._store.writer(disk.volume) != disk.name:
            raise Refused(f"the disk {disk.name} is not the stopped disk of {disk.volume}")
        if order.host:
            peers = (self._peer(disk, it) for it in self.hosts if self._store.connects(host, it))
            disk.replica_host = wanted_peer(peers, host.site, Policy(disk.other_site, host=order.host)).name
        disk.served, disk.repair_turns = True, (disk.turn, host.turns)
        disk.other_site |= order.other_site
        self._replicated[disk] = None
        self._protect(disk)

    def take_stopped(self, host: Host, order: TakeDisk) -> None:
        spec = VmSpec(order.group or order.volume, "", "", durability=REPLICATED, other_site=order.other_site)
        how = Attachment(order.disk, order.former, source=order.source)
        disk = self._begin(host, spec, self._plan(host, spec, order.volume, LEFT, "", {order.volume: how}))
        self._end(disk)

    def clone(self, host: Host, order: CloneDisk) -> None:
        source = self.find(host, order.former)
        self._store.require(host)
        if not (order.seal in source.seals if order.seal else source.ended):
            raise UnknownObject(f"the disk {source.name} has no seal {order.seal}")
        if (free_bytes := self.available_bytes(host)) is not None and source.local_mib << 20 > free_bytes:
            raise Refused("its pool lacks the space for a copy")
        data = copy(source.seals[order.seal].data if order.seal else source.data)
        base = copy(source.saved) if data.same(source.saved) else replace(source.saved, image=IN_POOL)
        disk = HostDisk(host, order.disk, order.volume, data, base, ended=True, other_site=order.other_site)
        disk.durability = REPLICATED if order.replicated else HOST
        self.on[host][disk.name], self._store.writers[disk.volume] = disk, Writer(disk.name, open=True)
        self._store.add(disk.volume, base)

    def scrub(self, host: Host, name: str) -> None:
        disk = self.find(host, name)
        self._damaged = self._damaged | {*disk.seals} if disk.damage else self._damaged - {*disk.seals}
        disk.scrub = ScrubStatus(self._simulation.now_s, damage=disk.damage)

    def reclaim(self, host: Host, name: str, former: str) -> None:
        if name in self.on.get(host, {}):
            return
        disk, store = self.find(host, former), self._store
        store.require(host)
        if disk.left or not disk.ended or is_later(store.writer(disk.volume), name):
            raise Refused(f"the disk {former} cannot become that of {disk.volume}")
        self.on[host][name] = self.on[host].pop(former)
        disk.name, disk.turn, disk.replica, disk.untold = name, disk.turn + 1, None, False
        disk.trash_image = disk.replica_host = ""
        disk.data = copy(disk.data)  # no longer shared with a replica
        store.writers[disk.volume] = Writer(name, open=True)
        store.replicas.pop(disk.volume, None)
        store.changes += 1

    def relabel(self, host: Host, name: str, volume: str) -> None:
        if disk := self.on.get(host, {}).get(name):
            disk.volume, disk.turn = volume, disk.turn + 1

    def drop(self, host: Host, name: str, *, left: bool) -> None:
        if disk := self.on.get(host, {}).get(name):
            if not (disk.left or (not left and (disk.ended or disk.arriving))):
                raise Refused(f"the disk {name} on {host.name} is not {'left' if left else 'ended'}")
            if disk.lasting_seals:
                raise Refused(f"the disk {name} on {host.name} has checkpoints")
            self._delete(disk)

    def save(
        self,
        host: Host,
        name: str,
        image: str,
        tell: OnProgress,
        done: Callable[[int, LucError | None], None],
    ) -> None:
        """Handle a `StoreDisk`. `done` gets the version. Raises a `LucError` if the upload cannot start."""
        disk, store = self.find(host, name), self._store
        if not (disk.ended or disk.left):
            raise Refused(f"the disk {name} on {host.name} has not ended")
        store.require(host)
        trashed = image.endswith(TRASH_SUFFIX)
        if not trashed:
            self.check(disk)
        disk.served, disk.repair_turns = True, None

        def uploaded(error: LucError | None) -> None:
            if error or not (trashed or self._may_commit(disk)):
                done(0, error or Superseded(f"{image} began again elsewhere"))
                return
            if trashed:
                version = store.commit(image, disk.data)
            else:
                version = self.commit(disk, disk.data)
                store.writers[image] = Writer(disk.name, open=False)
                store.replicas.pop(image, None)
                disk.replica = None
            done(version.number, None)

        self.upload([disk], tell, uploaded)

    # --- Seals ----------------------------------------------------------------------------------------

    def seal(
        self, disk: HostDisk, seal: str, instant: Instant, *, temporary: bool, degraded: bool = False
    ) -> bool:
        """Seal the disk and its replica. Returns False, having done nothing, as `SealDisk` fails."""
        version = Version(0, copy(disk.data), instant.until_s, instant)
        if disk.source or not self._may_record(disk):
            return False
        if temporary:
            disk.temporary_seals |= {seal}
        elif disk.replica and self._is_in_sync(disk) and self._replica_takes_writes(disk):
            disk.replica.seals[seal] = version
        elif not (degraded and self._fall_behind(disk)):
            return False
        if disk.volume not in self._store.images:
            self._store.add(disk.volume, disk.saved, passing=True)
        disk.seals[seal] = version
        self._store.changes += 1
        return True

    def seal_stopped(self, host: Host, order: SealDisk) -> None:
        disk, now = self.find(host, order.disk), Instant(self._simulation.now_s, self._simulation.now_s)
        seal = partial(self.seal, temporary=order.temporary, degraded=order.degraded)
        if disk.left or not (disk.ended and seal(disk, order.seal, now)):
            raise Refused(f"the disk {disk.name} cannot be sealed on {host.name}")

    def revert(self, host: Host, order: RevertDisk, then: Then) -> None:
        disk, power = self.on.get(host, {}).get(order.disk), host.turns
        if disk is None or disk.left or order.seal not in disk.seals or not (disk.ended or order.dry_run):
            then(Refused(f"the disk {order.disk} cannot be reverted on {host.name}"))
            return
        if order.dry_run:
            then(None)
            return
        disk.turn += 1
        data, turn = disk.seals[order.seal].data, disk.turn

        def write(content: Disk) -> LucError | None:
            if (host.turns, disk.turn) != (power, turn) or not self._store.answers(host):
                return OperationFailed("the revert was interrupted")
            if disk.replica and self._is_in_sync(disk) and self._replica_takes_writes(disk):
                disk.replica.data = content
            elif disk.replicated and self._may_record(disk):
                self._store.replicas.pop(disk.volume, None)
                disk.replica = None
            disk.data = content
            self._store.changes += 1
            return None

        error = write(replace(data, writes=frozenset([TORN])))
        self._simulation.schedule(REVERT_S, lambda: then(error or write(copy(data))))

    def release_seal(self, host: Host, order: ReleaseSeal, tell: OnProgress, then: Then) -> None:
        disk, store, seal = self.on.get(host, {}).get(order.disk), self._store, order.seal

        def uploaded(error: LucError | None) -> None:
            if not error and disk and (version := disk.seals.get(seal)):
                disk.sent = data or disk.sent
                if order.upload and store.awaits(seal):
                    store.add(seal_image(seal), version.data, version.instant)
                    self._publish(disk, seal)
                if order.drop:
                    del disk.seals[seal]
                    if disk.replica:
                        disk.replica.seals.pop(seal, None)
                store.changes += 1
            then(error)

        needs_store = order.upload and (store.awaits(seal) or not store.answers(host))
        data = disk.seals[seal].data if disk and seal in disk.seals and needs_store else None
        if data and seal in self._damaged:
            then(Refused("a scrub has found damage in its data"))
            return
        is_duplicate = disk and data and disk.sent and data.same(disk.sent) and store.answers(host)
        self.upload([disk] if disk and data and not is_duplicate else [], tell, uploaded)

    def _publish(self, disk: HostDisk, seal: str) -> None:
        store, version = self._store, disk.seals[seal]
        if version.overtaken or disk.left or store.writer(disk.volume) != disk.name:
            return
        for earlier in takewhile(seal.__ne__, disk.seals):
            disk.seals[earlier].overtaken = True
        store.add(disk.volume, version.data, passing=True).seal = seal
        if (replica := store.replicas.get(disk.volume)) and not (replica.in_sync or seal in replica.seals):
            replica.overtaken = True

    # --- Commits --------------------------------------------------------------------------------------

    def _may_commit(self, disk: HostDisk) -> bool:
        if disk.trash_image:
            return self._store.writer(disk.image) == disk.name
        return may_commit(disk.name, self._store.writer(disk.image), untold=disk.untold)

    def check(self, disk: HostDisk) -> None:
        if not self._may_commit(disk):
            raise Superseded(f"{disk.volume} began again elsewhere: this is what it was before")

    def upload(self, disks: Sequence[HostDisk], tell: OnProgress, then: Then) -> None:
        """Simulate the upload of one host's disks to the store. Incomplete disks are awaited."""
        if not disks:
            then(None)
            return
        host, rate_mibps = disks[0].host, self._settings.upload_mibps
        total_mib, power, turns = sum(d.unsaved_mib for d in disks), host.turns, [d.turn for d in disks]

        def go_on(left_s: float) -> None:
            error: LucError | None = None
            if host.turns != power or turns != [disk.turn for disk in disks]:
                error = OperationFailed("the upload was aborted")
            elif not self._store.answers(host):
                error = Unreachable(f"the image store does not answer {host.name}")
            elif source := next(filter(None, map(self._missed, disks)), None):
                error = Unreachable(f"a part of {source.volume} is on {source.host.name}, out of reach")
            over = error or (left_s <= 0.0 and not any(disk.source for disk in disks))
            progress = "" if over else f"{max(total_mib - left_s * rate_mibps, 0):.0f} of {total_mib} MiB"
            for disk in disks:
                disk.progress = progress
            if over:
                then(error)
                return
            tell(f"storing its disk: {progress}")
            pause_s = min(left_s, STEP_S) or STEP_S
            self._simulation.schedule(pause_s, partial(go_on, max(left_s - pause_s, 0.0)))

        commits_s = self._store.ask_registry(host, registry_load.COMMIT * len(disks))
        go_on(commits_s + (total_mib / rate_mibps if rate_mibps else 0.0))

    def commit(
        self, disk: HostDisk, data: Disk, instant: Instant | None = None, *, passing: bool = False
    ) -> Version:
        """Make `data`, a state of the disk, the latest version of its image. Call `check` first."""
        store, volume = self._store, disk.volume
        version = store.add(volume, data, instant) if instant else store.commit(volume, data, passing=passing)
        if store.writer(volume) != disk.name:
            store.writers[volume] = Writer(disk.name, open=not disk.fresh)
        if (replica := store.replicas.get(volume)) and replica.data is not disk.data:
            replica.overtaken = True
        disk.saved, disk.untold = version.data, False
        for seal in disk.seals.values():
            seal.overtaken = True
        store.changes += 1
        self._keep_copy(disk.host, volume, version)
        return version

    def _keep_copy(self, host: Host, volume: str, version: Version) -> None:
        if not version.passing:
            self._copies[host, volume] = version

    def _can_commit(self, disk: HostDisk) -> bool:
        return disk.host.up and self._store.answers(disk.host) and not disk.source and self._may_commit(disk)

    def _save_later(self, disk: HostDisk) -> None:
        """Commit a disk as often as its durability asks."""
        self._timed.discard(disk)
        if disk.vm and not disk.fresh and (pause_s := every_s(disk.durability)):
            self._timed.add(disk)
            self._simulation.schedule(pause_s, partial(self._save_now, disk))

    def _save_now(self, disk: HostDisk) -> None:
        data, saved = copy(disk.data), disk.saved

        def uploaded(error: LucError | None) -> None:
            if not error and disk.vm and disk.saved is saved and self._can_commit(disk):
                self.commit(disk, data, passing=True)
            self._save_later(disk)

        self.upload([disk] if disk.vm and disk.host.up else [], lambda _: None, uploaded)

    # --- Replicas -------------------------------------------------------------------------------------

    def _is_in_sync(self, disk: HostDisk) -> bool:
        replica = disk.replica
        return replica is not None and replica.in_sync and self._store.replicas.get(disk.image) is replica

    def _replica_takes_writes(self, disk: HostDisk) -> bool:
        """Whether a flush can complete without marking the replica as out of sync in the store."""
        if disk.replica is None or not disk.replica.in_sync:
            return True
        return (
            disk.replicated and self._is_in_sync(disk) and self._store.connects(disk.host, disk.replica.host)
        )

    def _may_record(self, disk: HostDisk) -> bool:
        return disk.host.up and self._store.answers(disk.host) and self._may_commit(disk)

    def _fall_behind(self, disk: HostDisk) -> bool:
        """Mark the replica as out of sync in the store. Returns False if that cannot be recorded."""
        if not self._may_record(disk):
            return False
        if disk.replica and disk.replica.in_sync:
            disk.replica.data, disk.replica.in_sync = copy(disk.data), False
            self._store.ask_registry(disk.host, registry_load.WITHDRAW_REPLICA)
            self._store.changes += 1
        return True

    def _risk(self, disk: HostDisk) -> str:
        replica = disk.replica
        if replica and self._is_in_sync(disk) and self._store.connects(disk.host, replica.host):
            near = disk.other_site and replica.host.site == disk.host.site
            return "no host of another site answers" if near else ""
        if disk.rebuild:
            left_mib = (disk.rebuild.done_s - self._simulation.now_s) * self._settings.disk_copy_mibps
            return f"copying it to {disk.rebuild.host.name}: {left_mib:.0f} MiB left"
        return f"{replica.host.name} does not answer" if replica else "no other host answers"

    def _peer(self, disk: HostDisk, host: Host) -> Peer:
        distance_s = self._simulation.network.rtt_s(disk.host.name, host.name)
        return Peer(host.name, host.name, 0, distance_s, host.site, host.name in self.leaving)

    def _replica_host(self, disk: HostDisk, present: Sequence[Host]) -> Host | None:
        """The best reachable host of `present`, which have copies, unless another host ranks better."""
        site, policy = disk.host.site, Policy(disk.other_site, disk.vm, host=disk.replica_host)
        reaches = partial(self._store.connects, disk.host)
        ranks = {host: rank(self._peer(disk, host), site, policy) for host in filter(reaches, present)}
        if (best := min(ranks.values(), default=Rank.NONE)) > Rank.GOOD or disk.replica_host:
            peers = (self._peer(disk, host) for host in filter(reaches, self.hosts) if host is not disk.host)
            if better := candidates(shortlist(peers), site, policy, best, ()):
                return self._guests.hosts[better[0].name]
        return min(ranks, key=ranks.__getitem__, default=None)

    def _protect(self, disk: HostDisk) -> None:
        """Start rebuilding the replica, unless a suitable host already has one in sync."""
        former = disk.replica if self._store.replicas.get(disk.image) is disk.replica else None
        present = [each.host for each in (disk.rebuild, former) if each and each.host is not disk.host]
        host = self._replica_host(disk, present)
        if disk.rebuild and disk.rebuild.host is host:
            return
        disk.rebuild = None
        if host is None or disk.source or not self._may_record(disk):
            return
        mib = disk.unsaved_mib
        if former and former.host is host:
            if former.in_sync:
                return
            mib, former.consistent = abs(disk.data.written - former.data.written), former.asynchronous
        pause_s = mib / self._settings.disk_copy_mibps if self._settings.disk_copy_mibps else 0.0
        disk.rebuild = _Rebuild(host, self._simulation.now_s + pause_s)
        if pause_s:
            self._simulation.schedule(pause_s, partial(self._rebuilt, disk, disk.rebuild))
        else:
            self._rebuilt(disk, disk.rebuild)

    def _rebuilt(self, disk: HostDisk, rebuild: _Rebuild) -> None:
        store = self._store
        if disk.rebuild is not rebuild:
            return
        disk.rebuild = None
        if disk.replicating and self._may_record(disk) and store.connects(disk.host, rebuild.host):
            store.writers[disk.image], disk.untold = Writer(disk.name, open=True), False
            disk.replica = store.replicas[disk.image] = Replica(
                rebuild.host, disk.data, seals=disk.lasting_seals
            )
            if not disk.replicated:
                self._leave_behind(disk, disk.replica)
            disk.attach_s += store.ask_registry(disk.host, registry_load.RECORD_REPLICA)
            store.changes += 1

    def _promote(self, volume: str, replica: Replica, name: str) -> None:
        latest = self._store.find(volume)
        saved = latest.data if latest else Disk(replica.data.image)
        data = replica.data if replica.is_usable(behind=True) else saved
        disk = HostDisk(replica.host, name, volume, copy(data), saved, ended=True, seals={**replica.seals})
        disk.durability = REPLICATED
        self.on.setdefault(replica.host, {})[name] = disk

    # --- Live migration -------------------------------------------------------------------------------

    def check_move(self, leaving: Domain, destination: Host) -> None:
        """Raise a `LucError` unless the VM's disks can go to that host now."""
        for disk in self.of(leaving):
            there, source = self.on.get(destination, {}).get(disk.name), disk.source
            while source and source.host is not destination:
                source = source.source
            if source or (there and (there.seals or not (there.arriving or there.left))):
                raise Busy(f"{destination.name} still has a part of {disk.volume}", hint="try again soon")
            if disk.replicated:
                self._store.require(leaving.host)
                self._store.require(destination)

    def announce(self, leaving: Domain, destination: Host) -> float:
        """Create the VM's incoming disks on the destination.

        Returns the seconds that their pre-copy takes.
        """
        disks, rate_mibps, total_mib = self.of(leaving), self._settings.disk_copy_mibps, 0
        late = bool(disks and self.late_share) and self._random.random() < self.late_share
        for disk in disks:
            there, empty = self.on.setdefault(destination, {}), Disk(disk.data.image)
            if disk.name in there:
                self._delete(there[disk.name])
            new = HostDisk(
                destination, disk.name, disk.volume, empty, empty, disk.vm, disk.leased, disk.fresh
            )
            there[disk.name] = new
            new.arriving, new.precopied = True, not (late or disk.source)
            if new.precopied and not self._has_replica(disk, destination):
                total_mib += disk.unsaved_mib
            self._store.changes += 1
        return total_mib / rate_mibps if rate_mibps else 0.0

    def abandon(self, arriving: Domain) -> None:
        """Release the incoming disks of a migration that failed during their pre-copy."""
        for disk in self.of(arriving):
            if disk.arriving:
                self._end(disk)

    def take_over(self, leaving: Domain, arriving: Domain) -> None:
        """Transfer disk ownership at switchover. The source then serves only the data not yet copied."""
        for old in self.of(leaving):
            announced = self.on[arriving.host].get(old.name)
            if announced:
                self._delete(announced)
            new = self._hand_over(old, arriving.host, whole=announced is not None and announced.precopied)
            self._describe(new, arriving.spec)

    def _has_replica(self, disk: HostDisk, host: Host) -> bool:
        return disk.replica is not None and disk.replica.host is host and self._is_in_sync(disk)

    def _hand_over(self, old: HostDisk, host: Host, *, whole: bool) -> HostDisk:
        new = self.on[host][old.name] = replace(old, host=host, source=old, progress="", rebuild=None)
        if old.replica and self._has_replica(old, host) and not old.source:
            old.replica.host, whole = old.host, True
        elif whole and old.lasting_seals and not old.replicated and old.replica and old.replica.host is host:
            old.replica.host, old.replica.data = old.host, copy(old.data)
        new.repair_turns = None
        new.seals, old.seals = (old.lasting_seals, {}) if whole else ({}, old.lasting_seals)
        old.data, old.vm, old.left, old.replica = copy(old.data), "", True, None
        old.turn += 1
        self._store.ask_registry(host, registry_load.HAND_OVER)
        if whole:
            new.source = None
            self._delete(old)
        else:
            new.lacking, new.lacking_mib = old.data.writes - old.saved.writes, old.unsaved_mib
            self._fetch(new)
        return new

    def _missed(self, disk: HostDisk) -> HostDisk | None:
        """The unreachable or deleted source copy that keeps a disk from completing, if any."""
        source = disk.source
        if source is None or source.dropped or not self._store.connects(disk.host, source.host):
            return source
        return self._missed(source)

    def _fetch(self, disk: HostDisk, fetched_mib: float = 0.0) -> None:
        """Fetch a disk's missing data while its source is reachable, then delete the source copy."""
        source, rate_mibps = disk.source, self._settings.disk_copy_mibps
        if source is None or disk.dropped:
            return
        if self._missed(disk):
            self._fetching[disk] = None
            return
        disk.lacking_mib -= fetched_mib
        if source.source or (rate_mibps and disk.lacking_mib > 0.0):
            step_mib = max(min(disk.lacking_mib, STEP_S * rate_mibps), 0.0)
            pause_s = step_mib / rate_mibps if step_mib else STEP_S
            self._simulation.schedule(pause_s, partial(self._fetch, disk, step_mib))
            return
        disk.source, disk.lacking = None, frozenset()
        disk.seals, source.seals = source.seals, {}
        if disk.seals and self._may_record(disk) and (not disk.replica or disk.replica.host is disk.host):
            disk.replica = Replica(source.host, source.data, seals=disk.lasting_seals)
            disk.replica.in_sync, disk.replica.asynchronous = False, not disk.replicated
            self._store.replicas[disk.volume] = disk.replica
        self._delete(source)
        if disk.vm and disk.replicated:
            self._protect(disk)
