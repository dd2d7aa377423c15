"""Commits the disks of running guests. Each commit replaces the last, whose space is freed later."""

from __future__ import annotations

from lucos.disks.guest.vm_images import VmImages
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs

SAVED = "saved in the background"
"""The note of background saves. Users can type the same text, so code checks `Version.interim`."""


class Committer:
    def __init__(self, images: VmImages, blobs: Blobs) -> None:
        self._images = images
        self._blobs = blobs

    def save(self, mirror: Mirror, vm: str) -> None:
        """Commit a disk that is prepared for checkpoints of `vm`."""
        latest = mirror.commit(SAVED, interim=True)
        if replaced := self._blobs.versions.replaced_by(latest):
            self._images.forget([f"{vm}@{number}" for number in replaced])
