"""Each site numbers its own image versions. So a VM of another site gets NAME@VERSION as a plain image."""

from __future__ import annotations

import re
from collections.abc import Container
from contextlib import suppress
from hashlib import sha256

from msgspec.structs import replace

from lucos.access.owners.stock import images_in
from lucos.api.requests import CloneImage, ImageInfo
from lucos.common.errors import UnknownObject
from lucos.control.context import Context
from lucos.environments.backups.contents import vm_with_images
from lucos.model import VirtualEnvironment
from lucos.sites.spans.coordinator import ask


async def with_plain_images(
    context: Context, ve: VirtualEnvironment, known: VirtualEnvironment | None, elsewhere: Container[str]
) -> VirtualEnvironment:
    """An existing VM keeps the image that it got."""
    had, vms = {vm.id: images_in([vm]) for vm in (known.vms if known else ())}, []
    for vm in ve.vms:
        plain, own = {}, had.get(vm.id, set())
        for version in sorted(each for each in images_in([vm]) - own if "@" in each):
            if kept := [each for each in own if each.rpartition("-")[0] == _stem(version)]:
                plain[version] = min(kept)
            elif vm.id in elsewhere:
                plain[version] = await _image_of(context, version)
        vms.append(vm_with_images(vm, plain))
    return replace(ve, vms=(*vms,))


def _stem(version: str) -> str:
    return re.sub(r"[^\w-]", "-", version)


async def _image_of(context: Context, version: str) -> str:
    """The clone takes no space. Its name differs for each content and owner."""
    here = context.agent.sites.name
    found = await ask(context, here, ImageInfo(version))
    identity = f"{here} {found.blob} {found.version} {context.caller.confined_to}"
    name = f"{_stem(version)}-{sha256(identity.encode()).hexdigest()[:8]}"
    with suppress(UnknownObject):
        return (await ask(context, here, ImageInfo(name))).name
    await ask(context, here, CloneImage(version, name))
    return name
