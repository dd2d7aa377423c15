"""The replicas that this host keeps of other hosts' disks.

1. One process owns each replica. Others only read its files.
2. The service creates a replica, and gives it to the worker of its VM for a session.
3. A process that promotes, commits or drops a replica takes it first, which ends its session.
4. Other work runs in the owner, while the session continues.
5. A replica whose session is silent returns to the service, which sweeps it.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import takewhile
from operator import methodcaller
from pathlib import Path
from time import monotonic
from typing import Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import rename_durably, sync_folder, write_durably
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.compat.disk_markers import LEFT
from lucos.disks.guest.folders import DiskFolder, disk_names
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.handover import Handover
from lucos.disks.mirrors.local.chain import Chain, allocated_bytes, read_chain
from lucos.disks.mirrors.local.copy import DISK
from lucos.disks.mirrors.secondary import Secondary
from lucos.disks.pools.layout import in_pool, is_shared
from lucos.disks.pools.loan import keep
from lucos.disks.pools.shared import Location
from lucos.disks.pools.snapshot import check_fits
from lucos.disks.pools.switch import drop_stray, recover
from lucos.disks.pools.table import PoolTable
from lucos.disks.replicas.choice import Policy
from lucos.disks.replicas.diskless import (
    DISKLESS,
    empty_diskless,
    fill_diskless,
    find_disk,
    is_diskless,
    make_diskless,
)
from lucos.disks.replicas.fallback import find_fallback
from lucos.disks.replicas.protocol import (
    OPENED,
    OVERTAKEN,
    RECOVERED_NOTE,
    RESUME_MAX_S,
    RESUME_MIN_S,
    BlockRead,
    Fallback,
    Opened,
    Opening,
    Probe,
    Sealing,
    new_id,
    number_of,
)
from lucos.disks.replicas.session import (
    BUFFER_BYTES,
    COUNTED,
    FENCED,
    PARTIAL,
    PRECOPY,
    Session,
    receive_batch,
    refusal_of,
    undo_seal,
)
from lucos.disks.replicas.state import forget_state
from lucos.disks.state.ownership import NotOwned, Ownership
from lucos.disks.state.record import DiskRecord
from lucos.images.blobs import Blobs, Version
from lucos.images.drive import measure_drive
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed
from lucos.images.stores.chunk_server import Handler, handler
from lucos.images.stores.wire import Frame, Op

SILENT_S = 60.0
"""Idle timeout of a session."""
PAUSED_S = 10.0
"""A pre-copy that is silent for this long yields its space."""
PINNED_S = 60.0
"""How long a replica stays in its pool for a promotion that has been announced."""
TAKES_MAX = 5
"""How often a process takes a replica that others take away again before it has the lock."""
_CATCHING_UP = "it was catching up, so it is not the disk as it was at any one time"
_SETTINGS = MirrorSettings(learn=False)
_ID = re.compile(r"[0-9a-f]{16}")

T = TypeVar("T")


class Processes(Protocol):
    """The service and its workers. Calls raise `ConnectionError` if a worker dies or is silent."""

    def take(self, replica: str, vm: str) -> None:
        """Move a replica to the worker of `vm`; "" stands for the service."""

    def run(self, replica: str, work: Callable[[Secondaries], T], vm: str = "") -> T:
        """Run `work` in the replica's owner. With `vm`, the replica moves to that worker first."""

    def paused(self) -> list[str]:
        """`Secondaries.paused` of all workers."""


def lie_apart(replicas: Path, disks: Path) -> bool:
    """Whether two folders are on two file systems. One that is not there yet counts as its parent."""
    return len({(each if each.exists() else each.parent).stat().st_dev for each in (replicas, disks)}) > 1


