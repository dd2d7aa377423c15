"""Updates volume records from a host's disk report, and derives the host's action for each disk."""

from __future__ import annotations

from collections.abc import Container, Sequence
from enum import Enum
from functools import partial

from msgspec.structs import replace

from lucos.actors.disks import LocalDisk, StoredImage
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import NAMELESS, token_of
from lucos.volumes.lineage import Lineage, Seal, Volume, Why


class Duty(Enum):
    """What a host must do with one of its disks."""

    NOTHING = "nothing"
    END_VM = "end the VM that has it"
    CLOSE = "close it"
    REST = "keep it for its VM's next start"
    STORE = "bring it to the store"
    DROP = "delete it"
    RELEASE = "delete it, as long as it is left"
    ASK = "ask the host to which it moved"


def is_doubtful(disk: LocalDisk) -> bool:
    """Whether one report cannot classify this disk: a migration or a VM start may be in progress."""
    return disk.left or disk.untold or not (disk.ended or disk.vm)


def unknown_disks(lineage: Lineage, node: str, disks: Sequence[LocalDisk]) -> set[LocalDisk]:
    """The disks that this record neither lists nor has created. Other records or the store may know them."""
    return {
        disk
        for disk in disks
        if not (disk.fresh or disk.arriving or lineage.of_disk(disk.disk, node) or _epoch(lineage, disk))
    }


def reported(
    lineage: Lineage,
    node: str,
    disks: Sequence[LocalDisk],
    lasting: Container[str],
    image: StoredImage | None,
) -> Lineage:
    """The record after `node` has reported all its `disks` of that name.

    The `lasting` disks had the same ambiguous state in an earlier report. `unknown_disks` need the `image`.
    """
    names = {disk.disk for disk in disks}
    if lineage.current and lineage.current.heir in names:  # the promotion is not recorded yet
        lineage = lineage.promoted(lineage.current.heir, node)
    for volume in lineage.trash:
        if any(disk.disk == volume.moving and disk.is_at_rest for disk in disks):
            lineage = lineage.moved(volume, node)
    for volume in lineage.volumes:
        if node in volume.hosts and names.isdisjoint((volume.disk, volume.former)):
            lineage = lineage.left_by(volume, node)
    for disk in disks:
        known = lineage.of_disk(disk.disk, node)
        is_arriving = disk.arriving or any(it.moving == disk.disk for it in lineage.trash)
        if is_arriving or (known and known.is_offered(node, disk)):
            continue
        if known and disk.left and known.why is Why.LOST and node not in known.hosts:
            known = None  # another link of a chain of moves has this name, and may lack what this copy has
        if known is None:
            lineage = _unknown(lineage, node, disk, disk.disk in lasting, image)
        elif not disk.left:
            lineage = lineage.put(_held(known, node, disk))
        elif known.why and not known.hosts and node in known.removed:
            lineage = lineage.put(replace(known, hosts=(node,), kept_s=0.0, warned=False))
        elif known.hosts == (node,) and known.why:
            lineage = lineage.put(known.after("close") if known.state is VolumeState.STRANDED else known)
        elif known.hosts == (node,) and disk.disk in lasting:
            # The host that took it over is gone. This copy is as the disk was then.
            lineage = lineage.fork(Why.LOST).put(known.off_hosts("lose", disk=known.disk))
    for disk in disks:
        lineage = _with_damage(_with_held_seals(lineage, node, disk), node, disk)
    held = {volume.disk for volume in lineage.trash if node in volume.hosts}
    for volume in lineage.trash:  # two may have waited for one disk of a removed host
        if node in volume.removed and not volume.hosts and volume.disk in held:
            lineage = lineage.put(replace(volume, removed=tuple(n for n in volume.removed if n != node)))
    stale = lineage.current.stale_replica if lineage.current else ""
    return lineage.with_seals(partial(_located, node, disks, held, stale))


def _with_held_seals(lineage: Lineage, node: str, disk: LocalDisk) -> Lineage:
    volume = lineage.of_disk(disk.disk, node)
    if not (volume and volume.hosts == (node,)) or disk.unavailable:
        return lineage
    seals = filter(None, map(lineage.seals.get, disk.seals))
    lineage = lineage.put(replace(volume, held_seals=tuple(it.id for it in seals if not it.temporary)))
    if volume.why or not disk.whole:
        return lineage
    return lineage.with_seals(lambda it: it if it.id in disk.seals else replace(it, replica=""))


