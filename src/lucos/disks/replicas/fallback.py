"""Finds the newest whole state of a disk whose latest version has overtaken its replica, and may be damaged.

A state is whole if the replica's host has just read all of it. An unreachable store proves no damage, so it
raises `StoreAway`. Nothing here writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import compress, takewhile

from msgspec import UNSET

from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.replicas.protocol import Fallback
from lucos.disks.replicas.session import undo_seal
from lucos.images.blobs import Blobs, Version
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed


def find_fallback(
    blobs: Blobs, mirror: Secondary, latest: Version, is_newer: Callable[[Version], bool]
) -> Fallback | None:
    """None if the replica adds nothing to the store, or if no state is whole. `latest` must be newer."""
    undo = undo_seal(mirror.local.folder)
    base = undo.base if undo else mirror.base
    if _is_stored(blobs, mirror, base, latest):
        return None
    for version in takewhile(is_newer, _versions_since(blobs, base, latest)):
        if _succeeds(partial(mirror.verify_version, version)):
            return Fallback(version)
    return Fallback(base, of_replica=True) if _succeeds(partial(mirror.verify, undo)) else None


def _is_stored(blobs: Blobs, mirror: Secondary, base: Version, latest: Version) -> bool:
    """Skips the chunks that the replica needs from the store too."""
    snapshot, buffer = blobs.snapshot(latest), memoryview(bytearray(latest.chunk_bytes))
    chunks = bytearray(mirror.local.masks.blocks.flags(0, mirror.local.chunks)).ljust(latest.chunks, b"\0")
    try:
        for first, count in snapshot.tree.differences(blobs.snapshot(base).tree):
            chunks[first : first + count] = b"\1" * count
        for chunk in compress(range(latest.chunks), chunks):
            snapshot.read_chunk(chunk, buffer)
    except StoreFailed:
        return False
    return True


def _versions_since(blobs: Blobs, base: Version, latest: Version) -> Iterator[Version]:
    """Newest first. The versions before a revert were discarded."""
    yield latest
    version, seen = latest, {latest.root}
    while version.follows and version.parent != (base.blob, base.number):
        try:
            version = blobs.versions.header(version.blob, version.number - 1)
        except NoObject:
            return
        if not (version.dropped or version.root in seen) and version.placeholder is UNSET:
            seen.add(version.root)
            yield version


def _succeeds(read: Callable[[], None]) -> bool:
    try:
        read()
    except StoreAway:
        raise
    except StoreFailed:
        return False
    return True
