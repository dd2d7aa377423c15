"""Describes where a volume's data is stored, and which data the loss of a host would destroy."""

from __future__ import annotations

from collections.abc import Container, Iterable

from lucos.actors.disks import LocalDisk
from lucos.common.plain import amount, counted, listed
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import sealed
from lucos.volumes.lineage import Lineage, Seal, Volume, Why, display_name

UNTRACKED = "unknown: a host of an earlier release had it last"
UNCOPIED = "a checkpoint has only one copy"
_REASONS = {
    Why.RM: "removed",
    Why.RESTORE: "before luc checkpoint restore",
    Why.LOST: "its VM continued without it",
    Why.REPLACED: "replaced by other data",
    Why.ORPHAN: "no VM has it",
}


def trash_reason(volume: Volume) -> str:
    if volume.twin_of:
        return f"a second copy of the checkpoints of {volume.twin_of}"
    if volume.why and volume.span:
        return (
            "its VM migrated to another site"
            if volume.departed
            else "an aborted migration; may be incomplete"
        )
    if volume.why is Why.REPLACED and volume.cargo:
        return f"a copy for a migration from the site {volume.cargo.peer}"
    if volume.why is Why.REPLACED and volume.boot:
        return f"a former boot disk, from {volume.boot.image or 'no image'}"
    return _REASONS[volume.why] if volume.why else ""


def missing_copy(volume: Volume, reachable: Container[str]) -> tuple[str, str] | None:
    """Which copy a current volume lacks according to its record, and what users can do about it."""
    if volume.fresh or volume.asleep:
        return None
    replica, rest = volume.replica, other_copy(volume)
    if replica and replica not in reachable:
        rest += ", which does not answer"
    if volume.state is VolumeState.LOST:
        fix = "join that host again with its disks, or continue with older data: luc start VM --from-store"
        why = f"its newest data was on {listed(volume.removed) or 'a host that is gone'}"
        return why + rest, "luc start VM continues with the replica" if replica else fix
    if volume.hosts and (host := volume.hosts[-1]) not in reachable:
        return f"it is on {host}, which does not answer{rest}", _return_or_remove(host)
    for host in volume.hosts[:-1]:
        if host not in reachable:
            return f"a part of it is still on {host}, which does not answer", _return_or_remove(host)
    if volume.state is VolumeState.CLOSED and replica and replica not in reachable:
        return f"its replica is on {replica}, which does not answer", _return_or_remove(replica)
    if (stale := volume.stale_replica) and stale not in reachable:
        return f"its asynchronous replica is on {stale}, which does not answer", _return_or_remove(stale)
    if volume.uncopied:
        return UNCOPIED, "bring another host back, or free space in its pool"
    return None


def other_copy(volume: Volume) -> str:
    if volume.why:
        return ""
    if volume.stale_replica and not volume.replica:
        return f"; {volume.stale_replica} has an older copy, from a checkpoint or stop"
    return f"; it has a replica on {volume.replica}" if volume.replica else ""


def missing_twin(
    lineage: Lineage, volume: Volume, reachable: Container[str], host_count: int
) -> tuple[str, str] | None:
    """Like `missing_copy`, for the checkpoints on a disk in the trash."""
    hosts = sorted(lineage.degraded_hosts(volume, reachable))
    what = f"a checkpoint of the {'replaced' if lineage.current else 'removed'} {lineage.name}"
    if hosts and (host := volume.hosts[-1]) not in reachable:
        return f"{what} has a copy on {host}, which does not answer", _return_or_remove(host)
    if len(hosts) == 1 < host_count:
        return f"{what} is only on {hosts[0]}", "it is copied when another pool has space; see luc pool ls"
    return None


def _return_or_remove(host: str) -> str:
    return f"bring {host} back; if it is permanently lost: luc host rm {host}"


def store_hint(name: str) -> str:
    """The alternative for a volume that gets no replica."""
    disk = name.removesuffix(OF_DISK)
    command = f"luc stop --store {name}" if disk == name else f"luc disk snapshot {disk} --store"
    return f"{command} uploads it to the image store"


def current_risk(disk: LocalDisk | None, last_known: str) -> str:
    return disk.at_risk if disk and (disk.replicated or disk.at_risk) and not disk.ended else last_known


