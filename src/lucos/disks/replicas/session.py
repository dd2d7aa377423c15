"""The replica's end of a session: applies the batches of a `Link`."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Condition, local
from time import monotonic

import msgspec

from lucos.common.atomic_files import sync_folder
from lucos.common.errors import LucError
from lucos.disks.mirrors.handover import unpack
from lucos.disks.mirrors.local.chain import Seal, read_chain
from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.nbd.core import channel, library
from lucos.disks.replicas.protocol import (
    CHANGE,
    COPY_SILENT_S,
    DRIVE_REFUSES,
    After,
    Kind,
    Rebase,
    Sealing,
)
from lucos.disks.replicas.writeback import LONG_BYTES, WriteBack
from lucos.images.stores.base import StoreFailed
from lucos.images.stores.wire import Answer, Connection, Frame

PARTIAL = "partial"
"""Marker file: a resync has begun and not ended. It may name a seal of the replica's state before that."""
FENCED = "sealed"
"""Marker file: the replica was committed after its primary was lost, and refuses that primary's writes."""
COUNTED = "counted"
"""Marker file: the replica was recorded as in sync, so it may have the only copy of some writes."""
PRECOPY = "precopy"
"""Marker file with the name of the disk for whose migration the replica was made."""
BUFFER_BYTES = 1 << 20
_DATA, _HOLE, _REBASE, _SEALS = int(Kind.DATA), int(Kind.HOLE), int(Kind.REBASE), int(Kind.SEALS)
_thread = local()


class Session:
    """Applies batches in the order of their numbers. Calls raise `StoreFailed` once it has ended."""

    def __init__(self, name: str, mirror: Secondary) -> None:
        self.name = name
        self.mirror = mirror
        self.used_s = monotonic()
        self._write_back = WriteBack(mirror.fd)
        self._changed = Condition()
        self._applied = self._users = 0
        self._ended = ""
        self._has_core = not library.unavailable() and bool(mirror.block_map.open())
        self._served, self._stop_core = channel.Channel(), ctypes.c_bool()  # of the last `serve_flushes`
        self.arriving: set[int] = set()  # batch numbers
        self._undo = [seal.id] if (seal := undo_seal(mirror.local.folder)) else []
        self._first_copy = bool(self._undo) or not (mirror.local.folder / COUNTED).exists()

    def apply(self, number: int, after: int, changes: memoryview) -> None:
        with self._changed:
            while not self._ended and self._last_applied != number - 1:
                self._stop_core.value = True  # so that it wakes this thread
                # Each batch that is applied wakes it. The connection of one that arrives limits its silence.
                if not self._changed.wait(COPY_SILENT_S) and self._last_applied + 1 not in self.arriving:
                    self.fail("a batch never came")
            self._check()
            try:
                # Other copies may have taken the space that was free when this one began.
                if self._first_copy:
                    self.mirror.check_space(len(changes))
                self._apply(changes)
            except (OSError, LucError, ValueError, msgspec.MsgspecError) as error:
                self.fail(refusal_of(error))
                self._check()
            self._applied = number
            self.arriving.discard(number)
            self._changed.notify_all()
        if after >= After.FLUSH:
            with self.using():
                self.mirror.flush()
                if after == After.IN_SYNC:
                    self._first_copy = False
                    (self.mirror.local.folder / PARTIAL).unlink(missing_ok=True)
                    sync_folder(self.mirror.local.folder)
                    if self._undo:
                        self.mirror.seals.drop(self._undo.pop())
                elif after == After.COUNTED and not (mark := self.mirror.local.folder / COUNTED).exists():
                    mark.touch()
                    sync_folder(mark.parent)

    def serve_flushes(self, connection: Connection, last: Frame) -> tuple[Frame, library.Batch] | None:
        """Let the core serve the batches that follow on this connection, while each asks for a flush.

        Returns a batch that it has begun to read into the thread's buffer, and how far it came.
        """
        block_map, stop = self.mirror.block_map, ctypes.c_bool()
        if not (block_map.is_granted and (primary := channel.channel_of(connection, last.key, last.offset))):
            return None
        with self._changed:
            if self._ended or self._first_copy or self.arriving or self._last_applied != last.offset:
                return None
            self._served, self._stop_core = primary, stop
            self._users += 1
        rest = block_map.serve(primary, stop, _buffer())
        with self._changed:
            self._users -= 1
            self._changed.notify_all()
        if primary.broken and not rest:
            raise ConnectionError("the other end left")
        if rest is None:
            return None
        return last._replace(offset=primary.number + 1, payload_bytes=rest.size_bytes), rest

    @property
    def is_receiving(self) -> bool:
        """On a full link, one batch may take minutes. Its connection limits its silence."""
        return bool(self.arriving) and not self._ended

    @property
    def _last_applied(self) -> int:
        return max(self._applied, int(self._served.number))

    @contextmanager
    def using(self) -> Iterator[None]:
        with self._changed:
            self._check()
            self._users += 1
        try:
            yield
        except OSError as error:
            self.fail(refusal_of(error))
            self._check()
        finally:
            with self._changed:
                self._users -= 1
                if self._ended:
                    self._changed.notify_all()

    def fail(self, why: str) -> None:
        with self._changed:
            self._ended = self._ended or why
            self._stop_core.value = True
            self._changed.notify_all()

    def end(self) -> None:
        """End the session, and wait for its running calls."""
        self.fail("another session has begun")
        with self._changed:
            self._changed.wait_for(lambda: not self._users)
        with self.mirror.writes_paused():  # a promotion changes the chunks' states without the gate
            self.mirror.block_map.clear()

    def _check(self) -> None:
        if self._ended:
            raise StoreFailed(self._ended)
        self.used_s = monotonic()

    def _apply(self, changes: memoryview) -> None:
        while len(changes) >= CHANGE.size:
            changes = changes[self.mirror.block_map.apply(changes) or self._apply_first(changes) :]

    def _apply_first(self, changes: memoryview) -> int:
        """Apply at least the first change, which the core has missed. Returns the bytes applied."""
        mirror, (kind, offset, size_bytes) = self.mirror, CHANGE.unpack_from(changes)
        data, end = changes[CHANGE.size : CHANGE.size + size_bytes], offset + size_bytes
        if kind == _REBASE:
            rebase = msgspec.msgpack.decode(data, type=Rebase)
            with mirror.writes_paused():
                mirror.follow(rebase.base, unpack(rebase.modified, mirror.local.chunks))
        elif kind == _SEALS:
            self.seal(msgspec.msgpack.decode(data, type=Sealing))
        elif not self._is_whole_blocks(offset, end):
            raise ValueError("a change is not of whole blocks of the disk")
        elif kind != _DATA:
            return self._clear(kind, changes)
        elif len(data) < size_bytes:
            raise ValueError("a change is not in its batch")
        elif size_bytes >= LONG_BYTES:
            mirror.write(offset, data)
            self._write_back.note(offset, size_bytes)
        elif (
            self._has_core
            and mirror.block_map.allow_write(offset, end)
            and (done := mirror.block_map.apply(changes))
        ):
            return done
        else:
            mirror.write(offset, data)
        return CHANGE.size + len(data)

    def _is_whole_blocks(self, offset: int, end: int) -> bool:
        disk_bytes, block_bytes = self.mirror.size_bytes, self.mirror.local.block_bytes
        is_aligned = not offset % block_bytes and (end == disk_bytes or not end % block_bytes)
        return is_aligned and offset < end <= disk_bytes

    def _clear(self, kind: int, changes: memoryview) -> int:
        """Apply the leading changes of this kind together, as a resync sends a hole for each chunk."""
        ranges = []
        for at in range(0, len(changes) - CHANGE.size + 1, CHANGE.size):
            next_kind, offset, size_bytes = CHANGE.unpack_from(changes, at)
            if next_kind != kind or not self._is_whole_blocks(offset, offset + size_bytes):
                break
            ranges.append((offset, offset + size_bytes))
        self.mirror.clear_all(ranges, punch=kind == _HOLE)
        return len(ranges) * CHANGE.size

    def seal(self, sealing: Sealing) -> None:
        self.mirror.seals.keep_only({*sealing.kept, *self._undo})
        if sealing.seal:
            self.mirror.seals.add(sealing.seal, lambda: sealing.modified, damage=sealing.damage)