def _with_damage(lineage: Lineage, node: str, disk: LocalDisk) -> Lineage:
    """The current disk decides for its seals. For the others, one damaged copy is enough."""
    if not (disk.scrub and disk.seals) or disk.left:
        return lineage
    current, damaged = lineage.current, {*disk.scrub.damaged_seals}
    if current and lineage.of_disk(disk.disk, node) is current:
        decided = {*disk.seals}
    else:
        decided = damaged.difference(current.held_seals if current else ())
    return lineage.with_seals(lambda it: replace(it, damaged=it.id in damaged) if it.id in decided else it)


def _located(node: str, disks: Sequence[LocalDisk], trashed: Container[str], stale: str, seal: Seal) -> Seal:
    mine = [disk for disk in disks if seal.id in disk.seals]
    if not mine and any(disk.unavailable for disk in disks):
        return seal
    if not mine:
        seal = replace(seal, replica="") if seal.hosts == (node,) else seal
        return replace(seal, hosts=tuple(host for host in seal.hosts if host != node))
    current = [disk for disk in mine if disk.disk not in trashed]
    known = seal.replica if seal.replica == stale or (not current and {*seal.hosts} - {node}) else ""
    replica = next((disk.replica for disk in current if seal.id in disk.replicated_seals), known)
    return replace(seal, hosts=tuple(sorted({*seal.hosts, node})), replica=replica)


def duty(lineage: Lineage, node: str, disk: LocalDisk, *, lasting: bool, wanted: bool) -> Duty:
    """The action that the record requires for a disk. An unused disk leaves the host only if `wanted`."""
    volume = lineage.of_disk(disk.disk, node)
    if disk.arriving:
        return Duty.DROP if lasting and not disk.vm else Duty.NOTHING
    if disk.vm and not disk.left:
        return Duty.END_VM if volume and volume.why else Duty.NOTHING
    if disk.fresh and disk.left and not (volume and volume.hosts):
        # Its VM has ended before the copy did. Earlier releases put no fresh disk on record.
        return Duty.RELEASE if lasting and token_of(disk.disk) else Duty.NOTHING
    if volume is None:
        return Duty.CLOSE if lasting and disk.fresh and not (disk.ended or disk.left) else Duty.NOTHING
    if not (disk.ended or disk.left):
        if not lasting:
            return Duty.NOTHING
        moves = node in volume.hosts[:-1] and not volume.why
        return Duty.ASK if moves else Duty.CLOSE
    if volume is lineage.spare and not wanted:
        return Duty.CLOSE if disk.served else Duty.REST
    if volume.state is VolumeState.DELETED:
        return Duty.DROP
    if volume.is_offered(node, disk):
        return Duty.ASK
    if disk.left and volume.hosts != (node,):
        if node in volume.hosts:
            return Duty.ASK if lasting else Duty.NOTHING
        return Duty.RELEASE if volume.hosts and not volume.partial else Duty.NOTHING
    if volume.why and not wanted:
        return Duty.CLOSE if disk.served and disk.whole and not (disk.left or volume.moving) else Duty.NOTHING
    if disk.fresh or (disk.left and not volume.why):
        return Duty.NOTHING
    return Duty.STORE if wanted else Duty.REST


