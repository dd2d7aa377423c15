"""Operations on the catalogue of published images."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from urllib.parse import urljoin

from lucos.access.owners.rules import rule
from lucos.api import requests
from lucos.api.requests import FetchedImage, SourceRow
from lucos.cluster.disk_service import open_images
from lucos.common.errors import AlreadyExists, InputError, Refused, UnknownObject, Unreachable
from lucos.control.context import Context, Permission
from lucos.control.image_worker import run_fetch, worker_slot
from lucos.control.orders import with_progress
from lucos.control.table import OwnerAccess, operation
from lucos.images.formats.checksums import typed_checksum
from lucos.images.formats.download import is_address, name_in
from lucos.model.image_source import BUILT_IN, SOURCE_NAME, ImageSource, ImageSources, image_of
from lucos.sites.copies.images import only_pull
from lucos.storage.source_fetch import fetched_version
from lucos.storage.source_records import IMAGE_SOURCES

SOURCES_MAX = 100


@operation(requests.Sources, needs=Permission.LOOK, owners=OwnerAccess.PUBLIC)
async def sources(context: Context, _request: requests.Sources) -> list[SourceRow]:
    return [*map(_row, (await _catalogue(context)).by_name.values())]


@operation(requests.AddSource, needs=Permission.GOVERN, recorded=False, always_audited=True)
async def add_source(context: Context, request: requests.AddSource) -> SourceRow:
    source = _checked(request)

    def add(known: ImageSources | None) -> ImageSources:
        after = (known or ImageSources()).with_source(source.name, source)
        if len(after.by_name) > SOURCES_MAX:
            why = f"the catalogue has at most {SOURCES_MAX} sources"
            raise Refused(why, hint="luc image source rm removes one")
        for other in after.by_name.values():
            if other.image == source.image and other != source:
                why = f"{other.name} and {source.name} would both be stored as {source.image}"
                raise AlreadyExists(why, hint="choose another name")
        return after

    await IMAGE_SOURCES.update(context.agent, "", add)
    return _row(source)


@operation(requests.RemoveSource, needs=Permission.GOVERN, recorded=False, always_audited=True)
async def remove_source(context: Context, request: requests.RemoveSource) -> None:
    name = _find(await _catalogue(context), request.name).name
    await IMAGE_SOURCES.update(
        context.agent, "", lambda known: (known or ImageSources()).with_source(name, None)
    )


# An owner's download counts against no quota: it is shared, and happens once for each source.
@operation(
    requests.FetchImage, needs=Permission.OPERATE, interruptible=True, owners=rule("name", update=None)
)
async def fetch_image(context: Context, request: requests.FetchImage) -> FetchedImage:
    source = _find(await _catalogue(context), request.name)

    async def fetch() -> FetchedImage:
        async with only_pull(context, source.image):
            if not request.update and (present := await stored_copy(context, source.name)):
                return present
            async with worker_slot(context, carries_bytes=True):
                return await run_fetch(context.agent.config, source, context.emit)

    try:
        fetched: FetchedImage = await with_progress(context, fetch(), set())
    except Unreachable as error:
        error.hint = error.hint or (
            f"{context.agent.node} downloads the image; without internet access, "
            "use luc image import FILE, or name a mirror with luc image source add"
        )
        raise
    return fetched


async def stored_copy(context: Context, source: str) -> FetchedImage | None:
    def find() -> FetchedImage | None:
        with closing(open_images(context.agent.config)) as images:
            version = fetched_version(images, source)
        return FetchedImage(image_of(source), version.number, changed=False) if version else None

    return await asyncio.to_thread(find)


async def _catalogue(context: Context) -> ImageSources:
    return await IMAGE_SOURCES.get(context.whole_agent) or ImageSources()


def _find(catalogue: ImageSources, name: str) -> ImageSource:
    if source := catalogue.by_name.get(name.lower()):
        return source
    hint = f"it has {', '.join(catalogue.by_name) or 'no source'}; luc image source add extends it"
    raise UnknownObject(f"the catalogue has no {name[:130]!r}", hint=hint)


def _row(source: ImageSource) -> SourceRow:
    built_in = source == BUILT_IN.get(source.name)
    return SourceRow(source.name, source.image, source.url, source.checksums, built_in)


def _checked(request: requests.AddSource) -> ImageSource:
    name, url, checksums = request.name.lower(), request.url.strip(), request.checksums.strip()
    if name in BUILT_IN and not (url or checksums):
        return BUILT_IN[name]
    if not re.fullmatch(SOURCE_NAME, name):
        hint = "write NAME:RELEASE, such as fedora:44, with letters, digits, '.', '-' and '_'"
        raise InputError(f"{request.name[:130]!r} is not the name of a source", hint=hint)
    _check_url(url)
    hint = "give --checksums the https URL of a list such as SHA256SUMS, or the SHA-256 checksum itself"
    if not checksums:
        raise InputError(f"{name} needs a checksum", hint=hint)
    if typed := typed_checksum(checksums):
        return ImageSource(name, url, typed)
    name_in(checksums)
    _check_url(checksums := urljoin(url, checksums))
    if not checksums.lower().startswith("https:"):
        raise InputError(f"{checksums} is not encrypted, so it cannot verify an image", hint=hint)
    return ImageSource(name, url, checksums)


def _check_url(url: str) -> None:
    hint = "luc image import takes files and private URLs"
    if not is_address(url):
        raise InputError("a source needs a URL that begins with https: or http:", hint=hint)
    name_in(url)
    if "?" in url:
        raise InputError("a source's URL has no query, because all users can read the catalogue", hint=hint)