def safety(volume: Volume, disk: LocalDisk | None, absent: Container[str], risk: str = "") -> str:
    """Describe where the volume's data is. `disk` is the latest report from its host, if that answers.

    `risk` is the last known reason why the volume is degraded. It applies while no running VM replicates it.
    """
    if risk := current_risk(disk, risk):
        risk = f"; at risk: {risk}"
    if volume.state is VolumeState.UNTRACKED:
        return UNTRACKED
    for seal in volume.seals if volume.snapshot else ():
        hosts = [host for host in seal.hosts if host not in absent]
        where = listed(hosts) or f"{listed(seal.hosts)}, which does not answer"
        return f"a layer of the restored disk on {where}" if seal.hosts else "in the store"
    if not volume.hosts:
        if volume.state is VolumeState.LOST or volume.removed:
            rest = (
                f"its replica on {volume.replica} is left"
                if volume.replica and not volume.why
                else "at most older data is left"
            )
            if volume.why and not volume.stored:
                rest = "nothing of it is in the store"
            return f"its newest data was on {listed(volume.removed) or 'a host that is gone'}; {rest}"
        return f"in the store{risk}"
    *former, host = volume.hosts
    if volume.fresh:
        return "fresh: deleted when its VM stops"
    if host in absent or (disk and disk.unavailable):
        why = f"where {disk.unavailable}" if disk and disk.unavailable else "which does not answer"
        return f"on {host}, {why}{other_copy(volume)}"
    if former and not (disk and disk.whole and not disk.arriving):
        way = f"on its way from {listed(former)} to {host}"
        return f"{way}; {disk.progress}" if disk and disk.progress else way
    if disk and disk.progress:
        return disk.progress
    if volume.reverting:
        return f"being restored on {host}"
    if disk and (single := [s for s in volume.seals if _is_single(s, volume, disk)]):
        risk = f"; {counted(len(single), 'checkpoint')} only on {host}{risk}"
    if disk and disk.shared and disk.replica and not volume.why:
        return f"in a shared pool; {disk.replica} can take it over{risk}"
    if disk and disk.replica and not volume.why:
        return f"replicated to {disk.replica}{risk}"
    unsaved_bytes = disk.unsaved_bytes if disk else volume.unsaved_bytes
    if not unsaved_bytes:
        return f"in the store; no writes since{risk}"
    if volume.stale_replica and not (risk or volume.why):
        return f"new writes only on {host}{other_copy(volume)}"
    return f"{amount(unsaved_bytes)} only on {host}{risk}"


def newer_copies(volume: Volume, ve: str) -> str:
    """A suffix for messages about older data: the commands that give what the image store may lack."""
    text = ""
    if any(seal.hosts and not (seal.temporary or seal.pending or seal.abandoned) for seal in volume.seals):
        text += f"; checkpoints on its hosts may be newer (luc checkpoint restore {ve})"
    if volume.uncopied_revert:
        text += f"; its replica on {volume.stale_replica} may have the data that its last restore discarded"
    if volume.backed_up:
        text += f"; its last backup may be newer (luc backup restore {ve} --as NAME)"
    return text


def _is_single(seal: Seal, volume: Volume, disk: LocalDisk) -> bool:
    if volume.has_stale_copy(seal.id):
        return False
    return seal.id in disk.seals and not (seal.temporary or seal.head or seal.id in disk.replicated_seals)


def seal_losses(
    lineages: Iterable[Lineage], local: Container[str], node: str, absent: Container[str]
) -> dict[str, str]:
    """Like `losses`, for the `local` seals, by their ids."""
    found = {}
    for lineage in lineages:
        replica = (lineage.current.replica or lineage.current.stale_replica) if lineage.current else ""
        for seal in (
            seal for seal in lineage.seals.values() if seal.id in local and not (seal.parked or seal.head)
        ):
            holders = {*seal.hosts, *({seal.replica} & {replica})} - {""}
            if node in holders and all(host in absent for host in holders - {node}):
                image = f"{lineage.name}@{seal.number}" if seal.number else sealed(lineage.name, seal.id)
                found[seal.id] = f"a checkpoint of {display_name(lineage.name)}: {image}"
    return found


def losses(lineages: Iterable[Lineage], node: str, absent: Container[str] = ()) -> dict[str, str]:
    """The data that would be unavailable without `node`, by volume id. `absent` hosts are unreachable."""
    found = {}
    for lineage in lineages:
        for volume in lineage.volumes:
            if volume.fresh or volume.asleep or volume.state is VolumeState.DELETED:
                continue
            name = display_name(lineage.name)
            about = f" (about {amount(volume.unsaved_bytes)})" if volume.unsaved_bytes else ""
            unsaved = f"{name}: what was written since it was last stored{about}"
            if node not in volume.hosts:
                has_replica = node in (volume.replica, volume.stale_replica)
                if has_replica and not volume.why and all(host in absent for host in volume.hosts):
                    away = listed(volume.hosts or volume.removed) or "its host"
                    found[volume.id] = f"{unsaved}; {node} has its replica, and {away} is unreachable"
            elif volume.why:
                found[volume.id] = f"{volume.id}, once {name}, which is in the trash{about}"
            elif not (replica := volume.replica or volume.complete_replica):
                found[volume.id] = unsaved + (
                    "; it has no replica in sync" if volume.replicated else other_copy(volume)
                )
            elif replica in absent:
                found[volume.id] = f"{unsaved}, unless {replica} comes back with its replica"
    return found
