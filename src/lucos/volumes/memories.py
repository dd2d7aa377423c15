"""The memory that was saved with a seal is a stopped volume, so it is replicated and moved like a disk.

A host acquires it as for a start, copies the memory file to it or from it, and stops it again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import memory_seal, seal_image
from lucos.volumes.lineage import Lineage, Why
from lucos.volumes.records import change, finish_tasks, look_up, read_named
from lucos.volumes.seals import nudge


async def delete_memories(calls: Calls, names: Collection[str]) -> None:
    for name in await read_named(calls, names):
        nudge(calls, await finish_tasks(calls, await change(calls, name, _deleted)))


async def delete_orphans(calls: Calls, lineages: Mapping[str, Lineage]) -> None:
    """Delete the memory of deleted seals. As for a layer, only the store can prove that."""
    seals = {seal for lineage in lineages.values() for seal in lineage.seals}
    orphans = {
        seal_image(seal): name
        for name, lineage in lineages.items()
        if lineage.current and (seal := memory_seal(name)) and seal not in seals
    }
    images = (await look_up(calls, orphans)).images if orphans else {}
    await delete_memories(calls, [orphans[name] for name, image in images.items() if not image.version])


def _deleted(lineage: Lineage) -> Lineage:
    if lineage.current:
        *tasks, rename = (lineage := lineage.retire(Why.RM)).tasks
        lineage = replace(lineage, tasks=(*tasks, replace(rename, held=True)))  # uploads no replica
    for volume in lineage.trash:
        if volume.state is not VolumeState.DELETED:
            lineage = lineage.delete(volume)
    return lineage
