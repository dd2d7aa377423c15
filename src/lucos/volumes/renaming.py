"""Moves volumes to the record of another name. No data is copied.

Hosts correct the labels of their disks by themselves, so a rename waits for no host.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from lucos.actors.disks import LocalDisk, Verb
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import token_of
from lucos.volumes.lineage import Lineage, Why


def moved(
    source: Lineage, target: Lineage, crossing: Collection[str], writer: str, seed: str
) -> tuple[Lineage, Lineage]:
    """Both records after `target` has taken the current volume of `source`.

    The trash entries with the ids in `crossing` change sides. `writer` is the store's writer of `source`.
    The volume takes its seed along, because the seed orders its disks. `source` gets the new `seed`.
    """
    assert not any((target.current, target.tasks, source.tasks))
    old, new = (
        replace(
            own,
            trash=(
                *(each for each in own.trash if each.id not in crossing),
                *(each for each in other.trash if each.id in crossing),
            ),
        )
        for own, other in ((source, target), (target, source))
    )
    if (volume := source.current) is None:
        return _ended_if_empty(old), _ended_if_empty(new)
    new = replace(new, seed=source.seed, epoch=source.epoch, current=volume)
    new = new.queue(Verb.MOVE, new.name, old.name, unless=writer)
    # The task blocks both names. The old name's fence stays until these hosts have seen the rename.
    old = replace(old, seed=seed, epoch=0, current=None, tasks=new.tasks)
    hosts = dict.fromkeys(host for each in (volume, *source.trash) for host in each.hosts)
    return old.add(VolumeState.DELETED, disk=old.disk_name(), hosts=(*hosts,), why=Why.REPLACED).tidy(), new


def _ended_if_empty(lineage: Lineage) -> Lineage:
    return lineage if lineage.trash else lineage.queue(Verb.FORGET, lineage.name)


def name_of(disk: LocalDisk, node: str, lineages: Iterable[Lineage]) -> str:
    """The name of the record that lists the disk, or else has created it. By default, the disk's label."""
    token, name = token_of(disk.disk), disk.volume
    for lineage in lineages:
        if lineage.of_disk(disk.disk, node) or any(it.moving == disk.disk for it in lineage.trash):
            return lineage.name
        if token and token.seed == lineage.seed:
            name = lineage.name
    return name
