"""Lists the images of other cells, and fetches the images that a request names as `SITE/IMAGE`.

Each step is an ordinary request of the caller, so each cell applies the caller's rights and quota.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import TypeVar

from msgspec.structs import replace

from lucos.access.dispatch import answer
from lucos.access.forwarding.calls import call_site
from lucos.access.site_login import signer_of
from lucos.access.trail import audited
from lucos.api import requests
from lucos.common.errors import AlreadyExists, Forbidden, InputError, LucError, UnknownObject, Unreachable
from lucos.control.context import Context, Permission
from lucos.control.table import TABLE, OwnerAccess, operation
from lucos.sites.health import outages_of
from lucos.sites.shared.replication import failing_cells
from lucos.storage.copies.pinned import is_copy

LIST_S = 20.0

T = TypeVar("T")


@operation(requests.SiteImages, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def site_images(context: Context, request: requests.SiteImages) -> requests.SiteImageList:
    found, sites = requests.SiteImageList([], {}), context.agent.sites
    try:
        signer_of(context)
    except Forbidden as error:
        return replace(found, errors=dict.fromkeys(sites.others, error.in_full))
    if not request.names:  # a search by name, as before a removal, must find a site that has just returned
        with suppress(Unreachable):
            found.errors.update(
                {it.cell: f"unreachable: {it.error}" for it in await outages_of(context.agent)}
            )

    async def ask(site: str) -> bool:
        if site in found.errors:
            return False
        try:
            listing = await call_site(context, site, requests.Images(**request.args), LIST_S)
            found.images.extend(replace(row, name=f"{site}/{row.name}") for row in listing.images)
        except LucError as error:
            found.errors[site] = error.message.removeprefix(f"the site {site} is ")
        return True

    await failing_cells(context.agent, ask)
    return replace(found, images=sorted(found.images, key=lambda row: row.name))


async def copy_images(context: Context, references: Iterable[str], site: str = "") -> None:
    """Copy images, each named `SITE/IMAGE`, to `site`, by default this cell."""
    sites = context.agent.sites
    await sites.refresh()
    sources: dict[str, str] = {}
    for source, name in (reference.split("/") for reference in sorted(references)):
        if sources.setdefault(name, source := source.lower()) != source:
            why = f"{sources[name]}/{name} and {source}/{name} would both be called {name}"
            raise InputError(why, hint=f"luc image pull {name} --from {source} --name OTHER renames one")
    for name, source in sources.items():
        if source != (target := site.lower() or sites.name):
            await _fetch(context, name, source, target)


async def _fetch(context: Context, name: str, source: str, target: str) -> None:
    """An existing copy is used without asking its source, which may be cut off or removed."""
    present = None
    with suppress(UnknownObject):
        present = await ask_site(context, target, requests.ImageInfo(name))
    if present and is_copy(present.note, source, name):
        return
    if source not in context.agent.sites.cells:
        hint = "an image is NAME or SITE/NAME, as in luc image ls; luc image import makes one of a file"
        raise UnknownObject(f"there is no autonomous site {source!r} for the image {name}", hint=hint)
    if present:
        raise AlreadyExists(
            f"{target} has an image {name} that is no copy of {source}/{name}",
            hint=f"write {name} to use that image; or luc image pull {name} --from {source} --name OTHER",
        )
    original = await ask_site(context, source, requests.ImageInfo(name))
    if "of" in original.about:
        hint = f"luc image pull {name} --from {source} --name OTHER copies it"
        raise InputError(f"{source}/{name} belongs to a VM or a job", hint=hint)
    offer = await ask_site(context, source, requests.OfferImage(name, target))
    await ask_site(
        context, target, requests.PullImage(source, offer.ticket, name, offer.size_bytes, offer.note)
    )
    if original.image_tags:
        with suppress(Forbidden):  # only an admin shares an image
            await ask_site(context, target, requests.TagImage(name, original.image_tags))


async def ask_site(context: Context, site: str, request: requests.Request[T]) -> T:
    if site != context.agent.sites.name:
        return await call_site(context, site, request)
    is_audited = context.caller.token and not TABLE[type(request)].reads
    async with audited(context, request) if is_audited else nullcontext():
        return await answer(context, request)
