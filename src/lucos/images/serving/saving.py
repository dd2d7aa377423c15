"""Commits the disks of running guests. Each commit replaces the last, whose space is freed later."""

from __future__ import annotations

import logging
from contextlib import suppress
from threading import Lock, Thread

from lucos.errors import LucError, UnknownObject
from lucos.images.blobs import Blobs
from lucos.images.blobs.collect import collect
from lucos.images.mirrors import Mirror
from lucos.images.serving.vmimages import VmImages

SAVED = "saved in the background"
"""The note of a version that goes when there is another such."""
BACK = 3
"""So many versions before a new one are looked at for the last of these; checkpoints may lie between."""
COLLECT_BYTES = 4 << 30
"""After this host has saved so much, it starts a collection."""

log = logging.getLogger(__name__)


class Saving:
    def __init__(self, images: VmImages, blobs: Blobs) -> None:
        self._images = images
        self._blobs = blobs
        self._saved_bytes = 0
        self._collecting = Lock()

    def save(self, mirror: Mirror, vm: str) -> None:
        """Commit a disk that is prepared for checkpoints of `vm`."""
        size_bytes = mirror.modified_bytes
        latest = mirror.commit(SAVED)
        for number in range(max(latest.number - BACK, 1), latest.number):
            with suppress(UnknownObject):  # forgotten already
                if self._blobs.versions.get(latest.blob, number).note == SAVED:
                    self._images.forget([f"{vm}@{number}"])
        self._saved_bytes += size_bytes
        if self._saved_bytes > COLLECT_BYTES and self._collecting.acquire(blocking=False):
            self._saved_bytes = 0
            Thread(target=self._collect, name="collect", daemon=True).start()

    def _collect(self) -> None:
        try:
            collect(self._blobs)
        except LucError as error:
            log.warning("the room of replaced versions was not freed: %s", error)
        finally:
            self._collecting.release()
