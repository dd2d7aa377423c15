"""Every member gets the images of all VMs, because an automatic hand-over has no user to permit a copy."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.access.owners.stock import images_in
from lucos.api.requests import OfferImage, PullImage, RecordPart
from lucos.common.errors import Refused, UnknownObject
from lucos.control.context import Context
from lucos.environments.records.spans import part_of
from lucos.model import VirtualEnvironment
from lucos.model.vm.fields import SETTINGS, Changes
from lucos.model.vm.volume import may_be_volume
from lucos.sites.spans.coordinator import Parts, ask, ask_each

Copies = list[tuple[str, str]]
"""Pairs of a site and an image."""


async def missing_images(context: Context, ve: VirtualEnvironment) -> list[str]:
    missing = []
    for image in sorted(images_in(ve.vms)):
        try:
            await context.agent.check_image(image)
        except UnknownObject:
            missing.append(image)
    return missing


def _check_older_site(site: str, whole: VirtualEnvironment) -> None:
    """Release 0.4.0 would drop the settings that it does not know, and so give a guest other hardware."""
    for row in (it for it in SETTINGS if it.since and it.changes is Changes.RESTART):
        for vm in filter(row.is_new_in, whole.vms):
            why = f"{vm.id}: {row.requirement(vm)}, but it is older in {site}"
            raise Refused(why, hint=f"run luc cluster upgrade in {site}")


async def check_members(
    context: Context, whole: VirtualEnvironment, parts: Parts, source: str = ""
) -> Copies:
    """Have each member check that it can take the VE. Returns the images to copy from `source`, or here."""
    source, sites, copies = source or context.agent.sites.name, whole.sites or {}, []
    for site in (site for site, part in parts.items() if not part.moves_whole):
        _check_older_site(site, whole)
    missing = await ask_each(context, dict.fromkeys(sites, RecordPart(whole, dry_run=True)))
    for site in sorted(sites.keys() - {source}):
        for image in sorted(images_in(whole.vms).intersection(missing[site])):
            # Each site numbers its own versions, and the disk of a VM stays with that VM.
            if not ("@" in image or may_be_volume(image) or image in missing[source]):
                copies.append((site, image))
            elif image in images_in(part_of(whole, sites[site]).vms):
                hint = "luc image clone makes an image of a version or a disk; name that image"
                raise Refused(
                    f"{site} lacks the image {image}, which cannot be copied by that name", hint=hint
                )
            else:
                await context.warn(
                    whole.name, f"{site} lacks the image {image}: its VMs cannot migrate there"
                )
    return copies


async def copy_images(context: Context, copies: Iterable[tuple[str, str]], source: str = "") -> None:
    source = source or context.agent.sites.name
    for site, image in copies:
        offer = await ask(context, source, OfferImage(image, site))
        await ask(context, site, PullImage(source, offer.ticket, image, offer.size_bytes, offer.note))
