"""Seals disks for checkpoints and backups, and uploads seals to their images; see `volumes.seals`."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from itertools import compress, count
from threading import Event

from msgspec.structs import replace

from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.disks.guest.generations import Superseded
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.guest.nvram import Files
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.local.chain import read_chain, write_chain
from lucos.disks.mirrors.local.masks import DIRTY
from lucos.disks.mirrors.sealed_disk import SealedDisk
from lucos.disks.mirrors.seals import recording
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue, unpack_name
from lucos.images.blobs.seal_versions import append_seal
from lucos.images.stores.base import Data, NoObject
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, seal_image

_BOOKMARK = "+store"
"""Marks the seal that was uploaded last."""
_OVERTAKEN = "overtaken"
"""Tags the image of a seal once a later seal is a version of the volume."""

log = logging.getLogger(__name__)


class Seals:
    def __init__(self, disks: GuestDisks, blobs: Blobs, turns: DiskLocks | None = None) -> None:
        self._disks = disks
        self._blobs = blobs
        self._turns = turns or DiskLocks()  # not the disks' own locks, as their guests run on

    def close(self) -> None:
        self._turns.close()

    def seal(self, disk: str, seal: str, temporary: bool = False) -> bool:
        """Seal a disk whose guest is paused. Returns False if it must be uploaded instead."""
        mirror, replication = self._disks.mirror(disk), self._disks.replication
        primary = replication.primaries.get(disk)
        if not (temporary or (primary and primary.replica)):
            return False
        if files := self._disks.nvram.read(disk):
            if (image := self._image(seal)) is None:
                return False
            self._disks.nvram.adopt(files, image)
        try:
            if replication.seal(disk, mirror, seal, temporary=temporary) or temporary:
                return True
        except Refused as error:
            log.info("the disk %s is uploaded instead of sealed: %s", disk, error.message)
        mirror.seals.drop(seal)
        return False

    def seal_stopped(self, disk: str, seal: str) -> None:
        with self._disks.borrowed(disk):
            if self._disks.folder(disk).left or not self.seal(disk, seal, temporary=True):
                raise Refused(f"the disk {disk} cannot be sealed on this host")

    def open(self, seal: str) -> tuple[Mirror, SealedDisk]:
        for folder in self._disks.all():
            if not self._disks.pools.problem(folder.record.pool) and seal in folder.seals:
                mirror = self._disks.opened(folder.name)
                return mirror, mirror.seals.open(seal)
        raise UnknownObject(f"no disk on this host has the seal {seal}", hint="try again")

    def nvram(self, seal: str) -> Files:
        """The UEFI variables and the TPM state at a seal."""
        if (image := self._image(seal)) is None:
            raise UnknownObject(f"the seal {seal} was deleted meanwhile", hint="try again")
        return self._disks.nvram.of(seal_image(seal), image)

    def release(self, disk: str, seal: str) -> None:
        """See `keeping.ReleaseSeal`."""
        if seal not in self._disks.folder(disk).seals:
            return
        if self._is_awaited(seal):
            with self._turns.upload(disk, self._disks.opened(disk).unsaved_bytes) as abort:
                self._store(disk, seal, abort)
        self._drop(disk, seal)

    def _drop(self, disk: str, seal: str) -> None:
        try:
            self._disks.opened(disk).seals.drop(seal)
        except (OSError, OperationFailed):
            # A disk that is damaged, or on a full drive, does not open. It must still be deletable.
            if (folder := self._disks.folder(disk)).served:
                raise
            with self._disks.locks.held(disk), recording():
                if folder.served or seal not in folder.seals:
                    raise
                write_chain(folder.path, read_chain(folder.path).without(seal))

    def _store(self, disk: str, seal: str, abort: Event) -> None:
        mirror = self._disks.opened(disk)
        with self._blobs.keeping():
            if (image := self._image(seal)) and image.number == EMPTY_SEAL_VERSION:
                version = replace(self._commit(disk, mirror, seal, abort), note=image.note)
                with suppress(Superseded):  # first, as commands wait only for the seal's image
                    self._publish(disk, mirror, seal, version)
                with suppress(Refused):  # another host has uploaded its copy
                    self._blobs.succeed(image.blob, version, image.note, after=image.number)
                mirror.seals.bookmark(seal, _BOOKMARK)
        if self._is_awaited(seal):
            raise OperationFailed(f"the store has not recorded the seal {seal}", hint="try again")

    def _publish(self, disk: str, mirror: Mirror, seal: str, content: Version) -> None:
        """Make the seal the latest version of its volume, unless that has newer data."""
        folder, catalogue = self._disks.folder(disk), Catalogue(self._blobs)
        label, seals = folder.label, [*folder.seals]
        if folder.left or label is None or self._disks.generations.writer(label.volume) != disk:
            return
        with self._blobs.records.surely():
            if _OVERTAKEN in catalogue.image_tags(catalogue.get(seal_image(seal))):
                return

        def successor(base: Version) -> Version:
            if base.seal == seal or folder.left or not self._may_follow(mirror, seal, content):
                return base
            for earlier in filter(None, map(self._image, seals[: seals.index(seal)])):
                catalogue.set_image_tags(earlier.blob, [_OVERTAKEN])
            writer = bytes.fromhex(Base(folder.path, self._blobs).state.id)
            return append_seal(self._blobs, replace(base, epoch=mirror.epoch), content, seal, writer)

        self._disks.prepare(disk, label.volume, label.origin, mirror)
        mirror.rebase(successor, latest=True)
        if (base := mirror.base).seal == seal:
            self._disks.nvram.keep(self.nvram(seal), base)

    def _may_follow(self, mirror: Mirror, seal: str, content: Version) -> bool:
        """Whether the disk has no commit since the seal, and so reads the same on top of its `content`."""
        base, blobs = self._blobs.snapshot(mirror.base), self._blobs
        if not base.version.seal and any(blobs.diff(blobs.snapshot(mirror.seals.open(seal).base), base)):
            return False
        dirty = mirror.local.masks.flags(DIRTY)
        return all(
            0 not in dirty[offset // base.chunk_bytes : -(-(offset + size_bytes) // base.chunk_bytes)]
            for offset, size_bytes in blobs.diff(base, blobs.snapshot(content))
        )

    def _commit(self, disk: str, mirror: Mirror, seal: str, abort: Event) -> Version:
        folder, sealed = self._disks.folder(disk), mirror.seals.open(seal)
        base, flags = self._nearest(mirror, seal, sealed)
        total_bytes = flags.count(1) * sealed.chunk_bytes

        def chunks() -> Iterator[tuple[int, Data]]:
            for done, index in enumerate(compress(count(), flags)):
                if abort.is_set():
                    raise OperationFailed("the disk service restarts", hint="try again")
                folder.seal_upload = done * sealed.chunk_bytes, total_bytes
                data = memoryview(bytearray(sealed.chunk_bytes))
                yield index, data[: sealed.read_chunk(index, data)]

        try:
            return self._blobs.commit(self._blobs.clone(base.blob, base.number), chunks(), base=1)
        finally:
            folder.seal_upload = None

    def _nearest(self, mirror: Mirror, seal: str, sealed: SealedDisk) -> tuple[Version, bytes]:
        """The stored version from which the seal differs least, and a 1 for each chunk that may differ."""
        found = [(sealed.base, sealed.modified)]
        for entry in mirror.local.layers.chain.entries:
            if entry.seal and _BOOKMARK in entry.bookmarks:
                image, changed = self._image(entry.seal.id), mirror.seals.changed(entry.seal.id, seal)
                if image and image.size_bytes == sealed.size_bytes and changed is not None:
                    found.append((image, bytes(changed.flags(0, image.chunks))))
        return min(found, key=lambda each: each[1].count(1))

    def _is_awaited(self, seal: str) -> bool:
        image = self._image(seal)
        return image is not None and image.number == EMPTY_SEAL_VERSION

    def _image(self, seal: str) -> Version | None:
        """The latest version of a seal's image, past all caches; None if the image is deleted."""
        name = seal_image(seal)
        with self._blobs.records.surely():
            try:
                record = self._blobs.records.home.get(f"names/{name}")
            except NoObject:
                return None
            return self._blobs.latest(unpack_name(name, record).blob)
