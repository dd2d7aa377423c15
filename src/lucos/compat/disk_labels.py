"""Identifies the volume of a disk that 0.2.0 or earlier created. Those releases wrote no label."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from lucos.disks.guest.folders import FRESH, DiskFolder, Label
from lucos.images.stores import StoreFailed
from lucos.model.vm.volume import NAMELESS

Writers = Callable[[], Mapping[str, Label] | StoreFailed]


def guess_label(folder: DiskFolder, writers: Writers) -> Label:
    """The label of a disk of an earlier release that no VM has."""
    vm, _, origin = folder.record.label_hint.partition("\n")
    if begun := folder.record.unclaimed:
        return Label(begun.removesuffix(FRESH), origin, begun.endswith(FRESH))
    if owner := folder.record.owner:
        vm, _, origin = owner.partition("\n")
        return Label(vm, origin)
    found = writers()
    if not isinstance(found, StoreFailed):
        stored = found.get(folder.name, Label(NAMELESS))
        return Label(vm or stored.volume, origin, stored.fresh)
    if vm:
        return Label(vm, origin)
    raise type(found)(
        f"only the store knows whose the disk {folder.name} is: {found.message}", hint=found.hint
    )
