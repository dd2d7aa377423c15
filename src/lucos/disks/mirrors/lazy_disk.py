"""A disk whose chunks are fetched on first use: the `Disk` part of a mirror."""

from __future__ import annotations

import errno
import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import groupby
from threading import Event
from time import monotonic
from typing import NamedTuple, Protocol

from lucos.common.errors import OperationFailed
from lucos.disks.mirrors.commit_instant import Instant
from lucos.disks.mirrors.fetcher import RETRY_S, Fetcher
from lucos.disks.mirrors.local.blocks import PAGE_CHUNKS, PAGE_SHIFT
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.eviction import Eviction
from lucos.disks.mirrors.local.masks import CLEAN, DIRTY, ELSEWHERE, FROZEN, LOST, WHOLE
from lucos.disks.mirrors.local.ranges import batches, joined
from lucos.disks.mirrors.local.unflushed import NOTES_MAX, Unflushed
from lucos.disks.mirrors.write_gate import Gate
from lucos.disks.nbd.core import block_map
from lucos.disks.nbd.core.block_map import BlockMap
from lucos.disks.nbd.core.channel import Channel
from lucos.images.disk import Extent, Range
from lucos.images.drive import unreserved_bytes
from lucos.images.plain_file import make_hole, splice_all, write_all, zero_range
from lucos.images.stores import StoreAway

AHEAD_BYTES = 8 << 20
"""Maximum read-ahead for sequential reads."""
AHEAD_S = 1.0
"""Neighbouring chunks first read within this time of each other belong to one sequential read."""
AWAY_S = 30.0
"""How long a read waits for an unreachable store before it fails."""
GRANT_S = 2.0
"""How long the core flushes by itself. Then a flush in Python does the periodic work."""
CLEAR_BYTES, CLEAR_REMOTE_BYTES = 32 << 20, 2 << 30
"""How much is zeroed at once, while first writes wait. On a file server, that is QEMU's longest discard."""

log = logging.getLogger(__name__)


class Tap(Protocol):
    """Is notified after each change to a disk, with the guest's offset and size."""

    def write(self, offset: int, data: memoryview) -> None: ...

    def zero(self, offset: int, size_bytes: int, punch: bool) -> None: ...

    def flush(self, local: Callable[[], None]) -> bool:
        """Run a guest's flush; `local` flushes this host. Returns whether all replicas are in sync."""


class Replication(Tap, Protocol):
    """A tap that hears of the core's writes later: before the next change, flush or pause in Python."""

    def write_batch(self, ranges: Sequence[Range], changes: memoryview) -> None: ...

    def lend(self, grant: Callable[[Channel | None], None]) -> None:
        """Call `grant` if the core may flush, with the connection that must confirm each flush."""


class _Change(NamedTuple):
    """A write or a discard. Both functions take the beginning and the end of a part of it."""

    apply: Callable[[int, int], None]
    report: Callable[[Tap, int, int], None]


class _Watcher:
    """Reports the offset and size of each change, and passes the change on to `next_tap`."""

    def __init__(self, note: Callable[[int, int], None], next_tap: Tap | None) -> None:
        self._note, self._next = note, next_tap

    def write(self, offset: int, data: memoryview) -> None:
        self._note(offset, len(data))
        if self._next:
            self._next.write(offset, data)

    def zero(self, offset: int, size_bytes: int, punch: bool) -> None:
        self._note(offset, size_bytes)
        if self._next:
            self._next.zero(offset, size_bytes, punch)

    def flush(self, local: Callable[[], None]) -> bool:
        if self._next:
            return self._next.flush(local)
        local()
        return True


