"""The hypervisor's client of this host's disk service. Calls block."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar
from uuid import uuid4

import msgspec

from lucos.actors.disks import Attachment, TakeDisk
from lucos.actors.ports import LAST, LEFT
from lucos.common.errors import LucError, UnknownObject, Unreachable
from lucos.disks.guest.folders import Label
from lucos.disks.guest.memory_disks import HEAD_BYTES
from lucos.disks.migration.tunnel import Way
from lucos.disks.service import control
from lucos.hypervisors.timeouts import Step
from lucos.model import DataDisk, VmSpec
from lucos.model.vm.data_disk import disk_bytes
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.volume import memory_volume, seal_of
from lucos.storage import protocol
from lucos.volumes.generation_ids import generation_id_of

T = TypeVar("T")
Volumes = Mapping[str, Attachment]

log = logging.getLogger(__name__)


def names_of(disk: str, spec: VmSpec) -> dict[str, tuple[str, str]]:
    """Map each disk of the VM to (owner, origin image). `disk` is the UUID of the VM's domain."""
    if spec.adopted:
        return {}
    return {disk: (spec.id, spec.image)} | {data.life: (data.kept, data.kept) for data in spec.disks}


def lasting(disk: str, spec: VmSpec) -> dict[str, tuple[str, str]]:
    """Like `names_of`, but only the disks that outlast the VM."""
    return {name: whose for name, whose in names_of(disk, spec).items() if name != disk or not spec.fresh}


def labels_of(disk: str, spec: VmSpec) -> dict[str, Label]:
    """Like `names_of`, but maps each disk to the `Label` that the disk service stores."""
    return {name: Label(*whose, name == disk and spec.fresh) for name, whose in names_of(disk, spec).items()}


