"""Records which chunks a boot reads first, so that later mirrors of the image prefetch them."""

from __future__ import annotations

import logging
from threading import Lock, Timer

import msgspec

from lucos.common.errors import LucError
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.tree import place
from lucos.images.stores import NoObject
from lucos.model.ready import ready

WATCHED_S = 90.0
"""How long a new mirror watches its guest."""
CHUNKS_MAX = 8192
BOOTS_MAX = 5
"""The number of boots after which the profile is final."""

log = logging.getLogger(__name__)


@ready
class BootProfile(msgspec.Struct, frozen=True):
    """Chunks by index, in the order in which `boots` guests first read them, on average."""

    boots: int = 0
    chunks: list[int] = []

    def with_boot(self, chunks: list[int]) -> BootProfile:
        """Merge in one boot. Unread chunks rank last, so rarely read chunks eventually drop out."""
        before = {chunk: rank for rank, chunk in enumerate(self.chunks)}
        now = {chunk: rank for rank, chunk in enumerate(chunks)}

        def rank(chunk: int) -> int:
            return self.boots * before.get(chunk, len(before)) + now.get(chunk, len(now))

        return BootProfile(self.boots + 1, sorted(before | now, key=rank)[:CHUNKS_MAX])


def key(version: Version) -> str:
    """Where the order is kept: by the root of the tree, which an image and its clones have in common."""
    root = place(version.root)
    return f"learnt/{root.blob}/{root.number:08d}"


def load(blobs: Blobs, version: Version) -> BootProfile:
    """Load a boot profile. Profiles are optional, so any failure gives an empty one."""
    try:
        return msgspec.msgpack.decode(blobs.providers.noted(key(version)), type=BootProfile)
    except (NoObject, LucError, msgspec.MsgspecError):
        return BootProfile()


class Watch:
    """Records a guest's first reads. Updates the boot profile after `WATCHED_S`, or at `end`."""

    def __init__(self, blobs: Blobs, version: Version) -> None:
        self._blobs = blobs
        self._version = version
        self._chunks: dict[int, None] = {}
        self._ended = False
        self._ending = Lock()
        self._timer = Timer(WATCHED_S, self.end)
        self._timer.daemon = True
        self._timer.start()

    def note(self, chunk: int) -> None:
        if not self._ended and len(self._chunks) < CHUNKS_MAX:
            self._chunks[chunk] = None

    def end(self) -> None:
        self._timer.cancel()
        with self._ending:
            if self._ended or not self._chunks:
                return
            self._ended = True
            chunks = list(self._chunks)
            try:
                known = load(self._blobs, self._version).with_boot(chunks)
                self._blobs.providers.note(key(self._version), msgspec.msgpack.encode(known))
            except LucError as error:
                log.warning("the boot profile could not be saved: %s", error)