def receive_batch(session_of: Callable[[str], Session], connection: Connection, frame: Frame) -> None:
    """Apply a batch. The frame's `offset` is the batch number, and its `size_bytes` an `After` value."""
    begun: tuple[Frame, library.Batch] | None = frame, library.Batch()
    while begun:
        frame, done = begun
        with suppress(StoreFailed):
            session_of(frame.key).arriving.add(frame.offset)
        try:
            changes = _read_batch(connection, frame.payload_bytes, done.read_bytes)[done.applied_bytes :]
        except OSError:
            with suppress(StoreFailed):  # or later batches would wait for it
                session_of(frame.key).fail("a batch never came")
            raise
        if frame.size_bytes == After.NOTHING:
            with suppress(StoreFailed):  # the next request hears of it
                session_of(frame.key).apply(frame.offset, frame.size_bytes, changes)
            return
        (session := session_of(frame.key)).apply(frame.offset, frame.size_bytes, changes)
        connection.send(Answer.OK)
        begun = session.serve_flushes(connection, frame) if frame.size_bytes == After.FLUSH else None


def _read_batch(connection: Connection, size_bytes: int, read_bytes: int) -> memoryview:
    if size_bytes > BUFFER_BYTES:
        return memoryview(connection.read(size_bytes))
    changes = _buffer()[:size_bytes]
    channel.read_into(connection, changes[read_bytes:])
    return changes


def _buffer() -> memoryview:
    if not hasattr(_thread, "buffer"):  # memory that is new costs more than the copy
        _thread.buffer = bytearray(BUFFER_BYTES)
    return memoryview(_thread.buffer)


def undo_seal(folder: Path) -> Seal | None:
    """The state before an unfinished update, unless a full drive has evicted it."""
    with suppress(FileNotFoundError):
        if name := (folder / PARTIAL).read_bytes():
            return next((seal for seal in read_chain(folder).seals if seal.id.encode() == name), None)
    return None


def refusal_of(error: Exception) -> str:
    if isinstance(error, OSError):
        return f"{DRIVE_REFUSES}: {error.strerror}"
    return error.message if isinstance(error, LucError) else str(error)