class Disks:
    """A boot disk is named by the UUID of its VM's domain, which is never reused and moves with the VM. A
    data disk gets a new name each time it is attached.

    `folder` holds the local service's sockets. The services of other hosts listen at `port`.
    """

    def __init__(self, folder: Path, port: int, node: str = "this host") -> None:
        self._node = node
        self._folder = folder
        self._port = port
        self.promised: dict[str, VmSpec] = {}
        """The disks that are reserved for VMs. libvirt may not know them yet."""
        self.locate: Callable[[str], str] = lambda _: ""
        """Resolves a host name to its address for disk traffic, or "" if unknown. Blocks."""

    def ask(self, request: control.Request[T]) -> T:
        """Send one request of `storage.protocol`. The other methods derive theirs from a VM or a host."""
        try:
            return control.ask(self._folder, request)
        except control.NoAnswer:
            raise Unreachable(
                f"{self._node}'s disk service does not answer",
                hint="it starts again by itself; if not: systemctl status luc-disks",
            ) from None
        except control.Unsupported:
            raise control.Unsupported(
                f"{self._node}'s disk service runs an older release than its agent",
                hint="systemctl restart luc-disks; guests wait for it",
            ) from None

    def attach(self, request: protocol.Attach) -> dict[str, str]:
        """Create a disk, with its replica if it is to have one, and return its image's metadata.

        The files of a `seed` are served beside it as the disk `DISK.seed`.
        """
        if request.source and (host := self.locate(request.source)):
            request = msgspec.structs.replace(request, source_address=f"{host}:{self._port}")
        about = self.ask(request)
        disk, vm, image = request.disk, request.vm, request.image
        try:
            if request.replicated:
                self.ask(protocol.Replicate(disk, vm, image, True, request.other_site, request.group))
        except LucError:
            self._follow(disk, "stopped", vm, image)
            raise
        return about

    def take_stopped(self, order: TakeDisk) -> None:
        attach = protocol.Attach(
            order.disk,
            order.volume,
            order.volume,
            again=True,
            replicated=True,
            former=order.former,
            source=order.source,
            other_site=order.other_site,
            group=order.group,
            pool=order.pool,
        )
        self.attach(attach)
        self.ask(protocol.End(order.disk, order.volume, order.volume))

    def replicate(self, disk: str, spec: VmSpec) -> None:
        """Start or stop replicating the VM's disks, according to `spec`. `disk` is the domain's UUID."""
        on = spec.durability == REPLICATED
        for name, (vm, image) in lasting(disk, spec).items():
            self.ask(protocol.Replicate(name, vm, image, on, spec.other_site, group=spec.id))

    def place(self, disk: str, spec: VmSpec) -> None:
        """Have the VM's disks move to their pools in the background. `disk` is the domain's UUID."""
        pools = {disk: spec.pool_of()} | {data.life: spec.pool_of(data) for data in spec.disks}
        self.ask(protocol.Place(pools))

    @contextmanager
    def promise(self, spec: VmSpec, volumes: Volumes, names: Iterable[str] = ()) -> Iterator[Volumes]:
        """Reserve disks for the VM during the block, and yield the attachment of each volume.

        `names` selects the volumes. The default is all volumes of the VM.
        """
        wanted = [*names] or [spec.id, *(data.kept for data in spec.disks)]
        chosen = {name: volumes.get(name) or Attachment(str(uuid4())) for name in wanted}
        self.promised |= {how.disk: spec for how in chosen.values()}
        try:
            yield chosen
        finally:
            for how in chosen.values():
                self.promised.pop(how.disk, None)

    def equip(
        self, volumes: Volumes, spec: VmSpec, image: str, seed: Mapping[str, str] | None
    ) -> tuple[dict[str, str], VmSpec]:
        """Attach the boot disk and the data disks of a VM. `image` is as in `ports.Perform`.

        Return the image's metadata, and the spec with these disks, CD versions and the image's hardware.
        """
        generation_id = generation_id_of(it.generation_share for it in volumes.values())
        spec = msgspec.structs.replace(spec, generation_id=generation_id or msgspec.UNSET)
        how = volumes[spec.id]
        own, disk = image in (LEFT, LAST) or bool(how.former and seal_of(image)), how.disk
        image = spec.image if own else image or spec.image
        if empty := not image:
            image = self.ask(protocol.EmptyDisk(next(iter(spec.cdroms), "")))
        cdroms, attached = tuple(map(self.cd, spec.cdroms)), ""
        data: list[DataDisk] = []
        try:
            # `extend` records each disk as it is attached, so that the cleanup sees it.
            data.extend(self.plug(each, volumes[each.kept], spec) for each in spec.disks)
            boot = protocol.Attach(
                disk,
                image,
                spec.id,
                seed,
                fresh=spec.fresh,
                size_bytes=disk_bytes(spec.disk_gib),
                pool=spec.pool_of(),
            )
            about = self.attach(_as_durable_as(spec, _again(boot, how) if own else boot))
            attached, hardware = disk, spec.hardware.settled(about)
            if hardware == spec.hardware.settled():  # the image adds nothing
                hardware = spec.hardware
            if empty and not spec.fresh:  # its own image keeps the hardware when the CD is gone
                self.ask(protocol.Prepare(disk, spec.id, image))
            if hardware.has_nvram:
                firmware = hardware.firmware or "bios"
                self.ask(protocol.RestoreNvram(disk, image, firmware, own=spec.id if own else ""))
        except BaseException:
            self.follow(attached, "stopped", msgspec.structs.replace(spec, disks=tuple(data)))
            raise
        return about, msgspec.structs.replace(spec, disks=tuple(data), hardware=hardware, cdroms=cdroms)

    def create_stopped(self, spec: VmSpec, volumes: Volumes) -> None:
        with self.promise(spec, volumes):
            _, equipped = self.equip(volumes, spec, LEFT, None)
            self.follow(volumes[spec.id].disk, "stopped", equipped)

    def pool_key(self, spec: VmSpec) -> str:
        """The pool for the VM's memory files: its own, unless that is unavailable."""
        with suppress(control.Unsupported, UnknownObject):
            return "" if spec.pool_of() == DEFAULT_POOL else self.ask(protocol.ChoosePool(spec.pool_of()))
        return ""

    def copy_memory(self, spec: VmSpec, image: str, volumes: Volumes, path: Path, *, save: bool) -> None:
        """Save or fetch the memory that belongs to `image`. Without its volume, that is in the store."""
        if not (how := volumes.get(name := memory_volume(image))):
            self.ask((protocol.Remember if save else protocol.Recall)(image, str(path)))
            return
        holder = spec.for_memory(name, replicated=how.replicated)
        with self.promise(holder, volumes):
            if save:
                self.ask(protocol.Make(name, (path.stat().st_size // HEAD_BYTES + 2) * HEAD_BYTES))
            attach = protocol.Attach(how.disk, name, name, pool=spec.pool_of())
            self.attach(_as_durable_as(holder, _again(attach, how)))
            try:
                self.ask(protocol.CopyMemory(how.disk, spec.id, str(path), to_disk=save))
            finally:
                self._follow(how.disk, "stopped", name, name)

    def cd(self, image: str) -> str:
        """`NAME@NUMBER` of a CD; "" for none, or for one that was removed."""
        return image and self.ask(protocol.Cd(image))

    def plug(self, disk: DataDisk, how: Attachment, spec: VmSpec) -> DataDisk:
        """Serve a data disk as it was last detached, or in the version that its `life` names."""
        size, version = disk_bytes(disk.size_gib), disk.life if disk.life.find("@") > 0 else ""
        version = "" if how.former and seal_of(version) else version
        if version or not how.former:
            self.ask(protocol.Make(disk=disk.kept, size_bytes=size, image=version or disk.image))
        data = protocol.Attach(
            how.disk, version or disk.kept, disk.kept, size_bytes=size, group=spec.id, pool=spec.pool_of(disk)
        )
        self.attach(_as_durable_as(spec, data if version else _again(data, how)))
        return msgspec.structs.replace(disk, life=how.disk)

    def step(self, names: Collection[str]) -> Step | None:
        """The transfer progress of the named disks or VM memory, or None if no transfer is running.

        Transfers are queued, so a waiting transfer counts as making progress while others do.
        """
        try:
            found = self.ask(protocol.Transfers())
        except LucError:  # the disk service is restarting
            return None
        for name, done_bytes, total_bytes in (found[name] for name in names if name in found):
            return Step(name, done_bytes / 2**20, total_bytes / 2**20)
        others_mib = sum(done_bytes for _, done_bytes, _ in found.values()) / 2**20
        return Step("waiting for the store", others_mib) if found else None

    def elsewhere_bytes(self, disk: str, spec: VmSpec) -> int | None:
        """The bytes of a VM's disks still to fetch from its previous host, or None once complete."""
        return self.ask(protocol.ElsewhereBytes([*names_of(disk, spec)]))

    def precopy(self, name: str, address: str, rate_bytes_s: float) -> int | None:
        """Start or continue copying one disk to the migration target. `keep` pauses the copy.

        Returns the bytes left, or None once the VM may migrate. A rate of 0 means no limit.
        """
        there = f"{address}:{self._port}"
        return self.ask(protocol.Precopy(disk=name, address=there, rate_bytes_s=rate_bytes_s))

    def leave(self, disk: str, address: str, spec: VmSpec) -> Way:
        """Before a migration, make the target host serve the disks too. Return the sockets to use."""
        there = f"{address}:{self._port}"
        for data in spec.disks:
            self.ask(protocol.Send(disk=data.life, address=there))
        return self.ask(protocol.Leave(disk=disk, address=there, vm=spec.id))

    def set_tunnel_timeout(self, disk: str, timeout_s: float) -> None:
        with suppress(LucError):  # the tunnel keeps its default
            self.ask(protocol.SetTunnelTimeout(disk, timeout_s))

    def limit_tunnel(self, disk: str, rate_bytes_s: float) -> None:
        self.ask(protocol.LimitTunnel(disk, rate_bytes_s))

    def tunnel_rate_bytes_s(self, disk: str) -> float:
        with suppress(LucError):  # the disk service is that of 0.4.0
            return self.ask(protocol.TunnelRate(disk))
        return 0.0

    def keep(self, disk: str, address: str, spec: VmSpec, way: Way | None = None) -> None:
        """Undo `precopy` and `leave` after a migration that failed or never began."""
        there = f"{address}:{self._port}"

        def keep(name: str) -> None:
            meeting = Path(way.memory).name if way and name == disk else ""
            with suppress(LucError):  # the target drops an abandoned copy by itself
                self.ask(protocol.Keep(disk=name, address=there, meeting=meeting))

        with ThreadPoolExecutor(thread_name_prefix="keep") as threads:  # each may wait for a dead target
            list(threads.map(keep, (*(data.life for data in spec.disks), disk)))

    @contextmanager
    def leaving(self, disk: str, spec: VmSpec) -> Iterator[None]:
        """Reserve the VM's disks during a migration, so that they never look orphaned before `gone`."""
        names = names_of(disk, spec)
        self.promised |= dict.fromkeys(names, spec)
        try:
            yield
        finally:
            for name in names:
                self.promised.pop(name, None)

    def gone(self, disk: str, spec: VmSpec) -> None:
        """Tell the disk service that the VM has migrated to another host."""
        for name in names_of(disk, spec):
            with suppress(LucError):  # the target also reports this when it takes over the disk
                self.ask(protocol.Gone(name))

    def acquire(self, disk: str) -> None:
        """Take over the disk of a VM that has arrived. Raises if the former host has withdrawn it."""
        self.ask(protocol.Take(disk))
        self.ask(protocol.Unsaved([disk]))

    def withdraw(self, disk: str, address: str) -> None:
        """Cancel a handover. Returns once the host at `address` owns the disk or can no longer take it."""
        self.ask(protocol.Keep(disk=disk, address=f"{address}:{self._port}"))

    def has_left(self, disk: str) -> bool:
        """Whether another host has taken the disk over. It is deleted here once that host has all of it."""
        listed, _, _ = self.ask(protocol.ListDisks({}))
        return all(found.left for found in listed if found.disk == disk)

    def follow(self, disk: str, change: str, spec: VmSpec) -> None:
        """Tell the service that a VM has arrived or ended. `disk` is its domain's UUID, or "" if none."""
        for name, whose in names_of(disk, spec).items():
            self._follow(name, change, *whose)

    def _follow(self, disk: str, change: str, vm: str = "", image: str = "") -> None:
        try:
            if disk:
                self.ask(protocol.Take(disk) if change == "arrived" else protocol.End(disk, vm, image))
        except LucError as error:  # `tend` or `CloseDisk` catches up
            log.warning("the disk %s of a VM that has %s: %s", disk, change, error)

    def unplug(self, disk: DataDisk) -> None:
        """Tell the disk service that a data disk was detached."""
        self._follow(disk.life, "stopped", disk.kept, disk.kept)

    def tend(self, machines: Iterable[tuple[str, VmSpec]]) -> None:
        """Take over the disks of these local VMs. Their previous hosts can then no longer write them."""
        for disk, spec in machines:
            self.follow(disk, "arrived", spec)


def _as_durable_as(spec: VmSpec, request: protocol.Attach) -> protocol.Attach:
    """The request with replication enabled, if the VM asks for it and the disk is persistent."""
    if spec.durability != REPLICATED or request.fresh:
        return request
    return msgspec.structs.replace(request, replicated=True, other_site=spec.other_site, group=spec.id)


def _again(request: protocol.Attach, how: Attachment) -> protocol.Attach:
    """The request, changed to reattach an existing volume with its current content."""
    return msgspec.structs.replace(
        request, again=True, former=how.former, force=how.force, least=how.least, source=how.source
    )
