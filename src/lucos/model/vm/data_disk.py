"""Data disks: additional disks that outlive the VMs to which they are attached."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.model.vm.pools import PoolName

DISK_NAME_RULE = "1 to 20 letters of A-Z, digits, - and _, beginning with a letter or digit"
"""The length is limited because a virtio serial number has 20 bytes."""
DiskName = Annotated[
    str,
    msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]{0,19}\Z", description=DISK_NAME_RULE, examples=["data"]),
]
DiskGib = Annotated[int, msgspec.Meta(ge=1, le=16 * 1024)]
OF_DISK = "+disk"
"""Suffix of the name of the image that stores a data disk."""
DISKS_MAX = 16
"""The maximum number of data disks per VM. The machine has few more slots than this."""


def disk_bytes(size_gib: int) -> int:
    """The largest disk lacks 1 MiB, because a file on ext4 must be smaller than 16 TiB."""
    return min(size_gib << 30, (16 << 40) - (1 << 20))


class DataDisk(msgspec.Struct, frozen=True, omit_defaults=True):
    """An attached data disk of at least `size_gib`, created from `image` or empty.

    `life` is the disk's name on the VM's host, and is new at each attachment. Before the attachment it may
    name the data to start from: `ports.LAST`, or a version of the disk's image (`NAME+disk@NUMBER`).
    `serial`: the name by which the guest knows a copy from a backup; "" for any other disk.
    `pool`: its storage pool, if that is not its VM's.
    """

    name: DiskName
    size_gib: int = 0
    image: str = ""
    life: str = ""
    serial: Annotated[
        str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]{0,20}\Z", description="up to 20 letters, digits, - and _")
    ] = ""
    pool: PoolName | msgspec.UnsetType = msgspec.UNSET

    @property
    def seen_as(self) -> str:
        """The disk's name in the guest."""
        return self.serial or self.name

    @property
    def kept(self) -> str:
        """The name of the image that stores the disk's data."""
        return f"{self.name}{OF_DISK}"