class Secondaries:
    """Replicas by id, each in a folder below `folder`. Calls raise `NoObject` for one that is not there.

    A replica becomes a disk below `disks` by a rename, which Linux does only within one file system.
    Like a disk, a replica in another pool has its record in `folder`.
    The worker of `vm` has only the replicas that it adopts.
    """

    def __init__(self, folder: Path, disks: Path, blobs: Blobs, pools: PoolTable, vm: str = "") -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self.root = folder
        self._disks = disks
        self._blobs = blobs
        self._pools = pools
        self._vm, self.owned = vm, Ownership(others=not vm)
        self.processes: Processes | None = None
        self._known: dict[str, DiskFolder] = {}
        self._pinned_s: dict[str, float] = {}
        self.locks = DiskLocks()
        self._mirrors: dict[str, Secondary] = {}
        self._sessions: dict[str, Session] = {}
        self._unwanted_s: dict[str, float] = {}
        self.gone = True
        """Set whenever a replica is deleted or promoted, so that the caller refreshes its list."""
        self.leaves = False
        """This host is about to leave the cluster, so it accepts no new replicas."""
        self.session_handlers: dict[int, Handler] = {
            Op.REPLICA_WRITE: partial(receive_batch, self._session),
            Op.REPLICA_DIGESTS: handler(self._digests),
            Op.REPLICA_READ: handler(self._read_blocks),
        }
        self.handlers: dict[int, Handler] = {
            **self.session_handlers,
            Op.REPLICA_OPEN: handler(self._open_session),
            Op.REPLICA_COMMIT: handler(self._commit),
            Op.REPLICA_DROP: handler(lambda frame, _: self.drop(frame.key)),
        }
        for replica in () if vm else self.ids():
            self.adopt(replica)

    def adopt(self, replica: str, pinned: bool = False) -> None:
        """This and the next two methods are as in `ServedDisks`. Only its primary reopens a replica."""
        with self.locks.held(replica):
            self.owned.change(replica, owned=True)
            if not (entry := self._entry(replica)).has_files:
                self.gone = True
                return
            self._known[replica] = entry
            if pinned:
                self._pinned_s[replica] = monotonic() + PINNED_S
            if self._pools.problem(entry.record.pool):
                entry.update(pool_was_lost=True, best_effort=True)

    def disown(self, replica: str) -> bool:
        """Returns whether it was pinned."""
        with self.locks.held(replica):
            entry, pinned = self._entry(replica), self._is_pinned(replica)
            if replica in self._mirrors and self._pools.hangs(entry.record.pool):
                raise StoreFailed(self._pools.problem(entry.record.pool))
            if entry.record.pool_was_lost:
                entry.persist()
            self._close(replica)
            entry.disowned = True
            self.owned.change(replica, owned=False)
            self._known.pop(replica, None)
            self._pinned_s.pop(replica, None)
            return pinned

    def is_resting(self, replica: str) -> bool:
        return self._is_silent(replica) and not self._is_pinned(replica)

    def in_owner(self, replica: str, work: Callable[[Secondaries], T]) -> T:
        """Run `work`, which is pickled, in the process that owns the replica."""
        if self.processes is not None and replica not in self.owned:
            return self.processes.run(replica, work)
        return work(self)

    @contextmanager
    def _held(self, replica: str) -> Iterator[None]:
        """Own and lock a replica."""
        for _ in range(TAKES_MAX):
            with self.locks.held(replica):
                if replica in self.owned:
                    yield
                    return
            assert self.processes is not None
            self.processes.take(replica, self._vm)
        raise NotOwned(replica)

    def probe(self, replica: str, probe: Probe) -> None:
        """See `Probe`."""
        folder = self._existing(replica)
        if self.is_diskless(replica):
            with _failing():
                source, entry = find_disk(folder, self._disks_beside(replica)), self._entry(replica)
                if not (entry.progress or self._pools.row(entry.record.pool).clones):
                    check_fits(source, folder)  # before a failover fences the disk's host
        if Base(folder, self._blobs).state.elsewhere:
            raise Refused(_CATCHING_UP)
        if not (over := probe.over):
            return
        chain, undo = read_chain(folder), undo_seal(folder)
        if probe.seal and probe.seal not in (it.id for it in takewhile(lambda it: it != undo, chain.seals)):
            raise Refused("it lacks a checkpoint")
        unsure = over.data_in or (probe.seal and (folder / PARTIAL).exists() and not undo)
        if (unsure or not (probe.salvage and chain.lasting)) and (why := self._flaw(folder, over)):
            raise Refused(why)

    def fallback(self, replica: str, latest: Version) -> Fallback | None:
        """See `Probe.verify`."""
        folder = self._existing(replica)

        def is_newer(version: Version) -> bool:
            try:
                return not version.data_in and self._flaw(folder, version) == OVERTAKEN
            except StoreFailed:  # a resize cannot be told from a commit
                return True

        if self.is_diskless(replica) or not is_newer(latest):
            return None
        with self._with_data(replica, 0) as mirror:
            try:
                return find_fallback(self._blobs, mirror, latest, is_newer) if is_newer(latest) else None
            except StoreAway as away:
                return Fallback(latest, outage=away.message)

    def _flaw(self, folder: Path, over: Version) -> str:
        """Why a stale replica cannot be promoted on top of that version, or ""."""
        undo = undo_seal(folder)
        if (folder / PARTIAL).exists() and not undo:
            return _CATCHING_UP
        if over.seal in read_chain(folder).lasting:
            return ""
        base = undo.base if undo else Base(folder, self._blobs).state.version
        return "" if base and (base.root == over.root or self._has_only_grown(base, over)) else OVERTAKEN

    def _has_only_grown(self, base: Version, latest: Version) -> bool:
        old, new = self._blobs.snapshot(base), self._blobs.snapshot(latest)
        rest = base.size_bytes % base.chunk_bytes
        return base.size_bytes < latest.size_bytes and all(
            (offset, size_bytes <= base.chunk_bytes) == (base.size_bytes - rest, True)
            and new.read(offset, size_bytes) == old.read(offset, rest).ljust(size_bytes, b"\0")
            for offset, size_bytes in self._blobs.diff(old, new)
        )

    def has(self, replica: str) -> bool:
        entry = self._entry(replica)
        return not self._pools.problem(entry.record.pool) and entry.exists

    def ids(self) -> set[str]:
        return set(filter(_ID.fullmatch, disk_names(self.root)))

    def all_folders(self) -> list[DiskFolder]:
        """Also those of other processes."""
        return [*map(self._entry, sorted(self.ids()))]

    def place(self, replica: str, pool: str) -> None:
        """Record the pool that a replica belongs in. Raises `NoObject` if this host lacks that pool."""
        self.in_owner(replica, methodcaller("_place", replica, pool))

    def _place(self, replica: str, pool: str) -> None:
        self._entry(replica).update(policy=Policy(pool=pool), best_effort=True)
        self._choose(pool)

    def pin(self, replica: str) -> DiskRecord:
        """Keep a replica in its pool, as it is about to become a disk. Returns its record."""
        return self.in_owner(replica, partial(Secondaries._pin, replica=replica))

    def _pin(self, replica: str) -> DiskRecord:
        with self._held(replica):
            self._existing(replica)
            self._pinned_s[replica] = monotonic() + PINNED_S
            return self._entry(replica).record

    def in_place(self, replica: str, record: DiskRecord) -> DiskRecord:
        """Take and `pin` a replica, and give its pool to the `record` of the disk that it becomes."""
        mine = self._pin(replica)
        return replace(record, pool=mine.pool, policy=mine.policy)

    def folders(self) -> list[DiskFolder]:
        """This and the next four methods are those of `Residents`."""
        return [*self._known.values()]

    def open_mirror(self, name: str) -> Mirror | None:
        return self._mirrors.get(name)

    def busy(self, name: str) -> str:
        folder = self._folder(name)
        if self.is_diskless(name) and self._is_silent(name):  # nothing would replace it
            return "its disk to start, or to be stored"
        if self._is_pinned(name) or any(it.stat().st_nlink > 1 for it in folder.glob(f"{DISK}*")):
            return "a migration"
        if self.precopy_of(name):
            return "" if self._is_silent(name) else "a migration"
        return "" if (folder / COUNTED).exists() else "its first sync"

    @contextmanager
    def closed(self, name: str) -> Iterator[None]:
        self._close(name)  # the primary opens another session
        yield

    def let_go(self, name: str) -> None:
        with self.locks.held(name):
            self._close(name)

    @contextmanager
    def visited(self, replica: str) -> Iterator[tuple[Secondary, Session | None]]:
        """Lock and open a replica that has data. Its session continues."""
        with self.locks.held(replica), _failing():
            self._existing(replica)
            if replica not in self.owned:
                raise NotOwned(replica)
            if self.is_diskless(replica) or self._is_pinned(replica):
                raise Refused("it is diskless, or is being promoted")
            opened = self._mirrors.get(replica)
            with nullcontext(opened) if opened else self._alone(replica, 0) as mirror:
                yield mirror, self._sessions.get(replica)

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
        failover: bool = False,
        salvage: bool = False,
    ) -> Secondary:
        """Make a replica the mirror in `folder`; see `Secondary.promote`.

        A `failover` first undoes an unfinished update. For `salvage`, see `Promotion`.
        """
        with self._with_data(replica, base.size_bytes) as mirror:
            undo = None
            if salvage and self._flaw(mirror.local.folder, base):
                _begin_update(mirror, atomic=True)
                undo = undo_seal(mirror.local.folder)  # a repetition needs it
                mirror.reset(base)
            elif failover:
                _undo_update(mirror, base)
            for seal in mirror.local.layers.chain.temporary:
                if not (undo and seal == undo.id):
                    mirror.seals.drop(seal)
            mirror.promote(folder, base, epoch, own=own, lacking=lacking)
            del self._mirrors[replica]
            self._forget(replica)
            self.gone = True
            for mark in (DISKLESS, PARTIAL, FENCED, COUNTED, PRECOPY):
                (folder / mark).unlink(missing_ok=True)
            if undo:
                with suppress(LucError):  # the agent releases the seals that no record names
                    mirror.seals.drop(undo.id)
            return mirror

    def create_diskless(self, location: Location, base: Version, pool: str) -> str:
        """Create a diskless replica, and return its id; "" if this host does not see the disk."""
        if not self._shared_key(location, pool):
            return ""
        replica = new_id()
        self.in_owner(replica, methodcaller("_create", replica, base, 0, pool))
        with self._held(replica), _failing():
            self._make_diskless(replica, location, base)
        return replica

    def demote(self, folder: DiskFolder, replica: str) -> None:
        """Make the closed mirror in `folder` a replica."""
        with self._held(replica), _failing():
            rename_durably(
                folder.path, self._register(replica, folder.record.pool, folder.record.policy.pool)
            )

    def drop(self, replica: str) -> None:
        with self._held(replica):
            entry = self._entry(replica)
            folder, key = entry.path, entry.record.pool
            self._close(replica)
            if self._pools.problem(key) and not self._pools.is_removed(key):
                return  # a sweep deletes it when the pool is back
            drop_stray(entry)
            self._empty_if_diskless(replica)
            with suppress(UnknownObject):
                Mirror.delete(folder, self._blobs)
            shutil.rmtree(folder, ignore_errors=True)
            self._forget(replica)
        self.gone = True

    def drop_idle(self, replica: str) -> None:
        with self.locks.held(replica):
            if replica in self.owned and replica not in self._mirrors:
                self.drop(replica)

    def idle_chains(self) -> dict[str, Chain]:
        """The layers of the replicas that have several, and no primary to tell them of deleted seals."""
        found = {}
        for replica in [*self._known]:
            with suppress(LucError, OSError):
                if (
                    self._is_silent(replica)
                    and self.has(replica)
                    and (chain := read_chain(self._folder(replica))).entries[1:]
                ):
                    found[replica] = chain
        return found

    def sweep(self, wanted: Callable[[], Collection[str]], merging: Collection[str] = ()) -> list[str]:
        """Find replicas that have neither a session nor a record, and had none at the last sweep.

        Deletes those that were never on record, and returns the others.
        """
        now_s = monotonic()
        for replica in self._closable():
            if self._is_silent(replica) and replica not in merging:
                with self.locks.held(replica):
                    if self._is_silent(replica):
                        self._close(replica)
        idle = {it for it in (*self.ids(), *self._known) if it in self.owned and it not in self._mirrors}
        before, unwanted = self._unwanted_s, idle.difference(wanted()) if idle else set()
        self._unwanted_s = {replica: before.get(replica, now_s) for replica in unwanted}
        counted = []
        for replica in sorted(unwanted & before.keys()):
            folder, key = self._folder(replica), self._entry(replica).record.pool
            if self._pools.problem(key) and not self._pools.is_removed(key):
                continue
            if now_s - before[replica] < _resumable_s(folder):
                continue
            if (folder / COUNTED).exists() and self.has(replica) and not self._is_orphan(replica):
                counted.append(replica)
            else:
                self.drop_idle(replica)
        return counted

    def precopy_of(self, replica: str) -> str:
        with suppress(OSError, ValueError):
            if self.has(replica):
                return (self._folder(replica) / PRECOPY).read_text()
        return ""

    def paused_precopies(self, key: str = "") -> dict[str, int]:
        """Their sizes in a pool. They count as free space, or a copy would block its own resumption."""
        paused = {*self.paused(), *(self.processes.paused() if self.processes else ())}
        idle = (it for it in map(self._entry, paused) if it.record.pool == key)
        return {it.name: allocated_bytes(it.path) for it in idle if self.precopy_of(it.name)}

    def paused(self) -> list[str]:
        since_s = monotonic() - PAUSED_S
        active = {replica for replica, session in [*self._sessions.items()] if session.used_s > since_s}
        return [it for it in [*self._known] if it not in active]

    def _closable(self) -> list[str]:
        return [it for it in [*self._mirrors] if not self._pools.hangs(self._entry(it).record.pool)]

    def close(self) -> None:
        for replica in self._closable():
            with self.locks.held(replica):
                self._close(replica)

    def hang_up(self) -> None:
        """End all sessions, so that no request waits for another."""
        for session in [*self._sessions.values()]:
            session.fail("its disk service ends")

    def _open_session(self, frame: Frame, payload: bytearray) -> bytes:
        replica, opening = frame.key, msgspec.msgpack.decode(payload, type=Opening)
        shared = self._shared_key(opening.shared, opening.pool)
        if opening.new_bytes is not None:
            self._drop_precopies(opening.precopy_of)
            self._create(replica, opening.base, 0 if shared else opening.new_bytes, opening.pool)
            if opening.precopy_of and not shared:
                with _failing():
                    write_durably(self._folder(replica) / PRECOPY, opening.precopy_of.encode())
        begin = partial(Secondaries._open_here, replica=replica, opening=opening, shared=shared)
        if self.processes and opening.vm:
            self.in_owner(replica, methodcaller("_check_writable", replica))  # before a worker starts
            opened = replace(self.processes.run(replica, begin, opening.vm), route=number_of(replica))
        else:
            opened = begin(self)
        return OPENED + msgspec.msgpack.encode(opened)

    def _check_writable(self, replica: str) -> None:
        with self.locks.held(replica), _failing():
            if (self._existing(replica) / FENCED).exists():
                raise NoObject("the replica takes no more writes")

    def _open_here(self, replica: str, opening: Opening, shared: str) -> Opened:
        with self._held(replica), _failing():
            self._check_writable(replica)
            if opening.shared and shared and shared == self._entry(replica).record.pool:
                self._make_diskless(replica, opening.shared, opening.base)
                self._begin_session(replica, opening)
                return Opened(opening.base.root, opening.seals, diskless=True)
            if shared or self.is_diskless(replica):
                raise NoObject("the disk has moved into or out of a shared pool")
            return self._begin_session(replica, opening)

    def _drop_precopies(self, disk: str) -> None:
        """The source starts anew, so it no longer knows what these copies lack."""
        for replica in self.ids() if disk else ():
            if self.precopy_of(replica) == disk:
                self.drop(replica)

    def _begin_session(self, replica: str, opening: Opening) -> Opened:
        with self._alone(replica, opening.size_bytes) as mirror:
            _begin_update(mirror, atomic=opening.atomic)
            self._entry(replica).update(policy=Policy(pool=opening.pool), best_effort=True)
            session = self._sessions[replica] = Session(opening.session, mirror)
            session.seal(Sealing(opening.seals))
            return Opened(mirror.base.root, mirror.seals.lasting)

    def _create(self, replica: str, base: Version, size_bytes: int, pool: str) -> None:
        if self.leaves:
            raise Refused("it leaves the cluster")
        root = in_pool(self.root, key := self._choose(pool))
        if not key and lie_apart(self.root, self._disks):
            raise Refused(f"its {self.root} and {self._disks} are on two file systems")
        fetched = self._blobs.fetched
        free_bytes = measure_drive(root, fetched.reclaimable_bytes(root) if fetched else 0).available_bytes
        paused = self.paused_precopies(key) if size_bytes >= free_bytes else {}
        while free_bytes <= size_bytes < free_bytes + sum(paused.values()):
            other, freed_bytes = paused.popitem()
            self.drop(other)
            free_bytes += freed_bytes
        if size_bytes >= free_bytes:
            raise Refused(f"its drive has space for {amount(free_bytes)}, not for {amount(size_bytes)}")
        with self._held(replica), _failing():
            snapshot = self._blobs.snapshot(base)
            folder = self._register(replica, key, pool)
            mirror = Secondary.create(folder, self._blobs, snapshot, _SETTINGS, own=False)
            self._mirrors[replica] = mirror
            sync_folder(root)

    def _shared_key(self, location: Location | None, pool: str) -> str:
        """The key of `pool`, if that is on the same export as `location`; else ""."""
        with suppress(UnknownObject):
            if location and is_shared(key := self._pools.choose(pool)):
                return key if location.is_visible(in_pool(self._disks, key)) else ""
        return ""

    def is_diskless(self, replica: str) -> bool:
        return is_shared(self._entry(replica).record.pool) and is_diskless(self._folder(replica))

    def _is_orphan(self, replica: str) -> bool:
        """Whether it is a diskless replica whose disk has left the share."""
        try:
            if self.is_diskless(replica):
                find_disk(self._folder(replica), self._disks_beside(replica))
        except OSError as error:
            return isinstance(error, FileNotFoundError) and self.has(replica)
        return False

    def _disks_beside(self, replica: str) -> Path:
        return in_pool(self._disks, self._entry(replica).record.pool)

    def _make_diskless(self, replica: str, location: Location, base: Version) -> None:
        self._close(replica)
        self._empty_if_diskless(replica)
        Mirror.disown(folder := self._folder(replica), self._blobs, 0)
        make_diskless(Base(folder, self._blobs), location, base)

    @contextmanager
    def _with_data(self, replica: str, size_bytes: int) -> Iterator[Secondary]:
        """Like `_alone`. A diskless replica ends its session, and only then gets the data of its disk."""
        with self._held(replica), _failing():
            folder, entry = self._existing(replica), self._entry(replica)
            if not self.is_diskless(replica):
                with self._alone(replica, size_bytes) as mirror:
                    yield mirror
                return

            def note(done_bytes: int, total_bytes: int) -> None:
                share = min(100 * done_bytes // (total_bytes or 1), 99)
                entry.progress = f"copying the disk for a failover: {share} % of {amount(total_bytes)}"

            self._close(replica)
            Mirror.disown(folder, self._blobs, 0)
            try:
                lender = fill_diskless(Base(folder, self._blobs), self._disks_beside(replica), note)
                with self._alone(replica, size_bytes, replace(_SETTINGS, merge=False)) as mirror:
                    mirror.seals.keep_only(mirror.seals.lasting)
                    yield mirror
                    if mirror.local.folder != folder:  # it was promoted
                        if lender:
                            keep(lender, replica)
                        mirror.seals.begin_merging()
            finally:
                entry.progress = ""
                with suppress(OSError):  # the next use does it
                    self._empty_if_diskless(replica)

    def _empty_if_diskless(self, replica: str) -> None:
        if self.is_diskless(replica):
            self._close(replica)
            empty_diskless(self._folder(replica), self._disks_beside(replica))

    def _choose(self, pool: str) -> str:
        try:
            return self._pools.choose(pool)
        except UnknownObject as error:
            raise NoObject(error.message) from None

    def _register(self, replica: str, key: str, pool: str) -> Path:
        entry, record = self._entry(replica), DiskRecord(pool=key, policy=Policy(pool=pool))
        if entry.exists:
            raise Refused("it has that replica already")
        if record != entry.record:
            entry.create(record)
        self._known[replica] = entry
        self._pools.check(key)
        return entry.path

    def _forget(self, replica: str) -> None:
        with suppress(OSError):  # a sweep does it
            self._entry(replica).delete_record()
        self._known.pop(replica, None)
        self._pinned_s.pop(replica, None)

    def _digests(self, frame: Frame, payload: bytearray) -> bytes:
        session = self._session(frame.key)
        chunks = [int.from_bytes(payload[at : at + 8]) for at in range(0, len(payload), 8)]
        if max(chunks, default=0) >= session.mirror.local.chunks:
            raise StoreFailed("a chunk is not in the disk")
        with session.using():
            return b"".join(map(session.mirror.local.digest, chunks))

    def _read_blocks(self, frame: Frame, payload: bytearray) -> bytes:
        session, asked = self._session(frame.key), msgspec.msgpack.decode(payload, type=BlockRead)
        if not 0 <= asked.chunk < session.mirror.local.chunks:
            raise StoreFailed("a chunk is not in the disk")
        with session.using():
            try:
                found = session.mirror.read_blocks(asked.chunk, asked.blocks, asked.seal)
            except OSError as error:  # the session continues, as the replica still protects all other blocks
                raise StoreFailed(f"the replica cannot be read: {error.strerror}") from error
        return msgspec.msgpack.encode(found)

    def _commit(self, frame: Frame, payload: bytearray) -> bytes:
        latest = msgspec.msgpack.decode(payload, type=Version)
        with self._with_data(frame.key, latest.size_bytes) as mirror:
            _undo_update(mirror, latest)
            mirror.flush()
            write_durably(mirror.local.folder / FENCED, b"")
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

    def _is_pinned(self, replica: str) -> bool:
        return monotonic() < self._pinned_s.get(replica, 0.0)

    def _is_silent(self, replica: str) -> bool:
        session = self._sessions.get(replica)
        return session is None or (monotonic() - session.used_s > SILENT_S and not session.is_receiving)

    @contextmanager
    def _alone(
        self, replica: str, size_bytes: int, settings: MirrorSettings = _SETTINGS
    ) -> Iterator[Secondary]:
        """Lock and open a replica, end its session, and grow it to at least `size_bytes`."""
        with self.locks.held(replica), _failing():
            folder = self._existing(replica)
            if session := self._sessions.pop(replica, None):
                session.end()
            if replica in self._mirrors and self._mirrors[replica].size_bytes < size_bytes:
                self._close(replica)
            if replica not in self._mirrors:
                # It may have been a disk of this host, or have been about to become one.
                (folder / LEFT).unlink(missing_ok=True)
                recover(self._entry(replica), self._blobs)
                forget_state(folder)
                Mirror.disown(folder, self._blobs, size_bytes)
                self._mirrors[replica] = Secondary.open(folder, self._blobs, settings)
            yield self._mirrors[replica]

    def _close(self, replica: str) -> None:
        if session := self._sessions.pop(replica, None):
            session.end()
        if mirror := self._mirrors.pop(replica, None):
            with suppress(OSError):  # it is opened as after a crash
                mirror.close()

    def _folder(self, replica: str) -> Path:
        return self._entry(replica).path

    def _entry(self, replica: str) -> DiskFolder:
        if not _ID.fullmatch(replica):
            raise StoreFailed(f"{replica!r} is not the id of a replica")
        if not (entry := self._known.get(replica)):
            entry = DiskFolder(self.root, replica)
            entry.disowned = replica not in self.owned
        return entry

    def _existing(self, replica: str) -> Path:
        if not self.has(replica):
            if self._pools.hangs(key := self._entry(replica).record.pool) and not self._pools.has_failed(key):
                raise StoreFailed(self._pools.problem(key))
            raise NoObject("it has no such replica")
        return self._folder(replica)


def _begin_update(mirror: Secondary, *, atomic: bool) -> None:
    if not (mirror.local.folder / PARTIAL).exists():
        if seal := new_id() if atomic and (mirror.local.folder / COUNTED).exists() else "":
            mirror.seal_locally(seal)
        write_durably(mirror.local.folder / PARTIAL, seal.encode())


def _undo_update(mirror: Secondary, over: Version) -> None:
    if undo := undo_seal(mirror.local.folder):
        mirror.undo(undo, over)
        (mirror.local.folder / PARTIAL).unlink()
        sync_folder(mirror.local.folder)


def _resumable_s(folder: Path) -> float:
    """How long a replica without session or record waits for its primary, if space allows."""
    for marker, kept_s in ((PRECOPY, RESUME_MAX_S), (PARTIAL, RESUME_MIN_S)):
        if (folder / marker).exists() and measure_drive(folder).available_bytes > BUFFER_BYTES:
            return kept_s
    return 0.0


@contextmanager
def _failing() -> Iterator[None]:
    """Convert `OSError` to `StoreFailed`, as the chunk server would take it for a connection error."""
    try:
        yield
    except OSError as error:
        raise StoreFailed(refusal_of(error)) from error
