"""The record of a volume name: the current volume with that name, and its predecessors in the trash.

They share one record, because a compare-and-swap covers only one record. All changes are pure functions.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from enum import StrEnum
from functools import reduce
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.actors.cargo import Cargo
from lucos.actors.disks import BEHIND, ImageTask, LocalDisk, Verb
from lucos.model.lifecycle import VolumeState, after_volume_event
from lucos.model.vm.boot_disk import BootSettings
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import TRASH_SUFFIX, Token, memory_seal, seal_image, sealed
from lucos.volumes.handover import Handover, check_not_given


class Why(StrEnum):
    """Why a volume is in the trash."""

    RM = "rm"
    RESTORE = "restore"
    LOST = "lost"
    REPLACED = "replaced"
    ORPHAN = "orphan"


class Seal(msgspec.Struct, frozen=True, omit_defaults=True):
    """The volume's data at a checkpoint; see `volumes.seals`. The disks of `hosts` had it at the last report.

    `replica`: the host whose replica had it then. `pending`: its checkpoint may not be recorded.
    `temporary`: a backup reads it on its host. `parked`: its checkpoint went to the trash with its VE.
    `abandoned`: the volume has since started from the store.
    `head`: it has no checkpoint, but is the result of a revert. The next checkpoint or revert deletes it.
    `number`: its version number in the volume's image. Seals made beside a host of 0.4.0 have none.
    `standalone`: it is a snapshot of a data disk, without a checkpoint.
    `outdated`: its VM has stopped since, and the store may lack the state of that stop.
    `copy_of`: the state in another site that it was copied from.
    `damaged`: a scrub has marked it, as of the last report.
    """

    id: str
    hosts: tuple[str, ...] = ()
    replica: str = ""
    pending: bool = False
    temporary: bool = False
    parked: bool = False
    abandoned: bool = False
    head: bool = False
    number: int = 0
    standalone: bool = False
    outdated: bool = False
    copy_of: str = ""
    damaged: bool = False

    @property
    def is_lasting(self) -> bool:
        """Whether its host must keep it at two copies. A checkpoint makes the first copy itself."""
        return not self.temporary and (bool(self.replica) or not self.pending)

    def without_host(self, node: str) -> Seal:
        hosts = tuple(host for host in self.hosts if host != node)
        return replace(self, hosts=hosts, replica="" if self.replica == node else self.replica)


class Volume(msgspec.Struct, frozen=True, omit_defaults=True):
    """A volume. `hosts` may hold the only copy of some data, in the local `disk`. The last host writes.

    `former`: the disk's name before its VM restarted, until the host has renamed the disk.
    `partial`: an unlisted host may hold part of the data.
    `removed`: removed hosts that held the volume. The store keeps the base images of their disks.
    `version`: the latest image version known to contain a complete disk.
    `origin`: the image or version that the volume was last reset to. `begun`: a VM has used it since.
    `fresh`, `leased`, `replicated`: the settings of its VM.
    `asynchronous`: its VM is unreplicated, and a replica keeps its last stop and its seals.
    It is also `replicated` from that replica's sync until the next start.
    `stale_replica`: after that start, the host that was last known to have that replica.
    `asleep`: the VM is suspended, and the store has all of the data.
    `slept`: the seals that were made while its VM was suspended, until the disk may change.
    `maybe_slept`: the same after `luc cluster recover`, until its host confirms that.
    `replica`: the host whose copy was in sync at the writer's last report. Kept if the writer is removed.
    `heir`: the disk name reserved for the replica, once a host has tried to promote it.
    `other_site`: the disk was promoted without a start, and its next replica belongs on another site.
    `spare`: the disk uploaded last. Its host caches it for the next start, while there is free space.
    `unsaved_bytes`: the approximate amount not yet uploaded at the last report.
    `came_from`: the site that its VM migrated from, until the store has the data, if `durability` asks.
    `generation_share`: see `volumes.generation_ids`.
    `seals`: those of its checkpoints, oldest first. They stay here when its disk goes to the trash.
    `uncopied`: the seals that no other host has taken yet. A memory volume lists the seal that it belongs to.
    `held_seals`: the seals that its disk had at the last report, whichever volume they belong to.
    `trashed_as`: its `why` and `undo` until a restore took it from the trash, for the data that this reverts.
    `backed_up`: a backup has read its disk on a host since that disk was last stored.
    `reverting`: the seal whose data the disk is getting. Until then the disk is inconsistent.
    `recovering`: its disk has left the trash, and is not yet the writer in the store. Nothing may use it.

    In the trash: `why` is the reason, `undo` the key of the undo record, and `kept_s` the time spent there.
    With an `heir`, the `undo` is for the disk that the promotion supersedes.
    `stored`: the volume has an image. `warned`: an event has announced its expiry.
    `wanted`: a command has recently waited to recover it. `departed`: its VM migrated to another site.
    `span`: the id of the spanning VE whose next migration to this site may reuse the volume's blocks.
    `cargo`: it is being copied from another site, and neither a VM nor a checkpoint here has it yet.
    `exchanged_with`: `SITE/VE` of its last migration. That site's transfers may reuse its blocks.
    `boot`: it was a boot disk until its VM got another one, and the VM had these settings.
    `twin_of`: the id of the volume whose seals it keeps a second copy of.
    `twin_disk`: the name under which its replica becomes such a twin.
    `moving`: the name that its disk gets on another host; see `volumes.moves`.
    `twinning`: that move leaves the former disk behind as a twin.
    `snapshot`: the seal that has its data, on the disk that was reverted, until the volume is `stored`.
    """

    id: str
    state: VolumeState
    disk: str = ""
    former: str = ""
    hosts: tuple[str, ...] = ()
    partial: bool = False
    removed: tuple[str, ...] = ()
    version: int = 0
    origin: str = ""
    begun: bool = False
    fresh: bool = False
    leased: bool = False
    replicated: bool = False
    replica: str = ""
    heir: str = ""
    spare: str = ""
    asleep: bool = False
    unsaved_bytes: int = 0
    came_from: str = ""
    why: Why | None = None
    undo: str = ""
    kept_s: float = 0.0
    stored: bool = False
    warned: bool = False
    wanted: bool = False
    departed: bool = False
    span: str = ""
    seals: tuple[Seal, ...] = ()
    backed_up: bool = False
    reverting: str = ""
    snapshot: str = ""
    other_site: bool = False
    recovering: bool = False
    asynchronous: bool = False
    stale_replica: str = ""
    moving: str = ""
    twinning: bool = False
    twin_of: str = ""
    twin_disk: str = ""
    held_seals: tuple[str, ...] = ()
    trashed_as: tuple[Why, str] | None = None
    slept: tuple[str, ...] = ()
    maybe_slept: tuple[str, ...] = ()
    uncopied: tuple[str, ...] = ()
    cargo: Cargo | None = None
    exchanged_with: str = ""
    boot: BootSettings | None = None
    generation_share: str = ""

    @property
    def image(self) -> str:
        """The name of the volume's image while the volume is in the trash."""
        return self.id + TRASH_SUFFIX

    @property
    def undoable(self) -> bool:
        return self.why in (Why.RM, Why.RESTORE)

    @property
    def is_unexpected(self) -> bool:
        """Whether users should hear that the volume is in the trash."""
        return not (self.undoable or self.departed or self.cargo or self.boot)

    @property
    def awaits_vm(self) -> bool:
        """Whether it is the copy on which a VM that migrates from another site will arrive."""
        return bool(self.cargo and self.cargo.current) and self.why is Why.REPLACED and self.is_trashed_whole

    @property
    def is_closed(self) -> bool:
        """Whether its VM has ended, and one host has all of its disk."""
        return (
            self.state is VolumeState.CLOSED and len(self.hosts) == 1 and not (self.partial or self.removed)
        )

    @property
    def is_trashed_whole(self) -> bool:
        """Whether it is in the trash, and one host has all of its disk."""
        unsure = self.partial or self.removed or self.former or self.reverting
        return self.state is VolumeState.ASIDE and len(self.hosts) == 1 and not unsure

    @property
    def last_seal(self) -> str:
        """The id of the newest seal, unless the volume has continued without it."""
        seals = [seal for seal in self.seals if not (seal.temporary or seal.pending or seal.abandoned)]
        return seals[-1].id if seals and self.hosts else ""

    @property
    def has_local_seals(self) -> bool:
        return any({*seal.hosts} & {*self.hosts} for seal in self.seals if not seal.temporary)

    @property
    def has_unsealed_stop(self) -> bool:
        """Whether its VM runs, and only the asynchronous replica has the state of its last stop."""
        covered = any(seal.id == self.last_seal and not seal.outdated for seal in self.seals)
        return self.asynchronous and self.state is VolumeState.OPEN and not (self.asleep or covered)

    @property
    def sleep_seals(self) -> tuple[str, ...]:
        return tuple(seal.id for seal in self.seals if seal.id in self.slept)

    @property
    def complete_replica(self) -> str:
        """The host whose replica has all flushed data. An asynchronous one has that of a suspended VM."""
        if any(map(self.has_stale_copy, self.slept)):
            return self.stale_replica
        return self.replica if self.replicated else ""

    @property
    def uncopied_revert(self) -> str:
        """The seal of the last revert's result, until the asynchronous replica is known to have it."""
        heads = (it.id for it in self.seals if it.head and self.stale_replica and not it.abandoned)
        return next((seal for seal in heads if not self.has_stale_copy(seal)), "")

    def has_stale_copy(self, seal: str) -> bool:
        """Whether the asynchronous replica had the seal at the last probe, on another host."""
        is_apart = self.stale_replica not in ("", *self.hosts)
        return is_apart and any((it.id, it.replica) == (seal, self.stale_replica) for it in self.seals)

    def hosts_of(self, seal: str) -> tuple[str, ...]:
        return next((it.hosts for it in self.seals if it.id == seal), self.hosts)

    def stopped(self) -> Volume:
        """The volume once its VM is known to have ended."""
        if self.state is VolumeState.CLOSED:
            return self
        return self.after("open").after("close", seals=tuple(replace(it, outdated=True) for it in self.seals))

    def is_among(self, disks: Container[str]) -> bool:
        """A disk that is being reverted always counts, as its replica must not be committed."""
        return bool(self.reverting) or (bool(self.hosts) and self.disk in disks)

    def after(self, event: str, **fields: Any) -> Volume:
        return replace(self, state=after_volume_event(self.state, event), **fields)

    def off_hosts(self, event: str, **fields: Any) -> Volume:
        """The volume after an event that leaves it on no host."""
        gone: dict[str, Any] = {"disk": "", "former": "", "hosts": (), "partial": False, "unsaved_bytes": 0}
        # A replica outlasts a host that is lost, and may have been promoted meanwhile.
        gone["replica"] = self.replica if event == "lose" else ""
        gone["stale_replica"] = self.stale_replica if event == "lose" else ""
        gone["slept"] = self.slept if event in ("lose", "store") else ()
        gone["heir"] = self.heir if event in ("lose", "untrack") else ""
        gone["undo"] = self.undo if self.why or gone["heir"] else ""
        gone["reverting"] = self.reverting if event == "lose" else ""
        gone["recovering"] = self.recovering and event == "lose"
        gone["trashed_as"] = None
        return self.after(event, **gone | {"spare": "", "moving": "", "maybe_slept": ()} | fields)

    def is_offered(self, node: str, disk: LocalDisk) -> bool:
        """Whether another host has recorded a VM start with this disk, but has not taken the disk over yet.

        The takeover takes two requests: one renames the disk, and one takes it.
        """
        untaken = bool(self.former) and disk.disk in (self.former, self.disk) and disk.ended and not disk.left
        return untaken and self.state is VolumeState.OPEN and node in self.hosts[:-1]


