"""Tracks which writes to a disk's file are not flushed yet, and which were lost.

When the kernel fails to write something out it says so once, and may drop it: the next fdatasync succeeds,
and the file has what was there before. So all that was written since the last good flush counts as lost then.
What there is a copy of is written again, what the store or another host has is fetched again; the rest cannot
be read until the guest has written it again.
"""

from __future__ import annotations

import errno
import logging
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import repeat
from threading import Lock

from blake3 import blake3

from lucos.common.errors import OperationFailed
from lucos.common.housekeeping import IdlePool
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.layer import Words
from lucos.disks.mirrors.local.masks import WHOLE
from lucos.disks.mirrors.local.ranges import joined
from lucos.disks.mirrors.write_gate import Gate
from lucos.disks.nbd.core.block_map import CHANGE, BlockMap
from lucos.images import plain_file
from lucos.images.disk import Range

BYTES_MAX = 1 << 20
"""Limit on the bytes copied per flush. Larger flushes get no copies, which would be too slow."""
WRITES_MAX = 256

_buffers = IdlePool[bytearray](8)
"""A pool of buffers: allocating memory costs more than the copy."""


# In-memory copies of a guest's latest writes, taken before a flush.
# If the flush fails, as on a full thin volume, the kernel may drop the unwritten data. The copies are then
# written again, so the guest continues without loss once there is free space.
class Kept:
    def __init__(self, local: LocalCopy) -> None:
        self._local = local
        self._buffer = bytearray()
        self._places: dict[tuple[int, int], int] = {}
        """Where in the buffer the copy of a part of the file begins."""
        self.notes = 0
        """The number of oldest noted writes that have copies."""

    def copy(self, notes: deque[tuple[int, int]], count: int) -> None:
        """Copy the blocks of the first `count` writes, unless they exceed the limits.

        Raises `OSError` if the kernel has already lost some of them.
        """
        if not 0 < count <= WRITES_MAX:
            return
        local = self._local
        block = local.block_bytes
        ranges = joined(
            (begin - begin % block, min(end + -end % block, local.size_bytes))
            for begin, end in (notes[at] for at in range(count))
        )
        if sum(end - begin for begin, end in ranges) > BYTES_MAX:
            return
        buffer = _buffers.take() or bytearray(BYTES_MAX)
        places, at = {}, 0
        for begin, end in ranges:
            os.preadv(local.fd, [memoryview(buffer)[at : at + end - begin]], begin)
            places[begin, end] = at
            at += end - begin
        plain_file.check_written(local.fd)
        self.forget()
        self._buffer, self._places, self.notes = buffer, places, count

    def adopt(self, changes: bytes) -> None:
        """Take the core's copies of the oldest writes."""
        self.forget()
        self._buffer, at = bytearray(changes.ljust(BYTES_MAX, b"\0")), 0
        while at < len(changes):
            _, begin, size_bytes = CHANGE.unpack_from(changes, at)
            self._places.pop((begin, begin + size_bytes), None)  # copies may overlap, so their order counts
            self._places[begin, begin + size_bytes] = at + CHANGE.size
            at += CHANGE.size + size_bytes
            self.notes += 1

    def write_again(self) -> dict[int, int]:
        """Write the copies to the file. Returns their block masks by chunk; empty on failure."""
        local = self._local
        written: dict[int, int] = {}
        try:
            for (begin, end), at in self._places.items():
                plain_file.write_all(local.fd, begin, memoryview(self._buffer)[at : at + end - begin])
                local.mark(written, [(begin, end)])
        except OSError:
            self.forget()
            return {}
        return written

    def forget(self) -> None:
        if self.notes:
            _buffers.put(self._buffer)
            self._buffer, self._places, self.notes = bytearray(), {}, 0


NOTES_MAX = 2 * WRITES_MAX
"""Writes are noted one by one up to here, and then by chunk. More notes would start the garbage collector."""

