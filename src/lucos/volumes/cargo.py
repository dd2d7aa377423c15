"""The disks that another site fills. They wait in the trash, so they take no name and expire if abandoned."""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from lucos.actors.cargo import CreateCargoDisk
from lucos.common.errors import Refused
from lucos.model.lifecycle import VolumeState
from lucos.volumes.lineage import Lineage, Volume, Why, display_name

COPIES_MAX = 16
"""For one name."""


def copies_of(lineage: Lineage, ve: str, peer: str) -> list[Volume]:
    mine = (it for it in lineage.trash if it.cargo and (it.cargo.ve, it.cargo.peer) == (ve, peer))
    return [it for it in mine if it.is_trashed_whole]


def with_cargo_disk(order: CreateCargoDisk, node: str, salt: int, lineage: Lineage) -> Lineage:
    """The record with which `node` may create the disk."""
    if len(copies_of(lineage, order.cargo.ve, order.cargo.peer)) >= COPIES_MAX:
        why = f"the trash has {COPIES_MAX} unfinished copies of {display_name(lineage.name)}"
        raise Refused(why, hint="luc trash purge in the target site deletes them")
    disk = lineage.disk_name(salt)
    return lineage.add(VolumeState.ASIDE, why=Why.REPLACED, disk=disk, hosts=(node,), cargo=order.cargo)


def renewed(ve: str, peer: str, lineage: Lineage) -> Lineage:
    for volume in copies_of(lineage, ve, peer):
        lineage = lineage.put(replace(volume, why=Why.REPLACED, kept_s=0.0, warned=False))
    return lineage


def unloaded(volume_id: str, lineage: Lineage) -> Lineage:
    """Make a copy the current volume. It stays marked, to be resumed if its VM does not arrive."""
    if lineage.current and lineage.current.id == volume_id:
        return lineage
    volume = lineage.find(volume_id)
    if lineage.current or not (volume and volume.is_trashed_whole):
        raise Refused(f"the copy of {display_name(lineage.name)} has changed meanwhile", hint="try again")
    return lineage.claimed().recover_in_place(volume, ()).with_current(cargo=volume.cargo)


def secured(seals: Container[str], lineage: Lineage) -> Lineage:
    """Keep these seals at two copies. A copy in the trash then counts as an earlier stay of its VM."""
    for volume in (it for it in lineage.trash if any(seal.id in seals for seal in it.seals)):
        lineage = lineage.put(replace(volume, departed=volume.departed or bool(volume.cargo)))
    return lineage.with_seals(lambda it: replace(it, parked=False) if it.id in seals else it)


def abandoned(ve: str, needed: Container[str], lineage: Lineage, *, is_own: bool) -> Lineage:
    """Let the copies expire soon, and delete the arrived seals of an own VM's disk that are not `needed`."""
    for volume in (it for it in lineage.trash if it.cargo and it.cargo.ve == ve):
        seals = tuple(replace(it, parked=it.id not in needed) for it in volume.seals)
        is_needed = any(it.id in needed for it in seals)
        cargo = None if is_needed else volume.cargo
        lineage = lineage.put(replace(volume, why=Why.RM, seals=seals, cargo=cargo))
    if lineage.current and is_own:
        kept = (it for it in lineage.current.seals if it.id in needed or it.standalone or not it.copy_of)
        lineage = lineage.with_current(seals=tuple(kept))
    return lineage
