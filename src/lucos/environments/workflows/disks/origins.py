"""The images from which new volumes are created."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from lucos.environments.context import TrackerContext
from lucos.model import VmSpec
from lucos.model.vm.volume import may_be_on_host
from lucos.volumes.records import read_named
from lucos.volumes.transfers import store_images


def origins_of(vms: Collection[VmSpec]) -> dict[str, str]:
    """The image from which each volume of these VMs is created."""
    return {vm.id: vm.image for vm in vms} | {disk.kept: disk.image for vm in vms for disk in vm.disks}


async def store_origins(ctx: TrackerContext, origins: Mapping[str, str]) -> None:
    """Upload the disks of stopped VMs from which new volumes are created. Call it before locking the VE."""
    if copies := {name: image for name, image in origins.items() if may_be_on_host(image)}:
        for name, lineage in (await read_named(ctx.calls, copies)).items():
            if (volume := lineage.current) and volume.begun and not volume.fresh:
                del copies[name]
        await store_images(ctx.calls, copies.values(), ctx.progress, ctx.gone)
