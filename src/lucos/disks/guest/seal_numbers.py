"""Gives seals version numbers in their volumes' images, without an upload.

1. A placeholder takes the image's next number. It repeats the latest version, so commits pass over it.
2. Its number resolves to the seal, never to the data that it repeats.
3. After the seal's upload the placeholder is filled, and is an ordinary version.
4. The latest version can be neither filled nor dropped, so a placeholder without a seal succeeds it first.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from lucos.common.errors import UnknownObject
from lucos.disks.guest.nvram import Nvram
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.forgotten import forget_versions
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, seal_image


def reserve_number(blobs: Blobs, blob: str, seal: str, note: str) -> int:
    """Idempotent."""
    while True:
        versions = blobs.log(blob)
        found = next((it for it in versions if it.placeholder == seal), None)
        if version := found or _repeat(blobs, versions[0], seal, note):
            fill_number(blobs, seal)
            return version.number


def fill_number(blobs: Blobs, seal: str) -> None:
    """Does nothing unless the seal is uploaded. A placeholder that is a mirror's base stays unfilled."""
    with suppress(UnknownObject), blobs.protecting(), blobs.records.surely():
        image, content = Catalogue(blobs).resolve(seal_image(seal))
        if content.number == EMPTY_SEAL_VERSION or not (blob := image.about["volume"]):
            return
        for version in (it for it in blobs.log(blob) if it.awaited_seal == seal):
            _supersede(blobs, version)
            if not blobs.records.keys(f"pins/{blob}/{version.number:08d}/"):
                nvram = Nvram(blobs)
                nvram.keep(nvram.of(image.name, content), version)
                filled = replace(version, root=content.root, size_bytes=content.size_bytes, seal=seal)
                blobs.versions.shelf.replace(
                    replace(filled, restore=content.restore, data_in=content.data_in)
                )


def forget_numbers(blobs: Blobs, blob: str, exists: Callable[[str], object]) -> None:
    """Drop the versions of all deleted seals, at once or when they are no longer in use."""
    versions = (it for it in blobs.log(blob) if it.number > 1)
    deleted = [it for it in versions if it.own_seal and not exists(it.own_seal)]
    if deleted and deleted[0].awaited_seal:
        _supersede(blobs, deleted[0])
    forget_versions(blobs, blob, [it.number for it in deleted])


def _supersede(blobs: Blobs, version: Version) -> None:
    if blobs.latest(version.blob).number == version.number and (after := _repeat(blobs, version, "", "")):
        forget_versions(blobs, after.blob, [after.number])


def _repeat(blobs: Blobs, latest: Version, seal: str, note: str) -> Version | None:
    """It keeps the id of the writing mirror, which may not have heard that `latest` succeeded."""
    return blobs.versions.create(
        replace(latest, note=note), latest, {}, latest.writer[:-16], placeholder=seal
    )
