"""The replicas that this host keeps of other hosts' disks, and its end of their sessions."""

from __future__ import annotations

import errno
import re
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Condition, local
from time import monotonic

import msgspec

from lucos.common.atomic_files import rename_durably, sync_folder, write_durably
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.disks.guest.folders import LEFT
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.handover import Handover, unpack
from lucos.disks.mirrors.local.copy import DISK
from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.replicas.protocol import CHANGE, RECOVERED_NOTE, STALLED_S, After, Kind, Opening, Rebase
from lucos.disks.replicas.state import forget_state
from lucos.disks.replicas.writeback import LONG_BYTES, WriteBack
from lucos.images.blobs import Blobs, Version
from lucos.images.drive import measure_drive
from lucos.images.stores.base import NoObject, StoreFailed
from lucos.images.stores.chunk_server import Handler, handler
from lucos.images.stores.wire import Answer, Connection, Frame, Op

PARTIAL = "partial"
"""An empty file in a replica's folder: a resync has begun and not ended."""
SEALED = "sealed"
"""Marker file: the replica was committed after its primary was lost, and refuses that primary's writes."""
COUNTED = "counted"
"""Marker file: the replica was recorded as in sync, so it may have the only copy of some writes."""
SILENT_S = 60.0
"""Idle timeout of a session."""
PARTIAL_S = 600.0
"""How long an unfinished first copy is kept without a session, as the primary may resume it."""
BUFFER_BYTES = 1 << 20
_SETTINGS = MirrorSettings(learn=False)
_ID = re.compile(r"[0-9a-f]{16}")
_DATA, _HOLE, _REBASE = int(Kind.DATA), int(Kind.HOLE), int(Kind.REBASE)


def lie_apart(replicas: Path, disks: Path) -> bool:
    """Whether two folders are on two file systems. One that is not there yet counts as its parent."""
    return len({(each if each.exists() else each.parent).stat().st_dev for each in (replicas, disks)}) > 1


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
        self._first_copy = not (mirror.local.folder / COUNTED).exists()

    def apply(self, number: int, after: int, changes: memoryview) -> None:
        with self._changed:
            if self._applied != number - 1 and not self._changed.wait_for(
                lambda: self._ended or self._applied == number - 1, 2 * STALLED_S
            ):
                self.fail("a batch never came")
            self._check()
            try:
                # Other copies may have taken the space that was free when this one began.
                if self._first_copy and measure_drive(self.mirror.local.folder).room_bytes < len(changes):
                    raise OSError(errno.ENOSPC, "the rest is reserved for guests")
                self._apply(changes)
            except (OSError, ValueError, msgspec.MsgspecError) as error:
                self.fail(_cause(error))
                self._check()
            self._applied = number
            self._changed.notify_all()
        if after >= After.FLUSH:
            with self.using():
                self.mirror.flush()
                if after == After.IN_STEP:
                    self._first_copy = False
                    (self.mirror.local.folder / PARTIAL).unlink(missing_ok=True)
                    sync_folder(self.mirror.local.folder)
                elif after == After.COUNTED and not (mark := self.mirror.local.folder / COUNTED).exists():
                    mark.touch()
                    sync_folder(mark.parent)

    @contextmanager
    def using(self) -> Iterator[None]:
        with self._changed:
            self._check()
            self._users += 1
        try:
            yield
        except OSError as error:
            self.fail(_cause(error))
            self._check()
        finally:
            with self._changed:
                self._users -= 1
                if self._ended:
                    self._changed.notify_all()

    def fail(self, why: str) -> None:
        with self._changed:
            self._ended = self._ended or why
            self._changed.notify_all()

    def end(self) -> None:
        """End the session, and wait for its running calls."""
        self.fail("another session has begun")
        with self._changed:
            self._changed.wait_for(lambda: not self._users)

    def _check(self) -> None:
        if self._ended:
            raise StoreFailed(self._ended)
        self.used_s = monotonic()

    def _apply(self, changes: memoryview) -> None:
        mirror, at, end, head = self.mirror, 0, len(changes), CHANGE.size
        write, unpack_change = mirror.write, CHANGE.unpack_from
        disk_bytes, block_bytes = mirror.size_bytes, mirror.local.block_bytes
        while end - at >= head:
            kind, offset, size_bytes = unpack_change(changes, at)
            at += head
            until = offset + size_bytes
            if kind == _REBASE:
                rebase = msgspec.msgpack.decode(changes[at : at + size_bytes], type=Rebase)
                mirror.follow(rebase.base, unpack(rebase.modified, mirror.local.chunks))
            elif offset % block_bytes or not (until == disk_bytes or not until % block_bytes):
                raise ValueError("a change is not of whole blocks")
            elif not offset < until <= disk_bytes or (kind == _DATA and at + size_bytes > end):
                raise ValueError("a change is not in the disk, or not in its batch")
            elif kind == _DATA:
                write(offset, changes[at : at + size_bytes])
                if size_bytes >= LONG_BYTES:
                    self._write_back.note(offset, size_bytes)
            else:
                mirror.clear(offset, size_bytes, punch=kind == _HOLE)
                continue
            at += size_bytes


