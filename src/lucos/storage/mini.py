"""Installs the test image `mini` in an image library."""

from __future__ import annotations

from contextlib import suppress

from lucos.common.errors import UnknownObject
from lucos.images.blobs import Version
from lucos.images.mini import READY, Progress, built_mini, sources_note
from lucos.storage.library import Library


def install_mini(images: Library, *, progress: Progress) -> Version:
    """Have the latest version of the image `mini` be what the sources here make; quick when it is."""
    note = sources_note()
    with suppress(UnknownObject):
        latest = images.catalogue.resolve("mini").version
        if latest.note == note:
            return latest
    with built_mini(progress) as (disk, memory_mib):
        return images.put("mini", disk, note=note, about={"ready": READY, "memory_min_mib": str(memory_mib)})