def _held(volume: Volume, node: str, disk: LocalDisk) -> Volume:
    """Update a volume from the report of a disk that `node` holds and no other host has taken over."""
    hosts = volume.hosts if node in volume.hosts else (*volume.hosts, node)
    if volume.state is VolumeState.DELETED:
        return replace(volume, hosts=hosts)
    if disk.unavailable:  # the record knows more
        replica = disk.replica if disk.served and not disk.ended else volume.replica
        disk = replace(
            disk, unsaved_bytes=volume.unsaved_bytes, replica=replica, asleep=disk.asleep and volume.asleep
        )
    partial = not disk.whole and (volume.partial or node not in volume.hosts)
    if node in volume.removed and node not in volume.hosts:  # retention restarts when its host returns
        volume = replace(volume, kept_s=0.0, warned=False)
    if disk.whole:
        volume, hosts = replace(volume, removed=()), hosts[hosts.index(node) :]
    # Only its order of magnitude is kept up to date, which takes few writes.
    if disk.unsaved_bytes.bit_length() != volume.unsaved_bytes.bit_length():
        volume = replace(volume, unsaved_bytes=disk.unsaved_bytes)
    # The copies that a migration has left on other hosts keep the former name.
    former = volume.former if volume.former == disk.disk or not disk.whole else ""
    volume = replace(
        volume,
        hosts=hosts,
        partial=partial,
        former=former,
        replica="" if volume.why or volume.recovering else disk.replica,
        stale_replica="" if volume.why or disk.replica else volume.stale_replica,
    )
    if volume.why:
        return volume.after("close") if disk.ended and volume.state is VolumeState.STRANDED else volume
    if disk.ended and disk.replicated and not (volume.replicated or volume.recovering):
        volume = replace(volume, asynchronous=True, replicated=bool(disk.replica))
    if disk.ended:
        return volume.stopped()
    if not disk.vm:
        return volume.after("open")
    if volume.maybe_slept and not disk.unavailable:
        is_same_sleep = disk.seals and disk.seals[-1] in volume.maybe_slept
        volume = replace(volume, slept=volume.maybe_slept if is_same_sleep else volume.slept, maybe_slept=())
    asleep = disk.asleep and not volume.sleep_seals and (volume.asleep or not disk.unsaved_bytes)
    replicated = disk.replicated and not disk.untold  # else the store would seem to have all of it
    sealed = any(seal.id in disk.seals and seal.is_lasting for seal in volume.seals)
    asynchronous = not disk.replicated and (
        volume.asynchronous or disk.restored or sealed or bool(volume.uncopied)
    )
    volume = replace(
        volume, asynchronous=asynchronous, slept=volume.slept if disk.asleep or disk.unavailable else ()
    )
    return volume.after("open", leased=disk.leased, replicated=replicated, asleep=asleep)


def _epoch(lineage: Lineage, disk: LocalDisk) -> int:
    """The epoch in which the disk was created; 0 for a disk of an earlier release or another cluster."""
    token = token_of(disk.disk)
    return token.epoch if token and token.seed == lineage.seed else 0


def _unknown(
    lineage: Lineage, node: str, disk: LocalDisk, lasting: bool, image: StoredImage | None
) -> Lineage:
    """Record an unknown disk: as the current volume's disk if it is the newest, else in the trash."""
    epoch, holder = _epoch(lineage, disk), lineage.current.hosts if lineage.current else ()
    if disk.fresh or (not epoch and image is None):
        return lineage
    if lineage.name == NAMELESS:
        latest = False
    elif epoch:
        latest = epoch > lineage.epoch  # `luc cluster recover` has brought an older record back
    else:
        assert image is not None
        untold = not image.writer or (disk.untold and bool(disk.vm) and lasting)
        latest = image.writer == disk.disk or (untold and not holder and not disk.left)
    if latest and disk.left:
        return lineage
    if latest:
        return _adopted(lineage, node, disk)
    if disk.vm and not epoch and not (token_of(disk.disk) and holder and node not in holder):
        return lineage  # nothing proves that its VM must stop; the disk goes to the trash afterwards
    why = Why.LOST if epoch else Why.ORPHAN
    lineage = lineage.add(VolumeState.STRANDED, disk=disk.disk, hosts=(node,), why=why)
    for original in (it for it in lineage.volumes if it.twin_disk == disk.disk):
        lineage = lineage.put(replace(lineage.trash[-1], why=Why.RM, twin_of=original.id))
    return lineage.put(_held(lineage.trash[-1], node, replace(disk, ended=disk.ended or disk.left)))


def _adopted(lineage: Lineage, node: str, disk: LocalDisk) -> Lineage:
    token = token_of(disk.disk)
    if token and (token.seed == lineage.seed or not lineage.epoch):
        lineage = replace(lineage, seed=token.seed, epoch=token.epoch)
    if lineage.current is None:
        lineage = lineage.add(VolumeState.STORED)
    elif lineage.current.hosts:
        lineage = lineage.fork(Why.LOST)
    assert lineage.current
    volume = lineage.current.off_hosts("open", disk=disk.disk, fresh=False, begun=True, asleep=False)
    return lineage.put(_held(volume, node, disk))
