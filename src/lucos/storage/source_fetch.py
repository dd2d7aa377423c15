"""Downloads an image of the catalogue, verifies it and stores it. Calls block."""

from __future__ import annotations

import re
from contextlib import suppress

from lucos.api.requests import FetchedImage
from lucos.common.errors import AlreadyExists, InputError, UnknownObject
from lucos.images.blobs import Version
from lucos.images.formats import open_disks
from lucos.images.formats.download import checksum_of, opened
from lucos.images.formats.qemu import Progress
from lucos.model.image_source import ImageSource, image_of
from lucos.model.ve.owners import SHARED
from lucos.storage.library import Library


def download_note(note: str) -> str:
    """The start of a note that marks a download, or ""."""
    found = re.match(r"\S+, checksum \w*", note)
    return found[0] if found else ""


def _note(source: str, checksum: str = "") -> str:
    """The stored note that marks a version as a download of `source`."""
    return f"{source}, checksum {checksum[:16]}"


def fetched_version(images: Library, source: str) -> Version | None:
    """The latest download of a source. Raises `AlreadyExists` if another image has its name."""
    with suppress(UnknownObject):
        image, version = images.catalogue.resolve(image_of(source))
        # Users choose the notes of their imports, but cannot import without an owner.
        if not image.owner and version.note.startswith(_note(source)):
            return version
        raise AlreadyExists(
            f"the image {image.name} exists, and is no download of {source}",
            hint=f"write {image.name} to use that image; after luc image rm {image.name}, {source} works",
        )
    return None


def fetch_source(images: Library, source: ImageSource, progress: Progress) -> FetchedImage:
    present = fetched_version(images, source.name)
    checksum = checksum_of(source.url, source.checksums)
    name, note = source.image, _note(source.name, checksum)
    if present and present.note == note:
        return FetchedImage(name, present.number, changed=False)
    try:
        with opened(source.url, images.downloads_dir, progress, checksum) as path:
            disks = open_disks(path, "", progress)
            if len(disks) > 1:
                raise InputError(f"the file has {len(disks)} disks, and an image has one")
            with images.collecting_if_full():
                if fetched_version(images, source.name):
                    images.put(name, disks[0], note=note, about={}, progress=progress)
                else:
                    images.add(name, disks, codec="none", note=note, progress=progress, tags=[SHARED])
    except InputError as error:
        hint = error.hint or "nothing was stored; try again, or check the URL with luc image source ls"
        raise InputError(f"{source.name}: {error.message}", hint=hint) from None
    return FetchedImage(name, images.catalogue.resolve(name).version.number)
