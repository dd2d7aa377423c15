"""The disks of this host's VMs, as the hypervisor asks the host's disk service for them. Calls block."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar
from uuid import uuid4

import msgspec

from lucos.actors.ports import LAST, LEFT
from lucos.errors import LucError, Refused, Unreachable
from lucos.images.serving import control
from lucos.images.serving.tunnel import Way
from lucos.model import DataDisk, VmSpec
from lucos.model.durability import REPLICATED

T = TypeVar("T")

log = logging.getLogger(__name__)


def names_of(disk: str, spec: VmSpec) -> dict[str, tuple[str, str]]:
    """The disks of the VM with that domain, by their names: whose each is, and as what it began."""
    if spec.adopted:
        return {}
    return {disk: (spec.id, spec.image)} | {data.life: (data.kept, data.kept) for data in spec.disks}


def lasting(disk: str, spec: VmSpec) -> dict[str, tuple[str, str]]:
    """Those of them that outlast the VM."""
    return {name: whose for name, whose in names_of(disk, spec).items() if name != disk or not spec.fresh}


class Disks:
    """A disk is known by the UUID of its VM's domain, which is never used again and moves with the VM. A
    data disk has another such name each time that it is attached.

    `folder` is where the service answers, `port` where those of other hosts
    listen.
    """

    def __init__(self, folder: Path, port: int) -> None:
        self._folder = folder
        self._port = port

    def describe(self, image: str) -> dict[str, str]:
        """What an image says of itself. Raises `UnknownObject` with those there are."""
        return self._ask("describe", dict[str, str], image=image)

    def attach(
        self,
        disk: str,
        image: str,
        vm: str,
        seed: Mapping[str, str] | None = None,
        durability: str = "",
        **how: object,
    ) -> dict[str, str]:
        """Make the disk of `vm`, which boots from `image`; what that image says of itself.

        The files of a `seed` are served beside it as the disk `DISK.seed`.
        """
        if replicated := durability == REPLICATED and not how.get("fresh"):
            how["replicated"] = True
        about = self._ask("attach", dict[str, str], disk=disk, image=image, vm=vm, seed=seed, **how)
        try:
            if replicated:
                self._ask("replicate", object, disk=disk, vm=vm, image=image, on=True)
        except LucError:
            self._follow(disk, "stopped", vm, image)
            raise
        return about

    def replicate(self, disk: str, spec: VmSpec) -> None:
        """Begin or end the replication of all disks of the VM with that domain, as `spec` says."""
        for name, (vm, image) in lasting(disk, spec).items():
            self._ask("replicate", object, disk=name, vm=vm, image=image, on=spec.durability == REPLICATED)

    def replicas(self, disks: list[str]) -> str:
        """For people: which hosts have copies of the writes to these disks, or why none has."""
        return self._ask("replicas", str, disks=disks)

    def equip(
        self, disk: str, spec: VmSpec, image: str, seed: Mapping[str, str] | None
    ) -> tuple[dict[str, str], VmSpec]:
        """As `attach`, for a VM that boots from `image` as `ports.Perform` has it, with its data disks.

        The VM is returned as it is with those, with the versions of its CDs, and with its image's hardware.
        """
        own = {LEFT: "left", LAST: "last"}.get(image, "")
        image = spec.image if own else image or spec.image
        if empty := not image:
            image = self._ask("empty_disk", str, cd=next(iter(spec.cdroms), ""))
        cdroms, attached = tuple(map(self.cd, spec.cdroms)), ""
        size = {"size_bytes": spec.disk_gib << 30} if spec.disk_gib else {}
        data: list[DataDisk] = []
        try:
            data.extend(self.plug(each, spec.durability) for each in spec.disks)  # as far as it comes
            about = self.attach(
                disk, image, spec.id, seed, spec.durability, again=own, fresh=spec.fresh, **size
            )
            attached, hardware = disk, spec.hardware.settled(about)
            if hardware == spec.hardware.settled():  # the image adds nothing
                hardware = spec.hardware
            if empty and not spec.fresh:  # its own image keeps the hardware when the CD is gone
                self.prepare(disk, spec.id, image)
            if hardware.has_nvram:
                whence = {"image": image, "own": own and spec.id}
                self._ask("restore_nvram", object, disk=disk, firmware=hardware.firmware or "bios", **whence)
        except BaseException:
            self.follow(attached, "stopped", msgspec.structs.replace(spec, disks=tuple(data)))
            raise
        return about, msgspec.structs.replace(spec, disks=tuple(data), hardware=hardware, cdroms=cdroms)

    def cd(self, image: str) -> str:
        """`NAME@NUMBER` of a CD; "" for none, or for one that was removed."""
        return image and self._ask("cd", str, image=image)

    def share(self, shares: dict[str, int]) -> None:
        """Give these disks their shares of the service's time, and all others the usual ones."""
        self._ask("share", object, shares=shares)

    def save_nvram(self, disk: str, spec: VmSpec) -> None:
        """Copy a VM's UEFI variables and TPM to the store if they have changed."""
        self._ask("save_nvram", object, disk=disk, vm=spec.id, origin=spec.image)

    def plug(self, disk: DataDisk, durability: str = "") -> DataDisk:
        """Serve a data disk as it was let go, or as its `life` says."""
        size, again = disk.size_gib << 30, "last" if disk.life == LAST else "left"
        image = disk.kept
        if disk.life.startswith(f"{image}@"):
            image, again = disk.life, ""
        self._ask("make", object, disk=disk.kept, size_bytes=size, image=disk.image)
        life = str(uuid4())
        self.attach(life, image, disk.kept, None, durability, again=again, size_bytes=size)
        return msgspec.structs.replace(disk, life=life)

    def resize(self, disk: str, size_bytes: int) -> None:
        """Have a disk be so large from the next connection on. Raises `Refused` when it is larger."""
        self._ask("resize", object, disk=disk, size_bytes=size_bytes)

    def end(self, disk: str, vm: str = "", image: str = "") -> None:
        """Its VM, which began with `image`, has ended: have the store keep what it wrote."""
        self._ask("end", object, disk=disk, vm=vm, image=image)

    def settled(self, disk: str, timeout_s: float) -> bool:
        """Wait until the store has the disk of a VM that has ended, which it gets later all the same."""
        try:
            return not disk or self._ask("ended", bool, disk=disk, timeout_s=timeout_s)
        except LucError as error:
            log.warning("the disk %s of a VM that has ended: %s", disk, error)
            return True

    def discard(self, vms: tuple[str, ...], *, keep: bool = False, earlier: bool = True) -> list[str]:
        """Delete the disks of VMs, or `keep` them as images of other names: these.

        Unless `earlier`, what is kept of former lives stays.
        """
        return self._ask("discard", list[str], vms=vms, keep=keep, earlier=earlier)

    def room(self, vms: list[str]) -> dict[str, int]:
        """How many bytes the disks of VMs take in the store."""
        return self._ask("room", dict[str, int], vms=vms)

    def sizes(self, images: list[str]) -> dict[str, int]:
        """The size in bytes of each image that exists."""
        return self._ask("sizes", dict[str, int], images=images)

    def prepare(self, disk: str, vm: str, origin: str) -> None:
        """Have checkpoints of the disk be versions of the image called as the VM, booted from `origin`."""
        self._ask("prepare", object, disk=disk, vm=vm, origin=origin)

    def mark(self, disk: str, note: str) -> None:
        """Make a checkpoint of the disk as it is now; when this returns, the guest may go on."""
        self._ask("mark", object, disk=disk, note=note)

    def kept(self, disk: str) -> int:
        """Wait until that checkpoint is in the store; which version of the image it is."""
        return self._ask("kept", int, disk=disk)

    def remember(self, image: str, path: Path) -> None:
        """Keep the saved memory of a VM beside the version (`NAME@NUMBER`) of its disk."""
        self._ask("remember", object, image=image, path=str(path))

    def recall(self, image: str, path: Path, *, shared: bool = False) -> None:
        """Have that memory in a file again. Hosts keep what is `shared` for a while, and pass it on."""
        self._ask("recall_shared" if shared else "recall", object, image=image, path=str(path))

    def forget(self, images: tuple[str, ...]) -> None:
        """Drop versions (`NAME@NUMBER`) that checkpoints made, unless they are in use."""
        self._ask("forget", object, images=images)

    def revert(self, image: str) -> int:
        """Have the image of a VM or data disk that is off be what it was; see `keeping.Revert`."""
        return self._ask("revert", int, image=image)

    def names(self) -> list[str]:
        """Those whose VMs are here."""
        return self._ask("names", list[str])

    def leave(self, disk: str, address: str, spec: VmSpec) -> Way:
        """Before a migration: have its disks served there too; the sockets by which the VM can go."""
        there, way = f"{address}:{self._port}", None
        try:
            for data in spec.disks:
                self._ask("send", object, disk=data.life, address=there)
            way = self._ask("leave", Way, disk=disk, address=there, vm=spec.id)
        finally:
            if way is None:
                self.keep("", address, spec)
        return way

    def keep(self, disk: str, address: str, spec: VmSpec, way: Way | None = None) -> None:
        """The migration by that way failed, or never began."""
        there = f"{address}:{self._port}"
        with suppress(LucError):  # that host lets go of a disk that it heard no more of
            for data in spec.disks:
                self._ask("keep", object, disk=data.life, address=there)
            if way:
                self._ask("keep", object, disk=disk, address=there, meeting=Path(way.memory).name)

    def take(self, disk: str) -> None:
        """Its VM has arrived here."""
        self._ask("take", object, disk=disk)

    def follow(self, disk: str, change: str, spec: VmSpec) -> None:
        """The VM with that domain ("": none yet) has arrived, or has ended."""
        for name, whose in names_of(disk, spec).items():
            self._follow(name, change, *whose)

    def _follow(self, disk: str, change: str, vm: str = "", image: str = "") -> None:
        try:
            if disk:
                self.take(disk) if change == "arrived" else self.end(disk, vm, image)
        except LucError as error:  # the agent looks after what is left when it starts
            log.warning("the disk %s of a VM that has %s: %s", disk, change, error)

    def unplug(self, disk: DataDisk, timeout_s: float) -> None:
        """Nothing uses a data disk here any more: the store gets it. Wait so long for that."""
        self._follow(disk.life, "stopped", disk.kept, disk.kept)
        self.settled(disk.life, timeout_s)

    def save(self, disk: str, vm: str, image: str) -> None:
        """Have the store get a disk as it is now; see `follow` for whose it is. Its guest runs on."""
        self._ask("save", object, disk=disk, vm=vm, image=image)

    def unsaved(self, disks: list[str]) -> tuple[int, float]:
        """How many bytes of disks the store has not, and since when (Unix time)."""
        return self._ask("unsaved", tuple[int, float], disks=disks)

    def tend(self, machines: Iterable[tuple[str, VmSpec]]) -> None:
        """Do what was to be done while no agent was here, which has these domains and VMs."""
        here = {name for disk, spec in machines for name in names_of(disk, spec)}
        for disk in here:
            self._follow(disk, "arrived")
        for disk in {*self.names()} - here:
            self._follow(disk, "stopped")

    def _ask(self, op: str, result: type[T], **args: object) -> T:
        try:
            return control.ask(self._folder, op, result, **args)
        except Unreachable:
            raise Unreachable(
                "this host's disk service does not answer",
                hint="it starts again by itself; if not: systemctl status luc-disks",
            ) from None
        except LucError as error:
            if f"KeyError: '{op}'" not in error.message and "unexpected keyword" not in error.message:
                raise
            raise Refused(
                "this host's disk service runs an older release than its agent",
                hint="systemctl restart luc-disks; guests wait for it",
            ) from None
