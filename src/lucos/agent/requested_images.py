"""Fetches the images that a request names as `SITE/IMAGE` or `NAME:RELEASE`, before its handler runs."""

from __future__ import annotations

import asyncio
import re
from typing import TypeVar

from msgspec.structs import replace

from lucos.access.dispatch import check_permission
from lucos.access.owners.stock import images_in
from lucos.agent.operations.image_sources import stored_copy
from lucos.api import requests
from lucos.common.errors import AlreadyExists
from lucos.control.context import Context
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import REMOTE_IMAGE, local_image, remote_images
from lucos.model.image_source import image_of
from lucos.model.ve.edits import Edits
from lucos.sites.copies.site_images import ask_site, copy_images

_MAY_BE_REMOTE = re.compile(r"image['\" \t]*=[^=]*[/:]")

T = TypeVar("T")


async def with_images(context: Context, request: requests.Request[T], site: str = "") -> requests.Request[T]:
    """Bring the request's images to `site`, by default this cell. Returns the request for its handler."""
    references = await _references(request)
    if site:  # that site downloads from its own catalogue
        references = {image: ve for image, ve in references.items() if "/" in image}
    if not references:
        return request
    check_permission(context, request)
    if of_sites := [image for image in references if "/" in image]:
        await copy_images(context, of_sites, site)
    for source in sorted(references.keys() - of_sites):
        await _download(context, source.lower(), references[source])
    changes = {"image": local_image(request.image)} if isinstance(request, requests.Launch) else {}
    return replace(request, **changes)


async def _references(request: requests.Request[object]) -> dict[str, str]:
    """The references, each with its VE."""
    match request:
        case requests.Launch(image=image, name=name) if re.fullmatch(REMOTE_IMAGE, image):
            return {image: name}
        case requests.Run() | requests.Deploy() | requests.Plan() | requests.Apply() if request.file:
            files = [request.file]
        case requests.Edit(edits=Edits(image=str(image)), target=target) if re.fullmatch(REMOTE_IMAGE, image):
            return {image: target.partition(".")[0]}
        case requests.Submit():
            files = [job.file for job in request.files]
        case _:
            return {}
    found: dict[str, str] = {}
    for file in files:
        if _MAY_BE_REMOTE.search(file.text):
            found |= await asyncio.to_thread(remote_images, file)
    return found


async def _download(context: Context, source: str, ve: str) -> None:
    """A stored copy is used without asking the publisher, so that a site works without its uplink."""
    try:
        if not await stored_copy(context, source):
            await ask_site(context, context.agent.sites.name, requests.FetchImage(source))
    except AlreadyExists:
        # A VE keeps the image that came with it from a backup or another site.
        span = await SPANS.get(context.agent, ve)
        record = span.ve if span else await VES.get(context.agent, ve)
        if not (record and image_of(source) in images_in(record.vms)):
            raise
