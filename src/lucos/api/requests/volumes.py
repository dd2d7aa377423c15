"""Requests about volumes and data disks."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.api.answers import (
    DiskRow,
    Outcome,
)
from lucos.api.requests.base import Request
from lucos.model.tags import Tags
from lucos.model.vm.data_disk import DiskName

VolumeId = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]{0,20}\Z")]


class Disks(Request[list[DiskRow]], frozen=True):
    """The data disks. `volumes`: the disks of VMs too. `set_aside`: only those that are set aside.

    `tags`: only the data disks that have all of them.
    """

    volumes: bool = False
    set_aside: bool = False
    tags: Tags = ()


class CreateDisk(Request[Outcome], frozen=True):
    """`size_gib`: at least; 0 for as much as the `image` that it begins as."""

    disk: DiskName
    size_gib: int = 0
    image: str = ""
    tags: Tags = ()

    def for_older_agent(self) -> Disk | None:
        return None if self.tags else Disk("create", **self.args)


class AttachDisk(Request[Outcome], frozen=True):
    """`from_store`: attach the stored version, even if a lost host had newer data."""

    disk: DiskName
    vm: str
    from_store: bool = False

    def for_older_agent(self) -> Disk:
        return Disk("attach", **self.args)


class DetachDisk(Request[Outcome], frozen=True):
    disk: DiskName

    def for_older_agent(self) -> Disk:
        return Disk("detach", **self.args)


class ResizeDisk(Request[Outcome], frozen=True):
    disk: DiskName
    size_gib: int

    def for_older_agent(self) -> Disk:
        return Disk("resize", **self.args)


class SnapshotDisk(Request[Outcome], frozen=True):
    disk: DiskName
    note: str = ""

    def for_older_agent(self) -> Disk:
        return Disk("snapshot", **self.args)


class RevertDisk(Request[Outcome], frozen=True):
    """`version`: the number of a snapshot."""

    disk: DiskName
    version: int

    def for_older_agent(self) -> Disk:
        return Disk("revert", **self.args)


class DeleteDisk(Request[Outcome], frozen=True):
    """The disk is set aside first."""

    disk: DiskName

    def for_older_agent(self) -> Disk:
        return Disk("rm", **self.args)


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
    """Bring back the volume `id`, which is set aside: as the new data `disk`, or under its former name.

    With `restart`, a VM that runs with the disk of that name is shut down for it, and started again.
    """

    id: VolumeId
    disk: DiskName | None = None
    restart: bool = False


class Discard(Request[list[Outcome]], frozen=True):
    """Delete the volume `id`, which is set aside, for good. With the id "", all that are set aside."""

    id: VolumeId


class Undo(Request[list[Outcome]], frozen=True):
    """Take back the last `delete` or `restore` of a VE or of its VMs."""

    ve: str


class Store(Request[None], frozen=True):
    """If the `image` is the disk of a stopped VM, wait until it has all that the VM wrote."""

    image: str


class Losses(Request[list[str]], frozen=True):
    """What would be lost with a host, in words. Without `node`: with the asked one."""

    node: str = ""
