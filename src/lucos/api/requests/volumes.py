"""Requests about volumes and data disks."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.api.answers import (
    DeletionRow,
    DiskRow,
    Outcome,
)
from lucos.api.requests.base import Request
from lucos.model.tags import Tags
from lucos.model.vm.data_disk import DiskName
from lucos.model.vm.pools import DEFAULT_POOL, PoolName, PoolRow

_SizeGib = Annotated[int, msgspec.Meta(ge=0, le=16 * 1024)]
VolumeId = Annotated[
    str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]{0,20}\Z", description="an id that luc trash ls shows")
]


class Disks(Request[list[DiskRow]], frozen=True):
    """List the data disks. `volumes`: the disks of VMs too. `set_aside`: only the disks in the trash.

    `tags`: only the data disks that have all of them.
    """

    volumes: bool = False
    set_aside: bool = False
    tags: Tags = ()


class CreateDisk(Request[Outcome], frozen=True):
    """`size_gib`: the minimum size; 0 for the size of the source `image`."""

    disk: DiskName
    size_gib: _SizeGib = 0
    image: str = ""
    tags: Tags = ()


class AttachDisk(Request[Outcome], frozen=True):
    """`from_store`: attach the stored version, even if a lost host had newer data."""

    disk: DiskName
    vm: str
    from_store: bool = False


class DetachDisk(Request[Outcome], frozen=True):
    disk: DiskName


class ResizeDisk(Request[Outcome], frozen=True):
    disk: DiskName
    size_gib: _SizeGib


class SnapshotDisk(Request[Outcome], frozen=True):
    """`store`: upload it to the image store."""

    disk: DiskName
    note: str = ""
    store: bool = False


class RevertDisk(Request[Outcome], frozen=True):
    """`version`: the number of a snapshot, or the `seal-ID` of a checkpoint. `force` accepts damage."""

    disk: DiskName
    version: int | str
    force: bool = False


class DeleteDisk(Request[Outcome], frozen=True):
    """Move a data disk to the trash."""

    disk: DiskName


class Disk(Request[Outcome], frozen=True):
    """The seven operations above in their earlier form.

    `verb`: create, attach, detach, resize, snapshot, revert or rm.
    """

    verb: str
    disk: DiskName
    vm: str = ""
    size_gib: int = 0
    image: str = ""
    version: int = 0
    note: str = ""
    from_store: bool = False


class TagDisk(Request[Outcome], frozen=True):
    """Add and remove tags of a data disk."""

    disk: DiskName
    add: Tags = ()
    remove: Tags = ()


class Recover(Request[Outcome], frozen=True):
    """Recover the volume `id` from the trash: as the new data `disk`, or under its former name.

    With `restart`, a VM that is using the disk of that name is shut down for the swap, and started again.
    """

    id: VolumeId
    disk: DiskName | None = None
    restart: bool = False


class Discard(Request[list[Outcome]], frozen=True):
    """Permanently delete the volume `id` from the trash. The id "" empties the trash."""

    id: VolumeId


class Deletions(Request[list[DeletionRow]], frozen=True):
    """List the deleted VMs that `undo` can restore."""


class Undo(Request[list[Outcome]], frozen=True):
    """Take back the last `delete` or `restore` of a VE or of its VMs."""

    ve: str


class Store(Request[None], frozen=True):
    """If the `image` is the disk of a stopped VM, wait until it has all that the VM wrote."""

    image: str


class ScrubDisk(Request[Outcome], frozen=True):
    """Start a scrub of a `disk` and its replica: a data disk, or VE.VM. `disks` shows the progress.

    `overwrite_replica`: where the copies differ and no checksum decides, the replica gets the disk's data.
    """

    disk: str
    overwrite_replica: bool = False


class Losses(Request[list[str]], frozen=True):
    """Describe the data that exists only on the host `node`; by default, on the asked host."""

    node: str = ""


class Pools(Request[list[PoolRow]], frozen=True):
    """List the pools of all hosts, or the pool `name`."""

    name: str = ""


class AddPool(Request[list[PoolRow]], frozen=True):
    """Add the file system at `path` as a pool, on `hosts` or on all hosts. All are checked first."""

    name: PoolName
    path: Annotated[str, msgspec.Meta(max_length=1024)]
    hosts: tuple[str, ...] = ()


class DrainPool(Request[list[PoolRow]], frozen=True):
    """Move a pool's disks and replicas to the pool `to` of the same host, and wait. VMs keep running."""

    name: PoolName
    hosts: tuple[str, ...] = ()
    to: PoolName = DEFAULT_POOL


class UndrainPool(Request[list[PoolRow]], frozen=True):
    """End a drain. The pool's disks move back."""

    name: PoolName
    hosts: tuple[str, ...] = ()


class RemovePool(Request[None], frozen=True):
    """Remove an empty pool. `force` removes an unavailable pool of `hosts`, and gives up its data."""

    name: PoolName
    hosts: tuple[str, ...] = ()
    force: bool = False