class LazyDisk(ABC):
    """A read fetches whole chunks. A write fetches a chunk only if it partly covers a missing block."""

    def __init__(self, local: LocalCopy) -> None:
        self.size_bytes = local.size_bytes
        self.fd = local.fd
        self.file_system = local.file_system
        self._local = local
        self._layers = local.layers
        self._masks = local.masks
        self._blocks, self._touched = local.masks.blocks, local.masks.touched
        self._pages = local.masks.blocks.pages
        self._states = local.masks.states_map
        self._activity = local.activity
        self._used, self._region_shift = local.activity.used, local.activity.shift
        self._tap: Tap | None = None
        self._last_tap: Replication | None = None
        self._replication: Replication | None = None  # the tap, unless the disk is watched
        self._has_written = False  # in Python, since the last flush
        self._watchers: list[Callable[[int, int], None]] = []
        self._shift = local.chunk_bytes.bit_length() - 1
        self._run_max = 2 * max(1, AHEAD_BYTES // local.chunk_bytes)
        self.block_map = BlockMap(self, local.chunk_bytes)
        self._layers.on_moved = self.block_map.clear
        self._gate = Gate(self.block_map.revoke_writes)
        self._visitors = Gate()
        """Guards calls on behalf of other hosts, which may race with closing the disk."""
        self._unflushed = Unflushed(local, self._gate, self.block_map)
        self._notes = self._unflushed.notes
        self._note = self._notes.append
        self._fetcher = Fetcher(self._fetch, local.chunk_bytes, self._has_space)
        self._instant: Instant | None = None
        self._closing = Event()
        self._eviction = Eviction(self.fd, self.file_system)
        self._expected: Container[int] = ()
        """The chunks of the boot profile. Read-ahead from one of them stays within the profile."""

    @abstractmethod
    def _original(self, chunk: int, into: memoryview) -> bool:
        """Read a chunk's unmodified content. For zeros, return False and leave `into` untouched.

        Raises `OSError`, `LucError` or `NoObject`, and never returns wrong data.
        """

    @abstractmethod
    def _zeros(self, first: int, count: int) -> list[bool]:
        """Which chunks of a range are known to be zeros originally."""

    @abstractmethod
    def _before_change(self, chunk: int) -> None:
        """Called before the guest changes a chunk that is local and unmodified."""

    @abstractmethod
    def _noticed(self, chunk: int) -> None:
        """A guest reads this chunk for the first time."""

    @abstractmethod
    def _reclaim(self) -> bool:
        """A write has found the drive full. Returns whether space may have been freed."""

    def has(self, offset: int, size_bytes: int) -> bool:
        """Whether `ready` would return at once."""
        chunk = offset >> self._shift
        whole = self._pages[chunk >> PAGE_SHIFT][chunk % PAGE_CHUNKS] == WHOLE
        if whole and (offset + size_bytes - 1) >> self._shift == chunk:
            if not self._touched[chunk]:
                self._first_read(chunk)
            self._touched[chunk] = monotonic()
            return True
        return not self._missing(offset, offset + size_bytes)

    def ready(self, offset: int, size_bytes: int) -> None:
        if missing := self._missing(offset, offset + size_bytes):
            self._fetcher.demand(missing)
            self._touched[missing[-1]] = monotonic()  # a slow fetch does not end a sequential read

    def read_into(self, buffer: memoryview, offset: int) -> int:
        try:
            return self._layers.read_into(buffer, offset)
        except OSError as error:
            if not self._local.repaired(error, offset, len(buffer)):
                raise
        return self._layers.read_into(buffer, offset)

    def read_local(self, buffer: memoryview, offset: int) -> int:
        """Read without a repair, which would deadlock if a write waits for this call."""
        return self._layers.read_into(buffer, offset)

    def places(self, chunk: int) -> Iterable[tuple[int, int]]:
        present = self._blocks[chunk]  # first: a block reaches the top layer before it is present
        return [(fd, mask & present) for fd, mask in self._layers.locate(chunk)]

    def group_places(self, first: int, count: int) -> Iterable[tuple[int, bytes]]:
        # Reads start the read-ahead of the chunks after them.
        if not self._blocks.whole(first, min(first + count + self._run_max, self._local.chunks) - 1):
            return ()
        self._masks.visit(first)
        page, at = divmod(first, PAGE_CHUNKS)
        assert at + count <= PAGE_CHUNKS
        return [(it.fd, it.blocks.pages[page][at : at + count].tobytes()) for it in self._layers.stack[::-1]]

    def overwritable(self, chunk: int, begin: int, end: int) -> bool:
        if self._gate.shut or self._tap is not self._replication:
            return False
        if self._states[chunk] != DIRTY or chunk in self._local.failed:
            return False
        missing = self._local.touched(chunk, begin, end) & ~self._layers.top.blocks[chunk]
        return not missing and bool(self._used[chunk >> self._region_shift])

    def group_overwritable(self, first: int, count: int) -> bool:
        last = min(first + count, self._local.chunks) - 1
        return not self._local.failed and self._is_hot_and_dirty(first, last)

    @property
    def is_replicated(self) -> bool:
        return self._replication is not None

    @property
    def has_durable_masks(self) -> bool:
        return self._layers.top.is_recorded

    def access_times(self) -> memoryview[float]:
        return self._touched

    def note_writes(self, ranges: Sequence[Range], changes: memoryview, sync_error: int) -> None:
        self._unflushed.note_core_writes(ranges, changes, sync_error)
        if self._replication:
            self._replication.write_batch(ranges, changes)

    def _begin_change(self) -> None:
        """Inside the gate, before a change in Python."""
        self._has_written = True
        self.block_map.collect()

    def shorten_notes(self) -> None:
        self._unflushed.shorten()

    def read_surely(self, offset: int, size_bytes: int) -> bytes:
        """Read for another host. Raises `OSError` if the kernel has lost writes, even just now."""
        with self._visitors.writing():
            check = self.reading()
            self.ready(offset, size_bytes)
            data = memoryview(bytearray(size_bytes))
            read_bytes = self.read_into(data, offset)
            check()
            return bytes(data[:read_bytes])

    def reading(self) -> Callable[[], None]:
        """Return a check that raises `OSError` if reads from now on may have missed lost writes."""
        return partial(self._unflushed.check, self._unflushed.failures)

    def fetch(self, chunk: int) -> None:
        """Fetch a chunk that no guest has requested. Raises `OSError`."""
        if self._blocks[chunk] != WHOLE:
            with self._visitors.writing():
                self._fetcher.demand([chunk])

    def write(self, offset: int, data: memoryview) -> None:
        end = offset + len(data)
        first, last = offset >> self._shift, (end - 1) >> self._shift
        gate = self._gate
        gate.enter(None)
        try:
            # Nearly always: one chunk that is modified already, and no commit begins.
            if not gate.shut and (
                (
                    first == last
                    and self._states[first] == DIRTY
                    and self._layers.top.blocks.pages[first >> PAGE_SHIFT][first % PAGE_CHUNKS] == WHOLE
                    and self._used[first >> self._region_shift]
                )
                or self._is_overwrite(offset, end)
            ):
                self._begin_change()
                try:
                    write_all(self.fd, offset, data)
                except OSError:
                    self._tap_partial_write(offset, end)
                    raise
                self._note((offset, end))
                if self._tap:
                    self._tap.write(offset, data)
                self._touched[first] = self._touched[last] = monotonic()
                if len(self._notes) > NOTES_MAX:
                    self._unflushed.shorten()
                return
        except OSError as error:  # a write to a part of a block reads the rest
            if error.errno != errno.EIO or not self._local.repair:
                raise
        finally:
            gate.leave()
        self._write_slowly(offset, data)

    @property
    def is_writable(self) -> bool:
        return not (self._gate.ended or self._closing.is_set())

    def rewrite(self, chunk: int, original: memoryview | None) -> None:
        """Atomically write a chunk's present content to it. Missing blocks are taken from `original`."""
        with self.kept_open():
            self._local.repairing(chunk, partial(self._rewrite, chunk, original))
            self._unflushed.shorten()

    def _rewrite(self, chunk: int, original: memoryview | None) -> None:
        local, start = self._local, chunk << self._shift
        data = (original or memoryview(bytearray(local.chunk_bytes)))[: local.size(chunk)]
        with self._gate.closed(), local.lock(chunk):
            if self._gate.ended:
                raise OSError(errno.ESHUTDOWN, os.strerror(errno.ESHUTDOWN))
            if self._states[chunk] in (ELSEWHERE, LOST) or not (original or self._blocks[chunk] == WHOLE):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            for begin, end in local.runs(chunk, self._blocks[chunk]):
                data[begin:end] = local.read(start + begin, end - begin)
            self._change_chunk(chunk, start, start + len(data), self._writing(start, data))

    def _writing(self, offset: int, data: memoryview) -> _Change:
        return _Change(
            lambda at, to: write_all(self.fd, at, data[at - offset : to - offset]),
            lambda tap, at, to: tap.write(at, data[at - offset : to - offset]),
        )

    def _write_slowly(self, offset: int, data: memoryview) -> None:
        change = self._writing(offset, data)
        try:
            self._modify(offset, offset + len(data), change)
        except OSError as error:
            if error.errno != errno.ENOSPC or not self._reclaim():
                raise
            self._modify(offset, offset + len(data), change)

    def _is_overwrite(self, offset: int, end: int) -> bool:
        """Whether a range is in the top layer, in dirty chunks and in recently written regions."""
        first, last, top = offset >> self._shift, (end - 1) >> self._shift, self._layers.top.blocks
        if first == last and self._blocks[first] == WHOLE:
            on_top = not self._local.touched(first, offset, end) & ~top[first]
        else:
            on_top = top.whole(first, last)
        return on_top and self._is_hot_and_dirty(first, last)

    def _is_hot_and_dirty(self, first: int, last: int) -> bool:
        hot = 0 not in self._used[first >> self._region_shift : (last >> self._region_shift) + 1]
        return hot and self._masks.dirty(first, last)

    def splice(self, offset: int, size_bytes: int, pipe: int) -> bool:
        end = offset + size_bytes
        first, last = offset >> self._shift, (end - 1) >> self._shift
        self._gate.enter(None)
        try:
            if self._gate.shut or self._tap or not self._is_overwrite(offset, end):
                return False
            self._begin_change()
            splice_all(self.fd, offset, size_bytes, pipe)
            self._note((offset, end))
            self._touched[first] = self._touched[last] = monotonic()
            self._unflushed.shorten()
            return True
        finally:
            self._gate.leave()

    @property
    def can_punch(self) -> bool:
        return self._local.can_punch

    def zero(self, offset: int, size_bytes: int, *, punch: bool = True) -> None:
        if size_bytes < self._local.chunk_bytes:  # not worth a look at what is there
            self.clear(offset, size_bytes, punch=punch)
            return
        # What reads as zeros stays untouched, or discarding a whole empty disk would modify all of it.
        data = []
        for piece in self._pieces(offset, offset + size_bytes, seek_top=self.file_system.cheap_seeks):
            if not piece.hole:
                data.append((offset, offset + piece.size_bytes))
            offset += piece.size_bytes
        self.clear_all(data, punch=punch, zeros_between=True)

    def clear(self, offset: int, size_bytes: int, *, punch: bool) -> None:
        """Like `zero`, whatever the base has there."""
        self.clear_all([(offset, offset + size_bytes)], punch=punch)

    def clear_all(self, ranges: Iterable[Range], *, punch: bool, zeros_between: bool = False) -> None:
        """`clear` ranges with few system calls, as a file server syncs for each."""
        change = _Change(partial(self._zero_top, punch), lambda tap, at, to: tap.zero(at, to - at, punch))
        ranges, block_bytes, aligned = joined(ranges), self._local.block_bytes, []
        if len(ranges) == 1 and len(self._chunks(*ranges[0])) == 1:  # it needs only one lock
            self._modify(*ranges[0], change)
            return
        for begin, end in ranges:
            first = min(begin + -begin % block_bytes, end)
            last = max(end - end % block_bytes, first)
            self._modify(begin, first, change)
            self._modify(last, end, change)
            aligned.append((first, last))
        syncs = punch and not self.file_system.local and self.can_punch
        for batch in batches(aligned, CLEAR_REMOTE_BYTES if syncs else CLEAR_BYTES):
            self._clear_blocks(batch, change, across_gaps=syncs and zeros_between)
            self._unflushed.shorten()

    def _clear_blocks(self, ranges: list[Range], change: _Change, *, across_gaps: bool) -> None:
        """`_change_chunk` for many chunks at once. The ranges are whole blocks, which need no fetch."""
        local, now = self._local, monotonic()
        masks: dict[int, int] = {}
        for begin, end in ranges:
            for chunk in self._chunks(begin, end):
                masks[chunk] = masks.get(chunk, 0) | local.covered(chunk, begin, end)
        with self._gate.writing():
            self._activity.heat(min(masks), max(masks))
        for chunk in masks:
            self._masks.visit(chunk)
            self._touched[chunk] = now
            if self._states[chunk] != DIRTY:
                self._preserve_early(chunk)
        with self._gate.writing(), local.still():
            for chunk in masks:
                self._prepare_chunk(chunk)
            reached = 0
            try:
                for begin, reached in joined(ranges, self._top_lacks) if across_gaps else ranges:
                    change.apply(begin, reached)
                self._notes.extend(ranges)
                for chunk, mask in masks.items():
                    self._add_to_top(chunk, mask)
            except OSError:
                for chunk, mask in masks.items():
                    if self._tap and chunk << self._shift < reached:
                        self._tap_partial_clear(self._tap, chunk, mask, change)
                raise
            if tap := self._tap:
                for begin, end in ranges:
                    change.report(tap, begin, end)

    def _preserve_early(self, chunk: int) -> None:
        """Make the copies that a change needs, while writers of other chunks can continue."""
        with self._gate.writing(), self._local.lock(chunk):
            if self._states[chunk] == FROZEN:
                self._prepare_chunk(chunk)
            elif self._states[chunk] == CLEAN and self._blocks[chunk] == WHOLE:
                self._before_change(chunk)

    def _tap_partial_clear(self, tap: Tap, chunk: int, mask: int, change: _Change) -> None:
        """Report what a failed clear may have changed: blocks of zeros, and torn ones beside them."""
        local, top, start = self._local, self._layers.top, chunk << self._shift
        mask &= top.blocks[chunk]
        self._layers.gather((top,), memoryview(data := bytearray(local.chunk_bytes)), start)
        others = mask & ~local.zero_blocks(chunk, mask, data)
        for begin, end in local.ranges(chunk, mask & ~others):
            change.report(tap, begin, end)
        for _, offset, size_bytes in local.block_ranges(chunk, others & ~(others << 1 & others >> 1)):
            block = memoryview(data)[offset - start :][:size_bytes]
            if not (block[0] and block[-1]):
                tap.write(offset, block)

    def _zero_top(self, punch: bool, begin: int, end: int) -> None:
        if punch and self._top_lacks(begin, end):  # nothing to free, as in a new replica
            make_hole(self.fd, begin, end - begin, self.file_system)
        else:
            zero_range(self.fd, begin, end - begin, punch=punch)

    def _top_lacks(self, begin: int, end: int) -> bool:
        top = self._layers.top.blocks
        return not any(top[it] & self._local.touched(it, begin, end) for it in self._chunks(begin, end))

    def _chunks(self, begin: int, end: int) -> range:
        return range(begin >> self._shift, ((end - 1) >> self._shift) + 1)

    def flush(self) -> None:
        if self.has_durable_masks and self.block_map.flush():
            return
        began_s, had_written, self._has_written = monotonic(), self._has_written, False
        self.block_map.collect()
        rested = self._rested() if began_s >= self._activity.due_s else []
        if (tap := self._tap) is None:
            self._flush_here()
        elif not tap.flush(self._flush_here):
            return
        if rested and self._masks.sync():
            with suppress(OSError):  # then they stay hot
                self._activity.cool(rested)
        if self.block_map.is_writing and not had_written and monotonic() - began_s < block_map.SLOW_FLUSH_S:
            self._unflushed.if_flushed(self._grant_flushes)

    def _grant_flushes(self) -> None:
        grant = partial(self.block_map.grant_flushes, monotonic() + GRANT_S)
        if self._replication:
            self._replication.lend(grant)
        else:
            grant()

    def _flush_here(self) -> None:
        self._unflushed.flush()
        self._eviction.flushed()

    def tap(self, tap: Replication | None) -> None:
        """Tell `tap` of all changes from now on."""
        self._last_tap = tap
        self._chain_taps()

    @contextmanager
    def watched(self, note: Callable[[int, int], None]) -> Iterator[None]:
        """Call `note(offset, size_bytes)` after each change, whichever tap is set."""
        self._watchers.append(note)
        try:
            self._chain_taps()
            yield
        finally:
            self._watchers.remove(note)
            self._chain_taps()

    def _chain_taps(self) -> None:
        with self._gate.closed():
            last = self._last_tap
            tap: Tap | None = last
            for note in [*self._watchers]:
                tap = _Watcher(note, tap)
            self._tap, self._replication = tap, last if tap is last else None

    def kept_open(self) -> AbstractContextManager[None]:
        """For writes on behalf of another host. Raises `OSError` if the disk is closed. Not reentrant."""
        return self._visitors.writing()

    def writes_paused(self) -> AbstractContextManager[None]:
        """Within this context no write runs, and the tap has seen all earlier ones."""
        return self._gate.closed()

    def _rested(self) -> list[int]:
        with self._gate.closed():
            return self._activity.rested()

    def extents(self, offset: int, size_bytes: int) -> Iterator[Extent]:
        pieces = self._pieces(offset, offset + size_bytes)
        for hole, run in groupby(pieces, lambda piece: piece.hole):
            yield Extent(sum(piece.size_bytes for piece in run), hole)

    def _missing(self, offset: int, end: int) -> list[int]:
        """Chunks to fetch before a range can be read."""
        missing = []
        now = monotonic()
        for chunk in range(offset >> self._shift, ((end - 1) >> self._shift) + 1):
            if not self._touched[chunk]:
                self._first_read(chunk)
            self._touched[chunk] = now
            here = self._blocks[chunk]
            if here != WHOLE and self._local.touched(chunk, offset, end) & ~here:
                missing.append(chunk)
        return missing

    def _first_read(self, chunk: int) -> None:
        """Read ahead by half the length of the current sequential run, which bounds the waste."""
        self._masks.visit(chunk)
        self._noticed(chunk)
        if not (run := self._sequential_run(chunk)):
            return
        # In long runs some chunks at a time; what is nearer was asked for before.
        if chunk % max(1, run // 8) == 0:
            wanted = range(chunk + 1 + run // 8, min(chunk + 1 + run // 2, self._local.chunks))
            missing = [ahead for ahead in wanted if self._blocks[ahead] != WHOLE]
            if chunk in self._expected:
                missing = [ahead for ahead in missing if ahead in self._expected]
            if missing:
                self._fetcher.ahead(missing)

    def _sequential_run(self, chunk: int) -> int:
        """The number of chunks that were just read before this one, rounded down to a power of two."""
        run, back, now_s, pace_s = 0, 1, monotonic(), AHEAD_S + self._fetcher.usual_s
        while back <= min(chunk, self._run_max) and self._touched[chunk - back] > max(
            now_s - back * pace_s, 0
        ):
            run, back = back, 2 * back
        return run

    def _modify(self, offset: int, end: int, change: _Change) -> None:
        """Apply a change to the part of the range in each chunk, and note what that means.

        A range over several chunks may be cut in two by a commit, as by a loss of power.
        """
        if offset == end:
            return
        first, last = offset >> self._shift, (end - 1) >> self._shift
        for chunk in {first, last}:
            if self._needs_fetch(chunk, offset, end):
                self._fetcher.demand([chunk])
        now = monotonic()
        for chunk in range(first, last + 1):
            while not self._local.repairing(chunk, partial(self._modify_chunk, chunk, offset, end, change)):
                self._fetcher.demand([chunk])
            self._touched[chunk] = now
            self._unflushed.shorten()

    def _needs_fetch(self, chunk: int, offset: int, end: int) -> bool:
        """Whether the range changes a part of a block of this chunk that is missing."""
        local, here = self._local, self._blocks[chunk]
        return here != WHOLE and bool(
            local.touched(chunk, offset, end) & ~local.covered(chunk, offset, end) & ~here
        )

    def _modify_chunk(self, chunk: int, offset: int, end: int, change: _Change) -> bool:
        """Return False, with nothing changed, if a failed flush has just lost a block that it needs."""
        with self._gate.writing(), self._local.lock(chunk):
            if self._needs_fetch(chunk, offset, end):
                return False
            self._change_chunk(chunk, offset, end, change)
            return True

    def _prepare_chunk(self, chunk: int) -> None:
        """Precedes each change but an overwrite, inside the gate and with the chunk's lock. Idempotent."""
        self._begin_change()
        if not self._used[chunk >> self._region_shift]:
            self._activity.heat(chunk, chunk)
            self._masks.visit(chunk)
        if self._states[chunk] == FROZEN and self._instant is not None:
            self._instant.preserve(chunk)
        elif self._states[chunk] == CLEAN and self._blocks[chunk] == WHOLE:
            self._before_change(chunk)
        # Before the data: whenever this process ends, no modified chunk passes for a clean one.
        if self._states[chunk] not in (DIRTY, ELSEWHERE, LOST):
            self._masks.mark(chunk, DIRTY)

    def _change_chunk(self, chunk: int, offset: int, end: int, change: _Change) -> None:
        self._prepare_chunk(chunk)
        start = chunk << self._shift
        begin, until = max(offset, start), min(end, start + self._local.chunk_bytes)
        try:
            self._apply(chunk, begin, until, change)
        except OSError:
            self._tap_partial_write(begin, until)
            raise
        if self._tap:  # after the masks, so that whoever hears of the change can read it
            change.report(self._tap, begin, until)

    def _apply(self, chunk: int, begin: int, end: int, change: _Change) -> None:
        local, on_top = self._local, self._layers.top.blocks[chunk]
        covered = local.covered(chunk, begin, end)
        if partly := local.touched(chunk, begin, end) & ~covered & ~on_top:
            local.copy_up(chunk, partly)
        change.apply(begin, end)
        self._note((begin, end))
        self._add_to_top(chunk, covered | partly)

    def _add_to_top(self, chunk: int, blocks: int) -> None:
        if blocks & ~self._layers.top.blocks[chunk] & self._blocks[chunk]:
            with self.block_map.moving(chunk):
                self._local.add(chunk, blocks)
        elif self._blocks[chunk] != WHOLE:
            self._local.add(chunk, blocks)

    def _tap_partial_write(self, begin: int, end: int) -> None:
        """After a failed, possibly partial write, send the range's actual content to the tap."""
        if (tap := self._tap) is None:
            return
        for chunk in range(begin >> self._shift, ((end - 1) >> self._shift) + 1):
            local, start = self._local, chunk << self._shift
            for at, to in local.runs(chunk, self._blocks[chunk] & local.touched(chunk, begin, end)):
                tap.write(start + at, memoryview(local.read(start + at, to - at)))

    def _has_space(self) -> bool:
        try:
            return unreserved_bytes(self._local.folder) >= self._local.chunk_bytes
        except OSError:
            return False

    def _fetch(self, chunk: int, buffer: memoryview) -> bool:
        """Fetch a chunk's missing blocks. Returns whether data was transferred.

        Raises `OSError`, with EIO if the content is unavailable.
        """
        if self._blocks[chunk] == WHOLE:
            return False
        data = buffer[: self._local.size(chunk)]
        while True:
            failures = self._unflushed.failures
            try:
                found = self._patiently(chunk, data)
            except Exception as error:  # a guest understands only I/O errors
                if self._blocks[chunk] == WHOLE:  # a copy has brought it, and has let go of its source
                    return False
                log.error("chunk %d cannot be fetched: %s", chunk, error)
                raise OSError(errno.EIO, os.strerror(errno.EIO)) from error
            with self._local.lock(chunk):
                if self._unflushed.failures == failures:  # or other blocks are missing now
                    self._local.fill(chunk, data if found else None)
                    return found

    def _patiently(self, chunk: int, into: memoryview) -> bool:
        """`_original`, which may have to wait for a store that is being started again."""
        if chunk in self._local.lost:
            raise OperationFailed("the guest wrote it, and it was lost on its way to the disk")
        if self._states[chunk] == ELSEWHERE:  # a guest pauses for its former host, and users see why
            return self._original(chunk, into)
        until_s = monotonic() + AWAY_S
        while True:
            try:
                return self._original(chunk, into)
            except StoreAway:
                if monotonic() > until_s or self._closing.wait(RETRY_S):
                    raise

    def _pieces(self, offset: int, end: int, *, seek_top: bool = True) -> Iterator[Extent]:
        """Without `seek_top`, the base answers for the top layer's clean chunks, and its others are data."""

        def presence(chunk: int) -> int:
            # The state first: a chunk that arrives from another host gets its blocks, then its state.
            coming = self._states[chunk] in (ELSEWHERE, LOST)
            here = self._blocks[chunk]
            if not seek_top and self._layers.top.blocks[chunk]:
                return 0 if self._states[chunk] == CLEAN else 1
            return here if here in (0, WHOLE) and not coming else 1

        for here, run in groupby(self._chunks(offset, end), presence):
            run_chunks = list(run)
            begin = max(offset, run_chunks[0] << self._shift)
            until = min(end, (run_chunks[-1] + 1) << self._shift)
            if here == WHOLE:
                yield from self._layers.extents(begin, until)
            elif here:
                yield Extent(until - begin, hole=False)
            else:
                for chunk, zeros in enumerate(self._zeros(run_chunks[0], len(run_chunks)), run_chunks[0]):
                    at = max(begin, chunk << self._shift)
                    yield Extent(min(until, (chunk + 1) << self._shift) - at, hole=zeros)

    def _missing_chunks(self) -> Iterator[int]:
        """The indexes of all chunks with missing blocks."""
        for page in range(0, self._local.chunks, PAGE_CHUNKS):
            last = min(page + PAGE_CHUNKS, self._local.chunks) - 1
            if not self._blocks.whole(page, last):
                yield from (chunk for chunk in range(page, last + 1) if self._blocks[chunk] != WHOLE)