log = logging.getLogger(__name__)


class Unflushed:
    """A disk's unflushed writes. Writers append to `notes` after each write, inside the gate."""

    def __init__(self, local: LocalCopy, gate: Gate, block_map: BlockMap) -> None:
        self._block_map = block_map
        self._local = local
        self._gate = gate
        self.notes: deque[tuple[int, int]] = deque()
        """Where in the file something was written, from `begin` to `end`."""
        self._older: dict[int, int] = {}
        self._kept = Kept(local)
        self._unknown = False
        self._syncing = Lock()
        self._begun = self._done = 0
        self._core_failure: tuple[OSError, bytes] | None = None
        self.failures = 0
        """The number of write-back failures. Changes only while all chunks are locked."""

    def distrust(self) -> None:
        """Treat all data as unflushed, because the previous process crashed."""
        self._unknown = True
        self._local.masks.top.distrust()
        if self._local.masks.void:
            self._local.masks.lose_all()

    def note_core_writes(self, ranges: Iterable[Range], changes: memoryview, sync_error: int) -> None:
        if sync_error:
            self._core_failure = OSError(sync_error, os.strerror(sync_error)), bytes(changes)
        self.notes.extend(ranges)

    def if_flushed(self, grant: Callable[[], None]) -> None:
        """Call `grant` if only the core has unflushed writes. Python neither writes nor syncs meanwhile."""
        local = self._local
        if self._syncing.acquire(blocking=False):
            try:
                with self._block_map.uncollected():
                    # The gate first: a writer notes its write before it leaves.
                    if (
                        self._gate.is_idle
                        and self._done == self._begun
                        and not (self.notes or self._older or self._unknown or local.lost or local.rewritten)
                    ):
                        grant()
            finally:
                self._syncing.release()

    def _end_grant(self) -> None:
        """The core's sync may have had the kernel's only report of a failure. The caller holds `_syncing`."""
        if self._block_map.is_granted:
            self._block_map.collect()
        if failure := self._core_failure:
            self._core_failure, (error, changes) = None, failure
            self._kept.adopt(changes)
            self._fail(error)

    def flush(self) -> None:
        """Make all earlier writes durable. Raises `OSError`, also while any block is lost."""
        wanted = self._begun + 1
        with self._syncing:
            if self._done >= wanted:  # one that began after this call has done it
                return
            self._begun = number = self._begun + 1
            self._end_grant()
            words = self._bring()
            if self._local.lost:
                # After a crash of the machine, what was flushed before is a better answer than the base.
                self._local.masks.top.not_recorded(words)
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self._local.masks.top.record(words)
            self._local.layers.sync()
            self._done = number

    @contextmanager
    def quiesced(self) -> Iterator[None]:
        """Within this context all data is durable, and nothing writes or flushes. Raises `OSError`."""
        local = self._local
        self.flush()
        if self.notes or self._older:  # what came during a long flush would hold up the guest below
            self.flush()
        with self._syncing:
            self._end_grant()
            with self._gate.closed(), local.still():
                if local.lost or local.rewritten:
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
                try:
                    self._bring_once()
                except OSError as error:
                    failure = error
                else:
                    local.masks.top.record(local.masks.top.unrecorded())
                    yield
                    return
            self._fail(failure)
        raise failure

    def _bring(self) -> Words:
        """Sync the file, retrying once if a failure lost nothing. Returns the mask pages to record."""
        for again in (True, False):
            words = self._local.masks.top.unrecorded()
            try:
                self._bring_once()
                break
            except OSError as error:
                self._local.masks.top.not_recorded(words)
                self._fail(error)
                if self._local.lost or not again:
                    raise
        return words

    def _bring_once(self) -> None:
        self._block_map.collect()
        notes, fetched = len(self.notes), len(self._local.fetched)
        if not self._older and not self._unknown:
            self._kept.copy(self.notes, notes)
        self._sync()
        for _ in range(notes):
            self.notes.popleft()
        for _ in range(fetched):
            self._local.fetched.popleft()
        self._kept.forget()
        self._older.clear()
        self._unknown = False

    def check(self, failures: int) -> None:
        """Raise `OSError` if a write-back has failed since the failure count was `failures`."""
        with self._syncing:
            self._end_grant()
            try:
                plain_file.check_written(self._local.fd)
            except OSError as error:
                self._fail(error)
        if self.failures != failures:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def require_whole(self, failures: int | None = None) -> None:
        """Raise `OperationFailed` if data is lost, or if the failure count is no longer `failures`."""
        if failures is not None:
            with suppress(OSError):
                self.check(failures)
        if not self._local.lost and failures not in (None, self.failures):
            raise OperationFailed("this host's disk failed to write meanwhile", hint="try again")
        if self._local.lost:
            raise OperationFailed(
                "something that the guest wrote was lost on its way to this host's disk",
                hint="the log of the disk service says why; the last checkpoint is as it was",
            )

    def shorten(self) -> None:
        """Fold the per-write notes into per-chunk masks once they exceed `NOTES_MAX`."""
        if len(self.notes) > NOTES_MAX and not self._core_failure and self._syncing.acquire(blocking=False):
            try:
                self._kept.forget()
                self._fold()
            finally:
                self._syncing.release()

    def _fold(self) -> None:
        self._local.mark(self._older, map(deque.popleft, repeat(self.notes, len(self.notes))))

    def _sync(self) -> None:
        if self._local.rewritten:
            with self._gate.closed():
                self._sync_and_compare()
        else:
            os.fdatasync(self._local.fd)

    def _sync_and_compare(self) -> None:
        """Sync, then read the rewritten chunks back, because the drive has lost data before."""
        local = self._local
        with local.still():
            written = [self._digest(chunk) for chunk in local.rewritten]
            os.fdatasync(local.fd)
            plain_file.drop_cached(local.fd)
            if written != [self._digest(chunk) for chunk in local.rewritten]:
                raise OSError(errno.EIO, "the drive returns data that differs from what was written")
            local.failed -= {chunk for chunk in local.rewritten if local.masks.blocks[chunk] == WHOLE}
            local.rewritten.clear()

    def _digest(self, chunk: int) -> bytes:
        local = self._local
        return blake3(os.pread(local.fd, local.size(chunk), chunk * local.chunk_bytes)).digest()

    def _fail(self, why: OSError) -> None:
        """The kernel may have dropped all that was written since the last good flush."""
        local = self._local
        with self._gate.closed(), local.still():
            plain_file.drop_cached(local.fd)
            again = self._kept.write_again()
            safe = [self.notes.popleft() for _ in range(self._kept.notes)]
            self._fold()
            self.notes.extend(safe)
            self._lose(again)
            self._block_map.clear()
            local.rewritten = set(again)
            local.failed |= again.keys()
            self.failures += 1
            local.masks.top.distrust()
            try:
                local.masks.save()
            except OSError:
                local.masks.discredit()
        log.error("%s: this host's disk failed to write: %s", local.folder, why.strerror)
        if local.lost:
            log.error(
                "%s: parts of %d chunks are lost until the guest writes them again; its last checkpoint is "
                "whole",
                local.folder,
                len(local.lost),
            )

    def _lose(self, again: dict[int, int]) -> None:
        local = self._local
        if self._unknown:
            self._older = dict(local.masks.top.blocks.present())
        for chunk, blocks, elsewhere in local.fetched:
            blocks &= ~self._older.get(chunk, 0) & ~again.get(chunk, 0)
            local.lose_fetched(chunk, blocks, elsewhere=elsewhere)
            local.failed.add(chunk)
        for chunk, blocks in self._older.items():
            local.lose_written(chunk, blocks)
            local.failed.add(chunk)
        local.fetched.clear()
        self._older = {}
        self._unknown = False
