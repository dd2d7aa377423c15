"""Bounded background copying of the images that a host may need while their store is unreachable."""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from threading import Event

from lucos.common.errors import UnknownObject
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue, Reference
from lucos.images.blobs.chunks import ChunkRef, check_packed
from lucos.images.blobs.headers import Version
from lucos.images.blobs.maintenance.reachability import Reach
from lucos.images.blobs.standby import OWED, Standby, whole_key
from lucos.images.blobs.tree import NOTHING
from lucos.images.stores.base import Data, NoObject, StoreFailed

RATE_BYTES_S = 64 * 1024 * 1024
"""Rate limit for the local copies of all hosts together, and for a host that repairs the store."""
FREE_MIN, FREE_LOW = 0.1, 0.05
"""Copying leaves the fraction `FREE_MIN` of the file system free. Below `FREE_LOW`, copies are deleted."""
RETRY_S = 600.0
"""Retry delay after running out of space."""
BATCH = 8
PAUSE_S = 0.05

log = logging.getLogger("lucos.images")


class Copies:
    """Keeps whole copies of versions in `standby`. One thread calls `keep`."""

    def __init__(
        self, blobs: Blobs, standby: Standby, busy: Callable[[], bool], hosts: Callable[[], int]
    ) -> None:
        """`busy` tells whether a guest waits for data, `hosts` how many share the store's link."""
        self._blobs = blobs
        self._catalogue = Catalogue(blobs)
        self._standby = standby
        self._copies = standby.copies
        self._busy = busy
        self._hosts = hosts
        self._kept: object = ()
        self._again_s = 0.0

    def keep(self, images: Iterable[str], bases: Iterable[Version], closing: Event) -> None:
        """Keep local copies of `images`, in order of priority, and of the base versions of local disks.

        Deletes all other copies. Raises `StoreFailed`; the next call resumes.
        """
        if len(self._blobs.providers.all) > 1:  # chunks are on several hosts already
            return
        named = [*self._resolve(images)]
        names = {key: record for found in named for key, record in self._names(found).items()}
        candidates = (*(found.version for found in named), *bases)
        versions = {each.root: each for each in candidates if not self._blobs.is_in_backup(each)}
        versions.pop(NOTHING, None)
        crowded = self._free() < FREE_LOW
        wanted = None if crowded else (names, [*versions])
        if wanted == self._kept and time.monotonic() < self._again_s:
            return
        needed, batches = {*names}, []
        reach = Reach(self._blobs)
        for version in () if crowded else versions.values():
            # What it shares with those before it is among theirs.
            reach.records, reach.chunks = set(), set()
            reach.add(version)
            batches.append((version, reach.records, reach.chunks))
            needed |= {*reach.records, *reach.chunks, whole_key(version.root)}
        self._drop(needed)
        self._copies.put(names.items())
        whole = all(self._copy(*batch, closing) for batch in batches)
        if closing.is_set():
            return
        if crowded or not whole:
            log.warning("the drive lacks space for copies of all images that this host may need")
        self._kept, self._again_s = wanted, time.monotonic() + (math.inf if whole else RETRY_S)

    def _resolve(self, images: Iterable[str]) -> Iterator[Reference]:
        for image in images:
            with suppress(UnknownObject):  # removed
                yield self._catalogue.resolve(image)

    def _names(self, found: Reference) -> dict[str, Data]:
        """The records by which an image is found, and their keys."""
        image = found.image
        latest = self._blobs.latest(image.blob)
        tags = self._catalogue.tags(image)
        return {
            f"names/{image.name}": self._standby.get(f"names/{image.name}"),
            f"blobs/{image.blob}/latest": str(latest.number).encode(),
            **{f"tags/{image.blob}/{tag}": str(number).encode() for tag, number in tags.items()},
        }

    def _copy(self, version: Version, records: set[str], chunks: set[str], closing: Event) -> bool:
        """Copy a version's missing objects. Returns False if space runs out or `closing` is set."""
        missing = chunks - self._copies.has(chunks)
        if not missing and self._standby.whole(version.root):
            return True
        if self._free(len(missing) * version.chunk_bytes) < FREE_MIN:
            return False
        self._copies.put((key, self._standby.get(key)) for key in records)
        left = iter(missing)
        while batch := [*islice(left, BATCH)]:
            began_s = time.monotonic()
            while self._busy() and not closing.wait(PAUSE_S):
                pass
            copies = [(key, self._chunk(key)) for key in batch]
            self._copies.put(copies)
            due_s = sum(len(data) for _, data in copies) * max(1, self._hosts()) / RATE_BYTES_S
            if closing.wait(max(0.0, began_s + due_s - time.monotonic())):
                return False
        self._copies.put([(whole_key(version.root), b"")])
        return True

    def _chunk(self, key: str) -> bytes:
        try:
            data = self._standby.get(key)
            check_packed(ChunkRef.of(key), data)
        except (NoObject, ValueError) as error:
            raise StoreFailed(f"no copy can be made of {key}: {error}") from None
        return data

    def _drop(self, needed: set[str]) -> None:
        """Delete all copies except `needed`, starting with the completeness markers."""
        gone = [entry.key for entry in self._copies.list() if entry.key not in needed]
        gone = [key for key in gone if not key.startswith(OWED)]
        gone.sort(key=lambda key: not key.startswith("whole/"))
        self._copies.delete(gone)

    def _free(self, after_bytes: int = 0) -> float:
        """The fraction of the file system that is free after writing `after_bytes`."""
        available = os.statvfs(self._copies.root)
        return (available.f_bavail * available.f_frsize - after_bytes) / (
            available.f_blocks * available.f_frsize
        )
