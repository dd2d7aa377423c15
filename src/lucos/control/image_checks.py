"""Checks that VMs' images exist, are of the right kind (disk or CD), and can boot. Sizes VMs by them."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial

from msgspec import UNSET, UnsetType, convert
from msgspec.structs import replace

from lucos.common.errors import InputError, UnknownObject
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.queries.trackers import Emit
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, StoreImages
from lucos.images.boot_detection import CD, lacks_loader
from lucos.model import Event, Hardware, VmSpec
from lucos.model.events import EventKind
from lucos.model.vm.features import unusual
from lucos.model.vm.fields import SMALL_MIB
from lucos.model.vm.hardware import BIOS_ONLY_BUSES
from lucos.model.vm.volume import may_be_on_host

USUAL_MIB, WINDOWS_MIB = 1024, 4096

Metadata = Mapping[str, dict[str, str]]
"""By image."""


async def _described(agent: AgentComponents, images: Iterable[str], known: Metadata | None) -> Metadata:
    about = {"": {}, **(known or {})}
    return about | {
        image: await agent.check_image(image) for image in dict.fromkeys(images) if image not in about
    }


async def with_memory(
    agent: AgentComponents, vms: Sequence[VmSpec], known: Metadata | None = None
) -> tuple[VmSpec, ...]:
    """Choose the default memory of VMs that specify none, from the image or else the first CD."""
    # A program may have changed the size since it read the file.
    vms = [vm if vm.memory_mib == SMALL_MIB else replace(vm, unset=()) for vm in vms]
    media = {vm.id: vm.image or next(iter(vm.cdroms), "") for vm in vms if "memory_mib" in vm.unset}
    about = await _described(agent, media.values(), known)
    return tuple(_sized(vm, about[media[vm.id]]) if vm.id in media else vm for vm in vms)


def _sized(vm: VmSpec, about: dict[str, str]) -> VmSpec:
    if "memory_mib" in about:  # a template
        memory_mib = int(about["memory_mib"])
    elif "memory_min_mib" in about:  # the mini image, or one derived from it
        memory_mib = max(SMALL_MIB, int(about["memory_min_mib"]))
    else:
        memory_mib = WINDOWS_MIB if vm.hardware.settled(about).os == "windows" else USUAL_MIB
    return replace(vm, memory_mib=min(memory_mib, vm.memory_max_mib or memory_mib))


async def with_hardware(
    agent: AgentComponents, vms: Sequence[VmSpec], known: Metadata | None = None
) -> tuple[VmSpec, ...]:
    """Note the hardware that each VM's image asks for, as not every hypervisor has it."""
    about = await _described(agent, (vm.image for vm in vms), known)

    @cache
    def added(own: Hardware, image: str) -> Hardware | UnsetType:
        asked = unusual(own.settled(about[image]).chosen())
        more = {name: value for name, value in asked.items() if getattr(own, name) is None}
        return convert(more, Hardware) if more else UNSET

    return tuple(replace(vm, image_hardware=added(vm.hardware, vm.image)) for vm in vms)


async def update_images(agent: AgentComponents, images: Iterable[str]) -> None:
    """Flush any `images` that are seals or stopped disks to the store, where they may not exist yet."""
    if names := tuple(sorted(set(filter(may_be_on_host, images)))):
        await call(agent, ENVIRONMENTS, partial(StoreImages, images=names), ACTION_TIMEOUT_S)


async def check_images(
    agent: AgentComponents, vms: Sequence[VmSpec], known: Metadata | None = None
) -> Metadata:
    await update_images(agent, (vm.image for vm in vms))
    known = await _described(agent, (vm.image for vm in vms), known)
    for image in (vm.image for vm in vms):
        if CD in known[image]:
            hint = f'in [[vm]] of a VE file, write cdrom = "{image}" and disk_gib = 20, and no image'
            raise InputError(f"{image} is a CD, and cannot be the disk of a VM", hint=hint)
    for vm in (vm for vm in vms if vm.hardware.disk_bus in BIOS_ONLY_BUSES):
        if vm.hardware.settled(known[vm.image]).firmware != "bios":
            why = f"{vm.image} needs UEFI, which cannot boot from {vm.hardware.disk_bus}"
            raise InputError(why, hint='write disk_bus = "sata"')
    for image in dict.fromkeys(cd for vm in vms for cd in vm.cdroms):
        await check_cd(agent, image, known)
    return known


async def warn_of_firmware(
    agent: AgentComponents, vms: Sequence[VmSpec], emit: Emit, known: Metadata | None = None
) -> None:
    """Warn if a VM's boot media seem to lack a loader for its firmware.

    This is no error: UEFI also finds loaders outside EFI partitions, and a guest may have installed one.
    """
    kinds = {(vm.hardware.firmware, vm.image, vm.cdroms): vm for vm in reversed(vms)}
    for vm in kinds.values():
        firmware, media = vm.hardware.firmware, [image for image in (vm.image, *vm.cdroms[:1]) if image]
        about = await _described(agent, media if firmware else (), known)
        lacking = [lacks_loader(about[image], firmware) for image in media if firmware]
        if lacking and all(lacking):
            text = (
                f'{vm.id} has firmware = "{firmware}", but {media[0]} seems to boot only by '
                f"{'UEFI' if firmware == 'bios' else 'BIOS'}; without that line it gets the image's firmware"
            )
            await emit(Event(time.time(), agent.node, EventKind.WARNING, vm.id, text))


async def check_cd(agent: AgentComponents, image: str, known: Metadata | None = None) -> None:
    try:
        is_disk = image and CD not in (await _described(agent, [image], known))[image]
    except (InputError, UnknownObject) as error:
        if image.lower().endswith(".iso"):
            error.hint = f"luc image import {shlex.quote(image)} makes an image of the file; name that image"
        raise
    if is_disk:
        raise InputError(f"{image} is a disk, not a CD", hint="luc image import makes a CD of an ISO file")
