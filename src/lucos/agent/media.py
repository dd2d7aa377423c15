"""Checks that VMs' images exist, are of the right kind (disk or CD), and can boot."""

from __future__ import annotations

import shlex
import time
from collections.abc import Sequence

from lucos.agent.asking import Emit
from lucos.agent.parts import Parts
from lucos.agent.protocol import WARNING
from lucos.errors import InputError, UnknownObject
from lucos.images.booting import CD, lacks_loader
from lucos.model import Event, VmSpec


async def check_images(agent: Parts, vms: Sequence[VmSpec]) -> None:
    for image in dict.fromkeys(vm.image for vm in vms if vm.image):
        if CD in await agent.check_image(image):
            hint = f'in [[vm]] of a VE file, write cdrom = "{image}" and disk_gib = 20, and no image'
            raise InputError(f"{image} is a CD, and cannot be the disk of a VM", hint=hint)
    for image in dict.fromkeys(cd for vm in vms for cd in vm.cdroms):
        await check_cd(agent, image)


async def warn_of_firmware(agent: Parts, vms: Sequence[VmSpec], emit: Emit) -> None:
    """Only warn: UEFI also finds loaders outside EFI partitions, and a guest may have installed one."""
    kinds = {(vm.hardware.firmware, vm.image, vm.cdroms): vm for vm in reversed(vms)}
    for vm in kinds.values():
        firmware, media = vm.hardware.firmware, [image for image in (vm.image, *vm.cdroms[:1]) if image]
        lacking = [lacks_loader(await agent.check_image(image), firmware) for image in media if firmware]
        if lacking and all(lacking):
            text = (
                f'{vm.id} has firmware = "{firmware}", but {media[0]} seems to boot only by '
                f"{'UEFI' if firmware == 'bios' else 'BIOS'}; without that line it gets the image's firmware"
            )
            await emit(Event(time.time(), agent.node, WARNING, vm.id, text))


async def check_cd(agent: Parts, image: str) -> None:
    try:
        is_disk = image and CD not in await agent.check_image(image)
    except (InputError, UnknownObject) as error:
        if image.lower().endswith(".iso"):
            error.hint = f"luc image import {shlex.quote(image)} makes an image of the file; name that image"
        raise
    if is_disk:
        raise InputError(f"{image} is a disk, not a CD", hint="luc image import makes a CD of an ISO file")
