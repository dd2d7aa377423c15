"""Checks that the images of VMs are there, and that disks are disks and CDs are CDs."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

from lucos.errors import InputError, UnknownObject
from lucos.images.booting import CD
from lucos.model import VmSpec

if TYPE_CHECKING:
    from lucos.agent.parts import Parts


async def check_images(agent: Parts, vms: Sequence[VmSpec]) -> None:
    for image in dict.fromkeys(vm.image for vm in vms if vm.image):
        if CD in await agent.check_image(image):
            hint = f'in [[vm]] of a VE file, write cdrom = "{image}" and disk_gib = 20, and no image'
            raise InputError(f"{image} is a CD, and cannot be the disk of a VM", hint=hint)
    for image in dict.fromkeys(cd for vm in vms for cd in vm.cdroms):
        await check_cd(agent, image)


async def check_cd(agent: Parts, image: str) -> None:
    try:
        is_disk = image and CD not in await agent.check_image(image)
    except (InputError, UnknownObject) as error:
        if image.lower().endswith(".iso"):
            error.hint = f"luc image import {shlex.quote(image)} makes an image of the file; name that image"
        raise
    if is_disk:
        raise InputError(f"{image} is a disk, not a CD", hint="luc image import makes a CD of an ISO file")
