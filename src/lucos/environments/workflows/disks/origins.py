"""The images from which new volumes are created."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from lucos.common.errors import Refused
from lucos.environments.context import TrackerContext
from lucos.model import VmSpec
from lucos.model.vm.volume import may_be_on_host
from lucos.volumes.records import read_named
from lucos.volumes.transfers import store_images, wait_stored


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


async def store_new_disks(ctx: TrackerContext, vms: Collection[VmSpec]) -> None:
    """Upload the unused data disks that these VMs will get, if they fail over from the store."""
    names = [disk.kept for vm in vms if vm.leased and vm.needs_store for disk in vm.disks]
    lineages = await read_named(ctx.calls, names)
    unused = [name for name, it in lineages.items() if it.current and it.current.is_closed]
    for obstacle in (await wait_stored(ctx.calls, unused, ctx.progress, ctx.gone)).values():
        if not (obstacle.silent or obstacle.vm):  # else the start promotes its replica, or refuses
            raise Refused(obstacle.text, hint="try again when luc doctor finds nothing wrong with that host")
