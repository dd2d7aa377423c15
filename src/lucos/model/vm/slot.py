"""The place of a device in a VM. `lucos.model.vm.layout` assigns it."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

Bus = Literal["pci", "bridge", "drive"]


class Slot(NamedTuple):
    """`number` counts from 0 on each bus.

    `pci`: the root ports of q35, or the slots of pc after its chipset and video card.
    `bridge`: the slots behind the PCI bridge. `drive`: the places for data disks on SCSI or SATA.
    """

    bus: Bus
    number: Annotated[int, Meta(ge=0, le=2047)]


Slots = Annotated[tuple[tuple[Annotated[str, Meta(max_length=64)], Slot], ...], Meta(max_length=2048)]
"""Device names with their slots."""
