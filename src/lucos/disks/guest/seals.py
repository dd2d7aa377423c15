"""Seals disks for checkpoints and backups, and uploads seals to their images; see `volumes.seals`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress, count, islice
from threading import Event
from time import monotonic, sleep

from msgspec.structs import replace

from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.disks.guest.generations import Superseded
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.guest.nvram import Files
from lucos.disks.guest.seal_numbers import fill_number
from lucos.disks.guest.vm_images import append_seal
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.commit_instant import check_upload_fits
from lucos.disks.mirrors.local.chain import read_chain, write_chain
from lucos.disks.mirrors.local.masks import DIRTY
from lucos.disks.mirrors.sealed_disk import SealedDisk
from lucos.disks.mirrors.seals import recording
from lucos.disks.replicas.primary import SOON_S, Primary
from lucos.disks.replicas.state import forget_state
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue, unpack_name
from lucos.images.blobs.chunks import check_codec
from lucos.images.blobs.maintenance.lost_nodes import has_lost_nodes, rebuild
from lucos.images.blobs.tree import FANOUT
from lucos.images.stores.base import FREE_SPACE, Data, NoObject, StoreFailed, StoreFull
from lucos.images.stores.outages import patient_progress
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, LEGACY_SEALS_MAX, SEALS_MAX, seal_image

RECONNECT_S = 30.0
"""How long a stopped disk waits for the comparison with its replica."""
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

    def seal(self, disk: str, seal: str, temporary: bool = False, degraded: bool = False) -> bool:
        """Seal a disk whose guest is paused. Returns False if it must be uploaded instead."""
        mirror, replication = self._disks.mirror(disk), self._disks.replication
        primary = replication.primaries.get(disk)
        if not (temporary or degraded or (primary and primary.replica)):
            return False
        # A replica needs one more seal to undo an update. Three others are for backups and reverts.
        spare = 1 if self._disks.folder(disk).ended else 4
        limit = (SEALS_MAX if degraded else LEGACY_SEALS_MAX) - spare
        if not temporary and len(mirror.seals.lasting) >= limit:
            return False
        if files := self._disks.nvram.read(disk) or self.stored_nvram(disk):
            if (image := self._image(seal)) is None:
                return False
            self._disks.nvram.adopt(files, image)
        try:
            if replication.seal(disk, mirror, seal, temporary=temporary) or temporary:
                return True
            if degraded:
                with recording():
                    mirror.flush()  # withdraws the record of a replica that does not answer
                return True
        except Refused as error:
            log.info("the disk %s is uploaded instead of sealed: %s", disk, error.message)
        mirror.seals.drop(seal)
        return False

    def seal_stopped(self, disk: str, seal: str, temporary: bool = True, degraded: bool = False) -> None:
        if not seal:
            record = self._disks.folder(disk).record
            self._disks.prepare(disk, record.volume, record.origin, self._disks.opened(disk))
            return
        with self._disks.locks.held(disk):
            self._check_stopped(disk)
            if not (temporary or self._replicate(disk)):
                self._disks.creator.claim(folder := self._disks.folder(disk), folder.record.volume)
            self._disks.opened(disk)
            if not self.seal(disk, seal, temporary, degraded):
                raise Refused(f"the disk {disk} cannot be sealed on this host")

    def revert(self, disk: str, seal: str, dry_run: bool = False) -> float | None:
        """See `keeping.RevertDisk`."""
        disks, folder = self._disks, self._disks.folder(disk)
        if dry_run:
            return self._check_revert(disk, seal)
        with disks.locks.upload(disk, 0) as abort:
            self._check_stopped(disk)
            if disk not in disks.replication.primaries:
                disks.stop(disk)  # its mirror may refuse writes
            primary, mirror = self._replicate(disk), disks.opened(disk)
            if primary is None and folder.record.owner:
                forget_state(folder.path)  # its replica misses these writes
            with mirror.abortable(abort), self._transfer(disk, "restoring a checkpoint", abort) as progress:
                mirror.revert(seal, progress)
            if primary and primary.holder and not primary.replica:
                # A replica that fell behind meanwhile is inconsistent, so `--from-store` must not find it.
                primary.holder.tidy()
            self._revert_nvram(disk, seal, current=disks.generations.writer(folder.record.volume) == disk)
        return None

    def _check_stopped(self, disk: str) -> None:
        self._disks.check_over(folder := self._disks.folder(disk))
        if folder.left:
            raise Refused(f"another host has taken over the disk {disk}")

    def _check_revert(self, disk: str, seal: str) -> float:
        folder, mirror = self._disks.folder(disk), self._disks.opened(disk)
        if len(folder.seals) >= SEALS_MAX - 2:
            raise Refused(f"the disk {disk} has too many seals")
        with recording():
            return mirror.plan_revert(seal).space_share(new_top=True)

    def _replicate(self, disk: str) -> Primary | None:
        """Reconnect a stopped disk to its replica, unless another disk has become the volume's writer."""
        if (primary := self._disks.replicate_stopped(disk)) is None:
            return None
        until_s = monotonic() + RECONNECT_S
        primary.poll()
        while primary.seals_under_way and primary.recorded_replica and monotonic() < until_s:
            sleep(SOON_S)
        return primary

    def _revert_nvram(self, disk: str, seal: str, *, current: bool) -> None:
        if image := self._image(seal):
            nvram, volume = self._disks.nvram, self._disks.folder(disk).record.volume
            with recording():
                nvram.reset(disk, nvram.of(seal_image(seal), image), volume if current else "")

    def stored_nvram(self, disk: str) -> Files:
        """A promoted replica has no files until its VM starts."""
        folder, catalogue = self._disks.folder(disk), Catalogue(self._blobs)
        if not (folder.ended and catalogue.has(volume := folder.record.volume)):
            return {}
        return self._disks.nvram.of(volume, catalogue.resolve(volume).version)

    def open(self, seal: str) -> tuple[Mirror, SealedDisk]:
        for folder in self._disks.all():
            if not self._disks.pools.problem(folder.record.pool) and folder.knows_seal(seal):
                mirror = self._disks.opened(folder.name)
                return mirror, mirror.seals.open(seal)
        raise UnknownObject(f"no disk on this host has the seal {seal}", hint="try again")

    def nvram(self, seal: str) -> Files:
        """The UEFI variables and the TPM state at a seal."""
        if (image := self._image(seal)) is None:
            raise UnknownObject(f"the seal {seal} was deleted meanwhile", hint="try again")
        return self._disks.nvram.of(seal_image(seal), image)

    def release(self, disk: str, seal: str, upload: bool = True, drop: bool = True) -> None:
        """See `keeping.ReleaseSeal`."""
        if seal not in self._disks.folder(disk).seals:
            return
        if upload and self._is_awaited(seal):
            with self._turns.upload(disk, self._disks.opened(disk).unsaved_bytes) as abort:
                self._store(disk, seal, abort)
        if drop:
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

    @contextmanager
    def _transfer(self, disk: str, step: str, abort: Event) -> Iterator[Callable[[int, int], None]]:
        folder = self._disks.folder(disk)

        def progress(text: str, done_bytes: int, total_bytes: int) -> None:
            if abort.is_set():
                raise OperationFailed(f"{step} was aborted", hint="try again")
            folder.seal_progress = (
                f"{text}: {100 * done_bytes // max(total_bytes, 1)} % of {amount(total_bytes)}"
            )

        try:
            with patient_progress(progress, step) as report:
                yield partial(report, step)
        finally:
            folder.seal_progress = ""

    def _store(self, disk: str, seal: str, abort: Event) -> None:
        mirror = self._disks.opened(disk)
        with self._transfer(disk, "storing a checkpoint", abort) as progress, self._blobs.protecting():
            if (image := self._image(seal)) and image.number == EMPTY_SEAL_VERSION:
                version = replace(self._commit(mirror, seal, progress), note=image.note)
                with suppress(Superseded):  # first, as commands wait only for the seal's image
                    self._publish(disk, mirror, seal, version)
                with suppress(Refused):  # another host has uploaded its copy
                    self._blobs.succeed(image.blob, version, image.note, after=image.number)
                mirror.seals.bookmark(seal, _BOOKMARK)
            fill_number(self._blobs, seal)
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
        sealed, dirty = mirror.seals.open(seal), mirror.local.masks.flags(DIRTY)
        try:
            if not base.version.seal and any(blobs.diff(blobs.snapshot(sealed.base), base)):
                return False
            return all(
                0 not in dirty[offset // base.chunk_bytes : -(-(offset + size_bytes) // base.chunk_bytes)]
                for offset, size_bytes in blobs.diff(base, blobs.snapshot(content))
            )
        except StoreFailed:
            leaves = range(-(-base.version.chunks // FANOUT))
            if not any(has_lost_nodes(blobs, it, leaves) for it in (base.version, sealed.base)):
                raise
            return base.version.root == sealed.base.root and all(compress(dirty, sealed.modified))

    def _commit(self, mirror: Mirror, seal: str, progress: Callable[[int, int], None]) -> Version:
        sealed = mirror.seals.open(seal)
        base, flags = self._nearest(mirror, seal, sealed)
        flags = self._with_lost_chunks(sealed, base, flags)
        total_bytes = flags.count(1) * sealed.chunk_bytes

        def read(index: int, done: int = 0) -> Data:
            progress(done * sealed.chunk_bytes, total_bytes)
            data = memoryview(bytearray(sealed.chunk_bytes))
            return data[: sealed.read_chunk(index, data)]

        def chunks() -> Iterator[tuple[int, Data]]:
            for done, index in enumerate(compress(count(), flags)):
                yield index, read(index, done)

        check_upload_fits(self._blobs.providers, check_codec(base.codec), flags, sealed.chunk_bytes, read)
        if has_lost_nodes(self._blobs, base, {index // FANOUT for index in compress(count(), flags)}):
            source = sealed.snapshot if base == sealed.base else self._blobs.snapshot(base)
            base = rebuild(self._blobs, source, lambda index: None if flags[index] else read(index)) or base
        version = self._blobs.commit(self._blobs.clone(base.blob, base.number), chunks(), base=1)
        self._check_two_copies(version, flags)
        return version

    def _check_two_copies(self, version: Version, flags: bytes) -> None:
        """Two hosts have a write quorum of one. With a full store, the upload would cost the seal a copy."""
        providers, chunks = self._blobs.providers, compress(count(), flags)
        if not (providers.quorum == 1 < providers.settings.replicas and any(it.full for it in providers.all)):
            return
        snapshot = self._blobs.snapshot(version)
        while batch := [*islice(chunks, FANOUT)]:
            keys = [ref.key for chunk in batch if (ref := snapshot.refs(chunk, 1)[0])]
            if any(copies <= 1 for copies in providers.count_copies(keys).values()):
                raise StoreFull("the image store is too full for two copies of it", hint=FREE_SPACE)

    def _with_lost_chunks(self, sealed: SealedDisk, base: Version, flags: bytes) -> bytes:
        """Also flag the chunks of `base` of which the seal has the last copy."""
        if self._blobs.is_in_backup(base):
            return flags
        found, snapshot = bytearray(flags), self._blobs.snapshot(base)
        clean = (chunk for chunk in sealed.local_chunks() if chunk < len(flags) and not flags[chunk])
        while batch := [*islice(clean, FANOUT)]:
            with suppress(StoreFailed):  # the caller rebuilds a damaged tree
                keys = {chunk: ref.key for chunk in batch if (ref := snapshot.refs(chunk, 1)[0])}
                copies = self._blobs.providers.count_copies([*keys.values()])
                for chunk, key in keys.items():
                    found[chunk] = not copies[key]
        return bytes(found)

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
