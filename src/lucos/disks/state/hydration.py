"""Copies restored disks from their backups into their pools and replicas, like dm-clone's hydration.

1. A restored disk begins with a base version whose chunks are read from the backup.
2. Its host rewrites each of these chunks with its present content, so replicas get it like a guest's write.
3. After a flush, the disk's record notes the progress. Another host starts over, but downloads only the rest.
4. At the end the disk publishes an empty version as its base, like a commit.
5. The restore's follower releases the backup once no version refers to it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from threading import Event, Thread
from time import monotonic

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.local.masks import DIRTY, WHOLE
from lucos.disks.mirrors.transfer import FLUSH_BYTES
from lucos.disks.state.guest_disk import GuestDisk
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.pending import Pending
from lucos.images.blobs.tree import NOTHING
from lucos.images.drive import measure_drive
from lucos.images.stores.base import StoreAway, StoreFailed

POLL_S, RETRY_S, SAVE_S = 1.0, 15.0, 5.0
READERS = 16
SKIPPED_MAX = 1024
"""The copy stops at this many damaged chunks."""

log = logging.getLogger(__name__)


class Hydrator:
    """Runs a `Hydration` for each of the `disks` that needs one, while it is `writable`."""

    def __init__(
        self,
        blobs: Blobs,
        disks: Callable[[], list[GuestDisk]],
        writable: Callable[[GuestDisk], Mirror | None],
    ) -> None:
        self._blobs, self._disks, self._writable = blobs, disks, writable
        self._closing = Event()
        if pending := blobs.versions.pending:
            Thread(target=self._watch, args=(pending,), name="hydrator", daemon=True).start()

    def close(self) -> None:
        """Does not wait for a target that hangs. A copy fails once its disk is closed."""
        self._closing.set()

    def _watch(self, pending: Pending) -> None:
        threads: dict[str, Thread] = {}
        while not self._closing.wait(POLL_S):
            threads = {name: thread for name, thread in threads.items() if thread.is_alive()}
            for disk in self._disks():
                if not (disk.hydrated or disk.name in threads):
                    threads[disk.name] = Thread(target=self._attend, args=(pending, disk), daemon=True)
                    threads[disk.name].start()

    def _attend(self, pending: Pending, disk: GuestDisk) -> None:
        try:
            if not disk.exists:
                return
            base = Base(disk.path, self._blobs).state.version
            if not (base and pending.destination(base) == "pool"):
                disk.hydrated = True
            elif mirror := self._writable(disk):
                Hydration(self._blobs, pending, disk, mirror).run()
            elif disk.ended:
                self._closing.wait(RETRY_S)
        except Exception as error:  # the disk may be closed, moved or deleted at any point
            log.debug("the restore of %s is checked again later: %r", disk.name, error)
            self._closing.wait(RETRY_S)


class Hydration:
    """One attempt to make a disk independent of its backup."""

    def __init__(self, blobs: Blobs, pending: Pending, disk: GuestDisk, mirror: Mirror) -> None:
        self._blobs, self._pending, self._disk, self._mirror = blobs, pending, disk, mirror
        self._base = blobs.snapshot(mirror.base)
        self._next, self._skipped = disk.record.hydrated_chunks, {*disk.record.skipped_chunks}
        self._done_bytes = self._unflushed_bytes = 0
        self._save_s = monotonic() + SAVE_S

    def run(self) -> None:
        try:
            self._copy()
            self._mirror.rebase(self._publish, latest=True)
        except (LucError, OSError) as error:
            if self._is_wanted():
                why = error.in_full if isinstance(error, LucError) else f"its pool fails: {error.strerror}"
                log.warning("the restore of %s: %s", self._disk.name, why)
                self._pending.report(self._base.version, self._done_bytes, why)
            raise
        self._pending.report(self._base.version, None)

    def _copy(self) -> None:
        left, damage = self._left(), None
        with ThreadPoolExecutor(READERS, "hydrate") as readers:
            while batch := [*islice(left, READERS)]:
                self._check_wanted()
                if measure_drive(self._disk.path).available_bytes < len(batch) * self._base.chunk_bytes:
                    hint = "free some space, or migrate the VM; the restore continues automatically"
                    raise OperationFailed("its pool is nearly full", hint=hint)
                for chunk, read in [(chunk, readers.submit(self._read, chunk)) for chunk in batch]:
                    try:
                        self._mirror.rewrite(chunk, read.result())
                        self._skipped.discard(chunk)
                    except StoreFailed as error:
                        if isinstance(error, StoreAway) or len(self._skipped - {chunk}) >= SKIPPED_MAX:
                            self._save()
                            raise
                        self._skipped.add(chunk)
                        damage = error
                    self._advance(chunk)
        self._save()
        if damage:
            raise damage

    def _chunks(self) -> Iterator[int]:
        return (chunk for first, count in self._base.tree.runs() for chunk in range(first, first + count))

    def _left(self) -> Iterator[int]:
        for chunk in self._chunks():
            if chunk >= self._next or chunk in self._skipped or not self._is_own(chunk):
                yield chunk
            else:
                self._done_bytes += self._base.chunk_bytes

    def _is_own(self, chunk: int) -> bool:
        masks = self._mirror.local.masks
        return masks.states_map[chunk] == DIRTY and masks.blocks[chunk] == WHOLE

    def _read(self, chunk: int) -> memoryview | None:
        if self._mirror.local.masks.blocks[chunk] == WHOLE:
            return None
        data = memoryview(bytearray(self._base.chunk_bytes))
        self._base.read_chunk(chunk, data)
        return data

    def _advance(self, chunk: int) -> None:
        self._next = max(self._next, chunk + 1)
        self._done_bytes += 0 if chunk in self._skipped else self._base.chunk_bytes
        self._unflushed_bytes += self._base.chunk_bytes
        if self._unflushed_bytes >= FLUSH_BYTES or monotonic() >= self._save_s:
            self._save()
            with suppress(StoreFailed):
                self._pending.report(self._base.version, self._done_bytes)

    def _save(self) -> None:
        with self._mirror.kept_open():
            self._mirror.flush()
        self._check_wanted()  # or its replication may have ended before the flush
        self._disk.update(hydrated_chunks=self._next, skipped_chunks=frozenset(self._skipped))
        self._unflushed_bytes, self._save_s = 0, monotonic() + SAVE_S

    def _publish(self, base: Version) -> Version:
        mirror = self._mirror
        if not base.needs_backup:  # an earlier attempt has missed its answer, or the disk was committed
            return base
        self._check_wanted()
        if base.epoch > mirror.epoch or not all(map(self._is_own, self._chunks())):
            raise Refused("its disk has changed meanwhile")
        empty = replace(base, root=NOTHING, restore=UNSET, data_in="pool", seal=UNSET, epoch=mirror.epoch)
        empty = replace(empty, note="restored to its pool")
        with self._blobs.protecting():
            base = self._blobs.versions.after_placeholders(base)
            version = self._blobs.versions.create(empty, base, {}, bytes.fromhex(mirror.id), draft=empty)
        if version is None:
            raise Refused("another version of its disk came first")
        return version

    def _is_wanted(self) -> bool:
        return self._mirror.is_writable and self._mirror.base.needs_backup

    def _check_wanted(self) -> None:
        if not self._is_wanted():
            raise OperationFailed("its disk was closed, handed over or committed")