class Lineage(msgspec.Struct, frozen=True, omit_defaults=True):
    """All volumes of one `name`, which is a VM's id or `NAME+disk`.

    Volume ids and disk names derive from the random `seed` and `epoch`. `trash` also lists
    deleted volumes until their hosts have dropped them. `tasks` is the queue of pending changes to the store.
    Any host may run them. `handover` is set if the VM migrates, or has migrated, to another site.
    """

    name: str
    seed: str
    epoch: int = 0
    current: Volume | None = None
    trash: tuple[Volume, ...] = msgspec.field(default=(), name="aside")
    tasks: tuple[ImageTask, ...] = ()
    handover: Handover | None = None

    @property
    def volumes(self) -> tuple[Volume, ...]:
        return (self.current, *self.trash) if self.current else self.trash

    @property
    def seals(self) -> dict[str, Seal]:
        return {seal.id: seal for volume in self.volumes for seal in volume.seals}

    @property
    def busy(self) -> bool:
        """Whether a pending task changes or copies the image of this name. The image is then not writable."""
        return any(
            task.verb is not Verb.REMOVE and not (task.verb is Verb.COPY and "@" in task.source)
            for task in self.tasks
        )

    @property
    def spare(self) -> Volume | None:
        """The deleted volume that stands for the `spare` disk of the current one."""
        if self.current is None or not self.current.spare:
            return None
        deleted = (volume for volume in self.trash if volume.state is VolumeState.DELETED)
        return next((volume for volume in deleted if volume.disk == self.current.spare), None)

    def leftovers(self, span: str) -> dict[str, str]:
        """By host: the best disk that an earlier stay or an aborted arrival has left in the trash."""
        kept = (v for v in self.trash if v.span == span and v.hosts and v.state is not VolumeState.DELETED)
        best_last = sorted(kept, key=lambda v: (v.departed, v.departed or v.unsaved_bytes.bit_length()))
        return {
            volume.hosts[-1]: volume.disk for volume in [v for v in self.trash if v.awaits_vm] or best_last
        }

    def find(self, volume_id: str) -> Volume | None:
        return next((volume for volume in self.volumes if volume.id == volume_id), None)

    def of_disk(self, disk: str, node: str) -> Volume | None:
        """The volume that a disk on `node` belongs to."""
        mine = (v for v in self.volumes if node in v.hosts and disk in (v.disk, v.former))
        return next(mine, None) or next((v for v in self.volumes if v.disk == disk), None)

    def holders(self, seal: str) -> list[Volume]:
        """The volumes whose disks have the seal, the current one first."""
        kept = (it for it in self.volumes if it.hosts and it.state is not VolumeState.DELETED)
        return [it for it in kept if seal in it.held_seals]

    def _trashed_seals(self, volume: Volume) -> list[Seal]:
        """The seals that the volume's disk has, and the current disk lacks."""
        seals = (it for it in self.seals.values() if volume in self.holders(it.id) and not it.pending)
        return [it for it in seals if self.holders(it.id)[0].why]

    def dependents(self, volume: Volume) -> list[Volume]:
        """The other volumes that need this disk in the trash, or the twins that are deleted with it."""
        disks = (it for it in self.trash if volume.id in (it.id, it.twin_of))
        seals = [seal for disk in disks for seal in self._trashed_seals(disk)]
        return [
            owner
            for owner in self.volumes
            if owner.id != volume.id
            and any(it in seals and not (it.parked and owner in self.holders(it.id)) for it in owner.seals)
        ]

    def _copies(self, volume: Volume) -> list[set[str]]:
        """The hosts of each checkpoint that a disk in the trash keeps."""
        snapshots = {it.snapshot for it in self.trash}
        seals = (it for it in self._trashed_seals(volume) if not (it.parked or it.head or it.id in snapshots))
        return [{it.hosts[-1] for it in self.holders(seal.id)} for seal in seals]

    def twin_hosts(self, volume: Volume) -> set[str]:
        """The other hosts that have checkpoints of a disk in the trash."""
        return set[str]().union(*self._copies(volume)) - {*volume.hosts}

    def degraded_hosts(self, volume: Volume, reachable: Container[str]) -> set[str]:
        """The hosts of those checkpoints of a disk in the trash that lack two reachable copies."""
        degraded = (hosts for hosts in self._copies(volume) if sum(it in reachable for it in hosts) <= 1)
        return set[str]().union(*degraded)

    def disk_on(self, volume: Volume, node: str) -> str:
        """The disk on `node` in which the volume takes space, or ""."""
        is_layer = volume.snapshot and any(node in seal.hosts for seal in volume.seals)
        holder = self.current if is_layer and self.current else volume
        return holder.disk if node in holder.hosts else ""

    def image_of(self, volume: Volume) -> str:
        return volume.image if volume.why else self.name

    def disk_name(self, salt: int = 0) -> str:
        """The name for the next new disk."""
        return Token(self.seed, self.epoch + 1).name(salt)

    # --- Building blocks ----------------------------------------------------------------------------

    def put(self, volume: Volume) -> Lineage:
        """Replace the volume that has the same id."""
        if self.current and self.current.id == volume.id:
            return replace(self, current=volume)
        return replace(self, trash=tuple(volume if each.id == volume.id else each for each in self.trash))

    def add(self, state: VolumeState, **fields: Any) -> Lineage:
        """Add a new volume: to the trash if it has a `why`, else as the current volume."""
        epoch = self.epoch + 1
        volume_id = blake2b(f"{self.seed} {epoch}".encode(), digest_size=6).hexdigest()
        volume = Volume(volume_id, state, **fields)
        if volume.why:
            return replace(self, epoch=epoch, trash=(*self.trash, volume))
        return replace(self, epoch=epoch, current=volume)

    def queue(
        self, verb: Verb, image: str, source: str = "", unless: str = "", held: bool = False
    ) -> Lineage:
        task = ImageTask(verb, image, source, self.disk_name(), unless, held)
        return replace(self, epoch=self.epoch + 1, tasks=(*self.tasks, task))

    def with_seals(self, edit: Callable[[Seal], Seal | None]) -> Lineage:
        """Replace each seal, or remove it if `edit` returns None."""
        lineage = self
        for volume in (volume for volume in self.volumes if volume.seals):
            lineage = lineage.put(replace(volume, seals=tuple(filter(None, map(edit, volume.seals)))))
        return lineage

    def without_seal_images(self, before: Lineage) -> Lineage:
        """Queue the removal of the images of the seals that this record has lost since `before`."""
        lineage = self
        for seal in sorted(before.seals.keys() - self.seals.keys()):
            lineage = lineage.queue(Verb.REMOVE, seal_image(seal))
        return lineage

    def with_uncopied(self, seal: str = "") -> Lineage:
        """Add `seal` to `uncopied`, and remove those that are copied, uploaded or deleted."""
        if not ((volume := self.current) and (seal or volume.uncopied)):
            return self
        parts: dict[str, Seal | Volume] = {memory_seal(self.name): volume, **self.seals}
        single = {key for key, it in parts.items() if key and (it.hosts or volume.removed) and not it.replica}
        single -= {it.id for each in self.trash for it in self._trashed_seals(each)}  # these get a twin
        return self.with_current(uncopied=tuple(sorted({*volume.uncopied, seal} & single)))

    def _without(self, task: ImageTask) -> Lineage:
        return replace(self, tasks=tuple(each for each in self.tasks if each != task))

    def tidy(self) -> Lineage:
        """Drop the trash entries that have no data left."""
        awaited = {task.image for task in self.tasks}
        trashed = tuple(
            v for v in self.trash if v.hosts or v.stored or v.removed or v.snapshot or v.image in awaited
        )
        return self if len(trashed) == len(self.trash) else replace(self, trash=trashed)

    # --- Events of the volume that has the name ---------------------------------------------------------

    def claimed(self) -> Lineage:
        """Keep the VM in this site: abort its hand-over, or raise `Refused` if that is committed."""
        check_not_given(self.name, self.handover)
        return replace(self, handover=None) if self.handover else self

    def rewound(self) -> Lineage:
        """Record that the volume may go back in time, so that its VM gets a new generation ID."""
        return self.with_current(generation_share="")

    def fork(
        self, why: Why, source: str = "", undo: str = "", unless: str = "", held: Container[str] = ()
    ) -> Lineage:
        """Put the volume's current data in the trash: its hosts' disk, and a copy of the image `source`.

        The `held` disks were just seen complete on their hosts, so their replicas need no upload.
        """
        volume = self.current
        if volume is None or volume.fresh:
            return self
        if volume.reverting:  # its data is in the trash already
            return self.add(VolumeState.DELETED, disk=volume.disk, hosts=volume.hosts, why=why)
        kept = ("disk", "former", "hosts", "partial", "removed", "unsaved_bytes", "held_seals")
        fields = {field: getattr(volume, field) for field in kept if volume.hosts or volume.removed}
        lineage = self.add(after_volume_event(volume.state, "set aside"), why=why, undo=undo, **fields)
        lineage = lineage.rewound()
        if not source:
            return lineage
        lineage = lineage._with_twin(held)
        return lineage.queue(Verb.COPY, lineage.trash[-1].image, source, unless, volume.is_among(held))

    def _with_twin(self, held: Container[str]) -> Lineage:
        """Keep the replica of the newest disk in the trash, if checkpoints need its `held` seals."""
        if not any(it.id in held and not it.parked for it in self.seals.values()):
            return self
        lineage = self.put(replace(self.trash[-1], twin_disk=self.disk_name()))
        return lineage.queue(Verb.PROMOTE, self.name, BEHIND)

    def revert(self, source: str, why: Why, undo: str = "", held: Container[str] = ()) -> Lineage:
        """Revert the volume to `source`, and move its old data to the trash. No VM may be using it."""
        lineage = self.fork(why, self.name, undo, held=held) if self.current else self.add(VolumeState.STORED)
        assert lineage.current
        changes = {"origin": source, "begun": False, "asleep": False, "removed": (), "version": 0}
        volume = lineage.current.off_hosts("revert", came_from="", asynchronous=False, **changes)
        return lineage.put(volume).queue(Verb.REVERT, self.name, source)

    def with_snapshot(self, seal: str, why: Why, undo: str) -> Lineage:
        """Put the volume's data in the trash as this seal, which must be its newest."""
        assert self.current
        moved, size_bytes = replace(self.seals[seal], pending=False), self.current.unsaved_bytes
        why, undo = self.current.trashed_as or (why, undo)
        lineage = self.with_seals(lambda it: None if it.id == seal else it).with_current(trashed_as=None)
        return lineage.rewound().add(
            VolumeState.ASIDE, why=why, undo=undo, snapshot=seal, seals=(moved,), unsaved_bytes=size_bytes
        )

    def reverted(self, disk: str, seal: str, *, done: bool) -> Lineage:
        """End a disk's revert. If it is not `done`, the disk lacks the seal, and the store takes over."""
        for volume in (it for it in self.volumes if (it.disk, it.reverting) == (disk, seal)):
            if done or volume.why:
                return self.put(replace(volume, reverting=""))
            return self.revert(sealed(self.name, seal), Why.REPLACED)
        return self

    def with_heir(self) -> Lineage:
        """Reserve a disk name for the replica before promotion, so that its host can recognise the disk."""
        lineage = self if self.current else self.add(VolumeState.UNTRACKED)
        assert lineage.current
        if lineage.current.heir:
            return lineage
        return replace(
            lineage.put(replace(lineage.current, heir=lineage.disk_name())), epoch=lineage.epoch + 1
        )

    def promoted(self, heir: str, node: str) -> Lineage:
        """Make the replica on `node` the volume's disk. The former disk moves to the trash."""
        volume = self.current
        if volume is None or volume.heir != heir:
            return self
        lineage = self.fork(Why.LOST, undo=volume.undo) if volume.hosts or volume.removed else self
        kept = {field: getattr(volume, field) for field in ("unsaved_bytes", "reverting", "slept")}
        volume = volume.off_hosts("open", disk=heir, hosts=(node,), removed=(), begun=True, asleep=False)
        return lineage.put(volume.after("close", **kept))

    def with_current(self, **fields: Any) -> Lineage:
        """Change fields of the current volume, unless that is missing or fresh."""
        return self.put(replace(self.current, **fields)) if self.current and not self.current.fresh else self

    def with_stale_replica(self, disk: str, host: str, seals: Container[str] = ()) -> Lineage:
        """Record the `host` and `seals` of a running disk's asynchronous replica."""
        volume = self.current
        if not (volume and not volume.replicated and (volume.disk, volume.state) == (disk, VolumeState.OPEN)):
            return self
        lineage = self.with_seals(lambda it: replace(it, replica=host) if it.id in seals else it)
        return lineage.with_current(asynchronous=True, stale_replica=host)

    def committed(self, disk: str) -> Lineage:
        """Record that the store has newer data than a running disk's last stop. Only seals need a replica."""
        volume = self.current
        if not (volume and (volume.disk, volume.state) == (disk, VolumeState.OPEN)):
            return self
        lineage = self.with_seals(lambda it: replace(it, outdated=False))
        return (
            lineage if volume.has_local_seals else lineage.with_current(asynchronous=False, stale_replica="")
        )

    def lasting_seals(self, disk: LocalDisk) -> list[str]:
        seals = filter(None, map(self.seals.get, disk.seals))
        return [it.id for it in seals if it.is_lasting or (self.current and it.id in self.current.uncopied)]

    def without_version(self) -> Lineage:
        """Invalidate cached copies before the image changes, so that none is used during a store outage."""
        return self.put(replace(self.current, version=0, spare="")).rewound() if self.current else self

    def retire(
        self, why: Why, undo: str = "", held: Container[str] = (), boot: BootSettings | None = None
    ) -> Lineage:
        """Move the volume and its versions to the trash, which frees the name. No VM may be using it."""
        if (volume := self.rewound().current) is None:
            return self
        if volume.fresh:
            volume = volume.off_hosts("revert")
        undo = "" if any(it.undo == undo for it in self.trash) else undo  # that disk is newer
        volume = volume.after(
            "set aside", why=why, undo=undo, kept_s=0.0, warned=False, wanted=False, boot=boot
        )
        lineage = replace(self, current=None, trash=(*self.trash, volume))._with_twin(held)
        return lineage.queue(Verb.RENAME, volume.image, self.name, held=volume.is_among(held))

    # --- Events of any volume ---------------------------------------------------------------------------

    def recover(self, volume: Volume, why: Why, held: Container[str] = ()) -> Lineage:
        """Recover a volume from the trash as the current volume. It must be in the store."""
        if self.current or volume.removed:  # keep the trash entry for the disk on a removed host
            return self.revert(volume.image, why, held=held)
        back = volume.off_hosts("recover", why=None, undo="", stored=False, begun=True, departed=False)
        back = replace(back, span="", twin_of="", cargo=None)
        others = tuple(each for each in self.trash if each.id != volume.id)
        return replace(self, current=back, trash=others).queue(Verb.RENAME, self.name, volume.image)

    def can_recover_in_place(self, volume: Volume) -> bool:
        """Whether one host has all of a volume in the trash, and nothing needs its data in the store."""
        if not volume.is_trashed_whole or volume.span or self.handover:
            return False
        if volume.boot:  # it returns with its own image
            return True
        if self.current is None:
            return volume.why is Why.RM or (volume.why is Why.ORPHAN and bool(volume.undo))
        # A failover from the store would bring the replaced data back.
        return (
            volume.why is not Why.ORPHAN
            and not self.current.fresh
            and not (self.current.leased and (self.current.asynchronous or not self.current.replicated))
        )

    def recover_in_place(
        self, volume: Volume, held: Container[str], why: Why = Why.REPLACED, undo: str = ""
    ) -> Lineage:
        """Like `recover`, but the disk stays on its host, which gives it a name that is not fenced.

        Its twins stay until they expire, as the disk has no replica yet.
        """
        if self.current:
            lineage = self._deleted(replace(volume, hosts=())).fork(why, self.name, undo, held=held)
        else:
            lineage = self.recover(volume, why)
        assert lineage.current
        back = lineage.current.off_hosts(
            "open",
            disk=lineage.disk_name(),
            former=volume.disk,
            hosts=volume.hosts,
            removed=(),
            unsaved_bytes=volume.unsaved_bytes,
            begun=True,
            asleep=False,
            replicated=False,  # else a failover would take the store's older data for complete
            recovering=True,
            held_seals=volume.held_seals,
            seals=tuple(
                replace(it, parked=False, abandoned=it.abandoned or bool(self.current))
                for it in lineage.current.seals
            ),
        )
        return replace(lineage.put(back.after("close")), epoch=lineage.epoch + 1)

    def recover_seal(self, seal: str, holder: Volume, undo: str, held: Container[str]) -> Lineage:
        """Make the seal's volume the current one, with the disk of `holder` from the trash."""
        owner = next(it for it in self.volumes if self.seals[seal] in it.seals)
        if not owner.why:
            first = not any(it.undo == undo for it in self.trash)
            lineage = self.recover_in_place(holder, held, Why.RESTORE, undo if first else "")
        else:
            lineage = self.retire(Why.RESTORE, undo, held)
            if owner != holder:  # it returns first, and leaves its own disk in the trash
                state = VolumeState.CLOSED if owner.hosts else VolumeState.LOST
                lineage = lineage.recover(replace(owner, state=VolumeState.ASIDE, removed=()), owner.why)
                lineage = lineage.put(replace(owner, state=state, why=None, undo="", stored=False))
            lineage = lineage.recover_in_place(holder, (), owner.why, owner.undo)
        return lineage.with_current(trashed_as=(holder.why, holder.undo))

    def with_moving(self, volume_id: str, *, on: bool, twin: bool = False) -> Lineage:
        """Begin, continue or give up the move of a volume in the trash."""
        if not ((volume := self.find(volume_id)) and volume.is_trashed_whole):
            return self
        moving = (volume.moving or self.disk_name()) if on else ""
        twinning = twin and (volume.twinning or not volume.moving)  # a drain goes first
        return replace(self.put(replace(volume, moving=moving, twinning=twinning)), epoch=self.epoch + 1)

    def moved(self, volume: Volume, node: str) -> Lineage:
        """Record that `node` has the copy of a volume in the trash. Its former disk may then be dropped."""
        lineage = self.put(replace(volume, disk=volume.moving, hosts=(node,), moving=""))
        if volume.twinning:
            twin_of = volume.twin_of or volume.id
            return lineage.add(
                VolumeState.ASIDE,
                disk=volume.disk,
                hosts=volume.hosts,
                why=Why.RM,
                twin_of=twin_of,
                held_seals=volume.held_seals,
            )
        return lineage.add(VolumeState.DELETED, disk=volume.disk, hosts=volume.hosts, why=Why.REPLACED)

    def stored(self, volume: Volume, disk: str, version: int) -> Lineage:
        """Record that a volume's disk is fully uploaded. Its hosts may then drop the disk."""
        spare = disk if volume.is_closed else ""
        safe = volume.off_hosts("store", version=version, stored=bool(volume.why), removed=(), spare=spare)
        safe = replace(safe, came_from="", backed_up=False, asynchronous=False)
        return self.put(safe).add(VolumeState.DELETED, disk=disk, hosts=volume.hosts, why=Why.REPLACED)

    def is_spare(self, volume: Volume) -> bool:
        """Whether this entry is only the disk that the current volume has left after its upload."""
        spare = self.current.spare if self.current else ""
        return bool(spare) and (volume.state, volume.disk) == (VolumeState.DELETED, spare)

    def delete(self, volume: Volume) -> Lineage:
        """Delete a volume from the trash, with its twins. This is the only way to delete data."""
        twins = (it for it in self.trash if it.twin_of == volume.id)
        return reduce(Lineage.delete, twins, self._deleted(volume))

    def _deleted(self, volume: Volume) -> Lineage:
        lineage = self.put(
            volume.after("delete", stored=False, removed=(), seals=(), snapshot="", reverting="")
        )
        return lineage.queue(Verb.REMOVE, volume.image)

    def left_by(self, volume: Volume, node: str) -> Lineage:
        """Record that `node` has no disk of the volume: the disk never arrived, migrated, or was dropped."""
        hosts = tuple(host for host in volume.hosts if host != node)
        if hosts or volume.state in (VolumeState.DELETED, VolumeState.UNTRACKED):
            return self.put(replace(volume, hosts=hosts))
        # The host may be making the disk still, after its agent has restarted. So its name stays.
        return self.put(volume.off_hosts("lose" if volume.removed else "store", disk=volume.disk))

    def without_host(self, node: str) -> Lineage:
        """Record the removal of a host. If the host rejoins with a disk, the disk is recognised by name."""
        lineage = self
        if self.current and self.current.replica == node:
            lineage = self.put(replace(self.current, replica=""))
        if self.current and self.current.stale_replica == node:
            lineage = lineage.with_current(stale_replica="")
        for volume in lineage.volumes:
            if node in volume.hosts:
                counts = not (volume.fresh or volume.state is VolumeState.DELETED)
                marked = replace(volume, removed=(*volume.removed, node)) if counts else volume
                # The host to which it has moved may still lack what this one had.
                marked = replace(marked, partial=True) if node != volume.hosts[-1] else marked
                lineage = lineage.left_by(marked, node)
        return lineage.with_seals(lambda seal: seal.without_host(node))

    def done(self, task: ImageTask, version: int) -> Lineage:
        """The store has carried out a task, after which its image has this `version`."""
        if task not in self.tasks:
            return self
        lineage = self._without(task)
        for volume in () if task.verb is Verb.PROMOTE else lineage.volumes:
            if lineage.image_of(volume) == task.image and volume.state is not VolumeState.DELETED:
                copied = volume.snapshot and version
                after = replace(volume, snapshot="", seals=(), unsaved_bytes=0) if copied else volume
                lineage = lineage.put(replace(after, version=version, stored=bool(version and volume.why)))
        return lineage

    def failed(self, task: ImageTask) -> Lineage:
        """Record that a revert's source is missing.

        The volume is marked lost, so no VM uses it by accident.
        """
        if task not in self.tasks:
            return self
        lineage, volume = self._without(task), self.current
        if volume and volume.state is VolumeState.STORED and volume.origin == task.source:
            return lineage.put(volume.after("lose", origin="", begun=True, replicated=False))
        return lineage


def display_name(name: str) -> str:
    """Format a volume's name for a message."""
    if memory_seal(name):
        return f"the saved memory {name}"
    return f"the disk {name.removesuffix(OF_DISK)}" if name.endswith(OF_DISK) else f"the disk of {name}"