class Secondaries:
    """Replicas by id, each in a folder below `folder`. Calls raise `NoObject` for one that is not there.

    A replica becomes a disk below `disks` by a rename, which Linux does only within one file system.
    """

    def __init__(self, folder: Path, disks: Path, blobs: Blobs) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self._root = folder
        self._disks = disks
        self._blobs = blobs
        self._locks = DiskLocks()
        self._mirrors: dict[str, Secondary] = {}
        self._sessions: dict[str, Session] = {}
        self._unwanted_s: dict[str, float] = {}
        self._thread = local()
        self.gone = True
        """Set whenever a replica is deleted or promoted, so that the caller refreshes its list."""
        self.leaves = False
        """This host is about to leave the cluster, so it accepts no new replicas."""
        self.handlers: dict[int, Handler] = {
            Op.REPLICA_OPEN: handler(self._open_session),
            Op.REPLICA_WRITE: self._write,
            Op.REPLICA_DIGESTS: handler(self._digests),
            Op.REPLICA_COMMIT: handler(self._commit),
            Op.REPLICA_DROP: handler(lambda frame, _: self.drop(frame.key)),
        }

    def probe(self, replica: str, over: Version | None) -> None:
        """See `Probe`."""
        folder = self._existing(replica)
        state = Base(folder, self._blobs).state
        if state.elsewhere or (over and (folder / PARTIAL).exists()):
            raise Refused("it was catching up, so it is not the disk as it was at any one time")
        if over and (state.version is None or state.version.root != over.root):
            raise Refused("the store has newer data")

    def has(self, replica: str) -> bool:
        return (self._folder(replica) / MIRROR_STATE).exists()

    def ids(self) -> set[str]:
        return {path.name for path in self._root.iterdir() if _ID.fullmatch(path.name)}

    def base(self, replica: str) -> Version:
        return Base(self._existing(replica), self._blobs).snapshot().version

    def file(self, replica: str) -> Path:
        return self._existing(replica) / DISK

    def promote(
        self,
        replica: str,
        folder: Path,
        base: Version,
        epoch: int,
        *,
        own: bool = True,
        lacking: Handover | None = None,
    ) -> Secondary:
        """Make a replica the mirror in `folder`; see `Secondary.promote`."""
        with self._alone(replica, base.size_bytes) as mirror:
            mirror.promote(folder, base, epoch, own=own, lacking=lacking)
            del self._mirrors[replica]
            self.gone = True
            for mark in (PARTIAL, SEALED, COUNTED):
                (folder / mark).unlink(missing_ok=True)
            return mirror

    def demote(self, folder: Path, replica: str) -> None:
        """Make the closed mirror in `folder` a replica."""
        with _failing():
            rename_durably(folder, self._folder(replica))

    def drop(self, replica: str) -> None:
        folder = self._folder(replica)
        with self._locks.held(replica):
            self._close(replica)
            with suppress(UnknownObject):
                Mirror.delete(folder, self._blobs)
            shutil.rmtree(folder, ignore_errors=True)
        self.gone = True

    def drop_idle(self, replica: str) -> None:
        with self._locks.held(replica):
            if replica not in self._mirrors:
                self.drop(replica)

    def sweep(self, wanted: Callable[[], Collection[str]]) -> list[str]:
        """Find replicas that have neither a session nor a record, and had none at the last sweep.

        Deletes those that were never on record, and returns the others.
        """
        now_s = monotonic()
        for replica in [*self._mirrors]:
            if self._is_silent(replica):
                with self._locks.held(replica):
                    if self._is_silent(replica):
                        self._close(replica)
        idle = self.ids() - self._mirrors.keys()
        before, unwanted = self._unwanted_s, idle.difference(wanted()) if idle else set()
        self._unwanted_s = {replica: before.get(replica, now_s) for replica in unwanted}
        counted = []
        for replica in sorted(unwanted & before.keys()):
            folder = self._root / replica
            if now_s - before[replica] < PARTIAL_S and (folder / PARTIAL).exists():
                continue
            if (folder / COUNTED).exists() and self.has(replica):
                counted.append(replica)
            else:
                self.drop_idle(replica)
        return counted

    def close(self) -> None:
        for replica in [*self._mirrors]:
            with self._locks.held(replica):
                self._close(replica)

    def hang_up(self) -> None:
        """End all sessions, so that no request waits for another."""
        for session in [*self._sessions.values()]:
            session.fail("its disk service ends")

    def _open_session(self, frame: Frame, payload: bytearray) -> bytes:
        replica, opening = frame.key, msgspec.msgpack.decode(payload, type=Opening)
        if opening.new_bytes is not None:
            self._create(replica, opening.base, opening.new_bytes)
        with self._alone(replica, opening.size_bytes) as mirror:
            if (mirror.local.folder / SEALED).exists():
                raise NoObject("the replica takes no more writes")
            if not (mirror.local.folder / PARTIAL).exists():
                write_durably(mirror.local.folder / PARTIAL, b"")
            self._sessions[replica] = Session(opening.session, mirror)
            return mirror.base.root

    def _create(self, replica: str, base: Version, size_bytes: int) -> None:
        if self.leaves:
            raise Refused("it leaves the cluster")
        if lie_apart(self._root, self._disks):
            raise Refused(f"its {self._root} and {self._disks} are on two file systems")
        fetched = self._blobs.fetched
        free_bytes = measure_drive(
            self._root, fetched.reclaimable_bytes(self._root) if fetched else 0
        ).room_bytes
        if size_bytes >= free_bytes:
            raise Refused(f"its drive has space for {amount(free_bytes)}, not for {amount(size_bytes)}")
        with self._locks.held(replica), _failing():
            snapshot = self._blobs.snapshot(base)
            mirror = Secondary.create(self._folder(replica), self._blobs, snapshot, _SETTINGS, own=False)
            self._mirrors[replica] = mirror
            sync_folder(self._root)

    def _write(self, connection: Connection, frame: Frame) -> None:
        """Apply a batch. The frame's `offset` is the batch number, and its `size_bytes` an `After` value."""
        if frame.payload_bytes > BUFFER_BYTES:
            changes = memoryview(connection.read(frame.payload_bytes))
        else:
            if not hasattr(self._thread, "buffer"):  # memory that is new costs more than the copy
                self._thread.buffer = memoryview(bytearray(BUFFER_BYTES))
            connection.read_into(changes := self._thread.buffer[: frame.payload_bytes])
        try:
            self._session(frame.key).apply(frame.offset, frame.size_bytes, changes)
        except StoreFailed:
            if frame.size_bytes != After.NOTHING:  # else the next request hears of it
                raise
        if frame.size_bytes != After.NOTHING:
            connection.send(Answer.OK)

    def _digests(self, frame: Frame, payload: bytearray) -> bytes:
        session = self._session(frame.key)
        chunks = [int.from_bytes(payload[at : at + 8]) for at in range(0, len(payload), 8)]
        if max(chunks, default=0) >= session.mirror.local.chunks:
            raise StoreFailed("a chunk is not in the disk")
        with session.using():
            return b"".join(map(session.mirror.local.digest, chunks))

    def _commit(self, frame: Frame, payload: bytearray) -> bytes:
        latest = msgspec.msgpack.decode(payload, type=Version)
        with self._alone(frame.key, latest.size_bytes) as mirror:
            mirror.flush()
            write_durably(mirror.local.folder / SEALED, b"")
            changes = mirror.changes(self._blobs.snapshot(latest))
            version = self._blobs.commit(
                latest.blob, changes, base=latest.number, epoch=latest.epoch, note=RECOVERED_NOTE
            )
        return msgspec.msgpack.encode(version)

    def _session(self, key: str) -> Session:
        replica, _, name = key.partition("-")
        session = self._sessions.get(replica)
        if session is None or session.name != name:
            raise StoreFailed("the session has ended")
        return session

    def _is_silent(self, replica: str) -> bool:
        session = self._sessions.get(replica)
        return session is None or monotonic() - session.used_s > SILENT_S

    @contextmanager
    def _alone(self, replica: str, size_bytes: int) -> Iterator[Secondary]:
        """Lock and open a replica, end its session, and grow it to at least `size_bytes`."""
        with self._locks.held(replica), _failing():
            folder = self._existing(replica)
            if session := self._sessions.pop(replica, None):
                session.end()
            if replica in self._mirrors and self._mirrors[replica].size_bytes < size_bytes:
                self._close(replica)
            if replica not in self._mirrors:
                # It may have been a disk of this host, or have been about to become one.
                (folder / LEFT).unlink(missing_ok=True)
                forget_state(folder)
                Mirror.disown(folder, self._blobs, size_bytes)
                self._mirrors[replica] = Secondary.open(folder, self._blobs, _SETTINGS)
            yield self._mirrors[replica]

    def _close(self, replica: str) -> None:
        if session := self._sessions.pop(replica, None):
            session.end()
        if mirror := self._mirrors.pop(replica, None):
            with suppress(OSError):  # it is opened as after a crash
                mirror.close()

    def _folder(self, replica: str) -> Path:
        if not _ID.fullmatch(replica):
            raise StoreFailed(f"{replica!r} is not the id of a replica")
        return self._root / replica

    def _existing(self, replica: str) -> Path:
        if not self.has(replica):
            raise NoObject("it has no such replica")
        return self._root / replica


@contextmanager
def _failing() -> Iterator[None]:
    """Convert `OSError` to `StoreFailed`, as the chunk server would take it for a connection error."""
    try:
        yield
    except OSError as error:
        raise StoreFailed(_cause(error)) from error


def _cause(error: Exception) -> str:
    if isinstance(error, OSError):
        return f"its drive does not take the replica: {error.strerror}"
    return error.message if isinstance(error, LucError) else str(error)
