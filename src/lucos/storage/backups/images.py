"""Versions of images as the disks of a backup, and the disks of a backup as new images."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import zip_longest

from msgspec.structs import replace

from lucos.common.errors import AlreadyExists
from lucos.disks.guest.nvram import Nvram
from lucos.images.blobs import Blobs, Snapshot
from lucos.images.blobs.catalogue import Catalogue, Named
from lucos.images.blobs.pending import Destination
from lucos.images.stores.base import StoreFailed
from lucos.storage.backups.follower import release
from lucos.storage.backups.grafts import Graft
from lucos.storage.backups.known_targets import Place
from lucos.storage.backups.restores import Following, Restore, restores_in, save
from lucos.storage.backups.sealed_disks import SealedContent
from lucos.storage.repository.manifests import Disk, Stream
from lucos.storage.repository.pages import Pages, root_of, sound
from lucos.storage.repository.repository import Repository, Source
from lucos.storage.repository.target import Target

_OF_THIS_STORE = ("of", "copy_of")
"""Keys of an image's `about` that describe its local use, and are not backed up."""

log = logging.getLogger("lucos.images")


def sources(blobs: Blobs, disks: Mapping[str, str]) -> dict[str, Source]:
    """Resolve versions (`NAME@NUMBER`) with their parts and NVRAM. The caller must keep them alive."""
    found = {}
    for name, reference in disks.items():
        with blobs.records.surely():
            image, version = Catalogue(blobs).resolve(reference)
            version.check_has_data(reference)
            found[name] = Source(
                blobs.snapshot(version),
                _about(image),
                _parts(blobs, image),
                Nvram(blobs).of(reference, version),
            )
    return found


def sealed_source(blobs: Blobs, reference: str, content: SealedContent) -> Source:
    with blobs.records.surely():
        image = Catalogue(blobs).get(reference.partition("@")[0])
        return Source(content, _about(image), _parts(blobs, image), content.nvram)


def _about(image: Named) -> dict[str, str]:
    return {key: value for key, value in image.about.items() if key not in _OF_THIS_STORE}


def _parts(blobs: Blobs, image: Named) -> dict[str, Snapshot]:
    return {part: blobs.open(blob) for part, blob in image.parts.items()}


def is_same(snapshot: Snapshot, pages: Pages, disk: Disk) -> bool:
    """Whether a snapshot and a backup's disk have the same size and chunk hashes."""
    ours = (
        (index, ref.hash)
        for first, count in snapshot.tree.runs()
        for index in range(first, first + count)
        for ref in snapshot.refs(index, 1)
        if ref
    )
    theirs = ((index, entry.hash) for index, entry in pages.chunks(disk))
    return snapshot.size_bytes == disk.size_bytes and all(a == b for a, b in zip_longest(ours, theirs))


def is_readable(blobs: Blobs, snapshot: Snapshot) -> bool:
    """Whether the store has a good copy of each chunk, or gets it from a restore."""
    if any(each.blob == snapshot.blob for each in restores_in(blobs)):
        return True
    for first, count in snapshot.tree.runs():
        keys = {ref.key for ref in snapshot.refs(first, count) if ref}
        for provider in blobs.providers.all:
            if keys and not provider.silent:
                with suppress(StoreFailed):
                    keys -= provider.intact(keys)
        if keys:
            return False
    return True


def restore_disk(
    blobs: Blobs,
    target: Target,
    backup: str,
    disk: str,
    image: str,
    of: str = "vm",
    ve: str = "",
    into: Destination = "store",
) -> Restore | None:
    """Create an image from a backup's disk, in a time that does not depend on its size.

    The data follows `into` its destination. Idempotent; returns None if the restore has already finished.
    """
    catalogue, note = Catalogue(blobs), f"from the backup {backup}: {disk}"[:200]
    if catalogue.has(image):
        blob = catalogue.get(image).blob
        if blobs.versions.first(blob).note != note:
            raise AlreadyExists(f"there is an image {image} already", hint=f"luc image rm {image}")
        return next((each for each in restores_in(blobs) if each.blob == blob), None)
    with Repository.open(target) as repository, blobs.protecting() as intent, ExitStack() as undo:
        manifest, pages = repository.backup(backup), repository.pages
        found = repository.disk(manifest, disk)
        into = into if root_of(found) else "store"  # an empty disk has nothing to copy
        state = Following(image, backup, target.address, blobs.node, 0, found.data_bytes, ve=ve, into=into)
        restore = Restore(
            _new_blob(), _new_blob(), Place.of(target), found, _keep(repository, manifest.name, found), state
        )
        undo.callback(release, restore, target)
        repository.backup(backup)  # a prune may not have seen the session
        version, nodes = Graft(restore.graft, pages, found).top(restore.blob, note, intent)
        if into != "store":
            version = replace(version, restore=restore.blob, data_in="backup")
        parts = {name: _part(blobs, pages, stream) for name, stream in found.parts.items()}
        files = {name: pages.content(stream) for name, stream in found.nvram.items()}
        if not blobs.versions.shelf.create(version, nodes):
            raise AlreadyExists(f"there is a blob {version.blob} already", hint="try again")
        Nvram(blobs).adopt(files, version)
        save(blobs, restore)
        undo.pop_all()  # from here on a follower ends it, also if it gets no name
        catalogue.add(image, restore.blob, parts=parts, about=found.about | ({"of": of} if of else {}))
        return restore


def _keep(repository: Repository, name: str, disk: Disk) -> str:
    try:
        return repository.sessions.keep(name, disk)
    except StoreFailed as error:  # a target that can only be read
        log.warning("the backup must not be removed before its data is restored: %s", error.message)
        return ""


def _part(blobs: Blobs, pages: Pages, stream: Stream) -> str:
    def chunks() -> Iterator[tuple[int, bytes]]:
        for index, _, data in pages.fetch(pages.chunks(stream), stream):
            yield index, sound(data)

    return blobs.create(stream.size_bytes, chunk_bytes=stream.chunk_bytes, chunks=chunks())


def _new_blob() -> str:
    return uuid.uuid4().hex[:16]
