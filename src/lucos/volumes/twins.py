"""Keeps two copies of a removed VM's checkpoints. Its replica becomes a twin disk in the trash."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.disks import BEHIND, ImageTask, Verb
from lucos.common.errors import LucError
from lucos.registry.releases import all_upgraded
from lucos.volumes.lineage import Lineage, Why
from lucos.volumes.moves import promote
from lucos.volumes.records import change
from lucos.volumes.transfers import local_disk


async def twin_seals(calls: Calls, lineage: Lineage, gone: Container[str]) -> list[str]:
    """The seals that a twin would have."""
    volume = lineage.current
    if not (volume and volume.has_local_seals and volume.hosts[-1] not in gone and await all_upgraded(calls)):
        return []
    disk = await local_disk(calls, lineage, volume)
    if not (disk and disk.whole) or volume.reverting or volume.stale_replica in gone:
        return []
    return [seal for seal in disk.seals if seal in disk.replicated_seals or volume.has_stale_copy(seal)]


async def make_twin(calls: Calls, lineage: Lineage, gone: Container[str]) -> None:
    """The volume must go to the trash next. If this fails, its host uploads the seals."""
    if not (lineage.current and lineage.current.seals):
        return
    name, disk, seals = lineage.name, "", await twin_seals(calls, lineage, gone)
    if seals:
        # Until the disk is known as a twin, it would drop seals that its source reports as replicated.
        lineage = await change(
            calls, name, lambda it: replace(_parked(it, seals, on=True), epoch=it.epoch + 1)
        )
        disk = replace(lineage, epoch=lineage.epoch - 1).disk_name()
        with suppress(LucError):
            await promote(calls, name, ImageTask(Verb.PROMOTE, name, BEHIND, disk))
    await change(calls, name, partial(_with_twin, disk, seals))


def _parked(lineage: Lineage, seals: Container[str], *, on: bool) -> Lineage:
    return lineage.with_seals(lambda seal: replace(seal, parked=on) if seal.id in seals else seal)


def _with_twin(disk: str, seals: list[str], lineage: Lineage) -> Lineage:
    """Also unparks the seals of an interrupted attempt."""
    if not (volume := lineage.current):
        return lineage
    for twin in (it for it in lineage.trash if disk and it.disk == disk):
        lineage = lineage.put(replace(twin, why=Why.RM, twin_of=volume.id))
    return _parked(lineage, [*seals, *(seal.id for seal in volume.seals)], on=False)
