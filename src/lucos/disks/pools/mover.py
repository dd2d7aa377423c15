"""Moves each disk and replica to the pool that it belongs in, one at a time, and watches the pools."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event, Lock, Thread
from time import monotonic

from msgspec.structs import replace

from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.mirrors.base import FILE, Base
from lucos.disks.mirrors.local.chain import allocated_bytes
from lucos.disks.pools.folder_copy import FolderCopy
from lucos.disks.pools.layout import MOVING, in_pool, is_shared, name_of
from lucos.disks.pools.outages import Outages
from lucos.disks.pools.residents import DiskResidents, Residents
from lucos.disks.pools.snapshot import data_bytes
from lucos.disks.pools.switch import scratch_path, switch
from lucos.disks.pools.table import PoolChange
from lucos.disks.pools.watchdog import in_background
from lucos.disks.replicas.diskless import is_diskless
from lucos.disks.replicas.state import forget_state
from lucos.disks.state.served_disks import ServedDisks
from lucos.images.drive import unreserved_bytes
from lucos.model.vm.pools import PoolDisk, PoolRow

POLL_S = 3.0
RETRY_S, RETRY_FACTOR, RETRY_MAX_S = 15.0, 10.0, 3600.0
"""After a failure a move pauses for `RETRY_S`, plus this multiple of the time that it took."""

log = logging.getLogger(__name__)


class _Outdated(Exception):
    """The disk was opened, closed or deleted, or it belongs elsewhere by now."""


class PoolMover:
    def __init__(self, disks: ServedDisks) -> None:
        self._disks, self._table = disks, disks.pools
        self._kinds: tuple[Residents, ...] = (DiskResidents(disks), disks.replication.secondaries)
        self._progress: dict[str, str] = {}
        self._failed: dict[str, tuple[str, float]] = {}  # why, and when to try again
        self._changing, self._closing = Lock(), Event()
        self._stuck: dict[Future[None], tuple[str, set[str]]] = {}
        self._outages = Outages(disks)
        self._threads: list[Thread] = []

    def start(self) -> None:
        for work in (self._table.probe, self.watch, self.move_all):
            self._threads.append(Thread(target=self._repeat, args=(work,), name="pools", daemon=True))
            self._threads[-1].start()

    def close(self) -> None:
        self._closing.set()
        for thread in self._threads:
            thread.join(POLL_S)  # a drive may hang

    def pools(self, change: PoolChange | None = None) -> tuple[PoolRow, ...]:
        with self._changing:
            if change:
                self._table.probe()
                self._table.apply(change, self._count)
                self._failed = {}
            return tuple(replace(self._table.row(key), disks=self._contents(key)) for key in self._table.keys)

    def place(self, pools: dict[str, str]) -> None:
        for name, pool in pools.items():
            folder = self._disks.folder(name)
            if folder.record.policy.pool != pool:
                self._disks.check_answers(folder)
                with self._disks.locks.held(name):
                    folder.update(policy=replace(folder.record.policy, pool=pool), best_effort=True)
                    if primary := self._disks.replication.primaries.get(name):
                        primary.policy = folder.record.policy
                self._failed.pop(name, None)

    def retry_now(self, name: str) -> None:
        self._failed.pop(name, None)

    def progress(self) -> dict[str, str]:
        return dict(self._progress)

    def move(self, root: Path, name: str, key: str) -> None:
        """Move one disk or replica of this process, if it still belongs in the pool `key`."""
        try:
            with suppress(_Outdated):
                self._move(*self._find(root, name), key)
        finally:
            self._progress = {name: it for name, it in self._progress.items() if it.startswith("waits")}

    def watch(self) -> None:
        """Probe the pools, and act on those that have failed or returned."""
        self._table.probe()
        self._outages.watch()
        for kind, folder in self._all():
            if self._table.hangs(folder.record.pool):  # it still has its page cache
                continue
            if self._table.has_failed(folder.record.pool):
                folder.update(pool_was_lost=True, best_effort=True)
                if kind.open_mirror(folder.name):
                    kind.let_go(folder.name)
            elif folder.record.pool_was_lost and kind.open_mirror(folder.name):
                folder.update(pool_was_lost=False, best_effort=True)  # open files have kept the page cache
        for disk in self._disks.all():
            if disk.record.pool_was_lost and not (disk.exists or disk.served):  # its creation had failed
                with self._disks.locks.held(disk.name):
                    if not (disk.exists or disk.served):
                        self._disks.forget(disk)
            elif disk.retry == "open" and disk.record.pool and not self._table.problem(disk.record.pool):
                self._disks.reopen(disk)

    def move_all(self) -> None:
        self._sweep()
        due = {folder.name: (kind, folder) for kind, folder in self._listed() if self._destination(folder)}
        self._progress = {}
        self._failed = {name: it for name, it in [*self._failed.items()] if name in due}
        for name, (kind, folder) in due.items():
            began_s = monotonic()
            if began_s < self._failed.get(name, ("", 0.0))[1] or self._closing.is_set():
                continue
            try:
                self._table.check(key := folder.record.pool)
                keys = {key, self._table.choose(self._destination(folder) or name_of(key))}
                if any(disk == name or it <= keys for disk, it in self._still_stuck()):
                    raise Refused("an earlier move still waits for its pool")
                with suppress(_Outdated):
                    self._attend(partial(self._move, kind, folder), keys, name)
            except (LucError, OSError) as error:
                why = error.message if isinstance(error, LucError) else str(error.strerror)
                pause_s = min(RETRY_S + RETRY_FACTOR * (monotonic() - began_s), RETRY_MAX_S)
                self._failed[name] = why, monotonic() + pause_s
            self._sweep()

    def _repeat(self, work: Callable[[], None]) -> None:
        while not self._closing.wait(POLL_S):
            try:
                work()
            except Exception:  # the thread must outlive a failing drive
                log.exception("the upkeep of the pools failed")

    def _all(self) -> Iterator[tuple[Residents, DiskFolder]]:
        return ((kind, folder) for kind in self._kinds for folder in kind.folders())

    def _find(self, root: Path, name: str) -> tuple[Residents, DiskFolder]:
        for kind, folder in self._all():
            if (folder.root, folder.name) == (root, name):
                return kind, folder
        raise _Outdated

    def _listed(self) -> Iterator[tuple[Residents, DiskFolder]]:
        """Like `_all`, but it may include disks of other processes."""
        return self._all()

    def _count(self, key: str) -> int:
        return len(self._contents(key))

    def _contents(self, key: str) -> tuple[PoolDisk, ...]:
        def row(kind: Residents, folder: DiskFolder) -> PoolDisk:
            disk = PoolDisk(folder.record.volume or folder.name, kind is not self._kinds[0], disk=folder.name)
            if folder.progress or not (to := self._destination(folder)):
                return replace(disk, progress=folder.progress)
            error, _ = self._failed.get(folder.name, ("", 0.0))
            return replace(disk, moving_to=to, progress=self._progress.get(folder.name, ""), error=error)

        return tuple(row(kind, folder) for kind, folder in self._listed() if folder.record.pool == key)

    def _destination(self, folder: DiskFolder) -> str:
        """The name of the pool to move to, or "". A disk whose own pool is missing still leaves a drain."""
        record = folder.record
        for name in (record.policy.pool, name_of(record.pool)):
            with suppress(UnknownObject):
                return "" if (key := self._table.resolve(name)) == record.pool else name_of(key)
        return ""

    def _sweep(self) -> None:
        for key in self._table.keys:
            for kind in () if self._table.problem(key) else self._kinds:
                if not any(key in it for _, it in self._still_stuck()):
                    scratch = in_pool(kind.root, key) / MOVING
                    self._attend(partial(shutil.rmtree, scratch, ignore_errors=True), {key})

    def _move(self, kind: Residents, folder: DiskFolder, only_to: str | None = None) -> None:
        name, source, to = folder.name, folder.path, self._destination(folder)
        self._table.check(folder.record.pool)
        if not to or self._waits(kind, name):
            return
        secondaries = self._disks.replication.secondaries
        if kind is not self._kinds[0] and (is_diskless(source) or secondaries.precopy_of(name)):
            secondaries.drop(name)  # the disk's host makes another if it needs one
            return
        key, stamp, mirror = self._table.choose(to), _stamp(source), kind.open_mirror(name)
        total_bytes = (data_bytes if is_shared(folder.record.pool) else allocated_bytes)(source)
        if only_to not in (None, key):
            raise _Outdated
        if total_bytes >= (free_bytes := unreserved_bytes(in_pool(kind.root, key))):
            raise Refused(f"the pool {to} has space for {amount(free_bytes)}, not for {amount(total_bytes)}")
        self._failed.pop(name, None)

        def check() -> None:
            same = kind.open_mirror(name) is mirror and (mirror or _stamp(source) == stamp)
            if self._closing.is_set() or not same or self._destination(folder) != to:
                raise _Outdated

        def step(copied_bytes: int) -> None:
            self._progress[name] = (
                f"{min(100 * copied_bytes // (total_bytes or 1), 99)} % of {amount(total_bytes)}"
            )
            check()

        (target := scratch_path(kind.root, key)).mkdir()
        copy = FolderCopy(source, target, step)
        with ExitStack() as stack:
            if mirror:
                stack.enter_context(copy.tracking(mirror))
                check_reads = mirror.reading()
            copy.converge()
            while self._waits(kind, name):
                self._closing.wait(POLL_S)
                check()
                copy.converge()
            if mirror:
                with mirror.kept_open():
                    mirror.flush()  # most of it, while the guest still runs
                copy.converge()
            with kind.locks.held(name):
                check()
                if kind.busy(name):
                    raise _Outdated
                if mirror:
                    check_reads()
                with kind.closed(name):
                    if mirror and Base(source, self._disks.blobs).state.boot:
                        raise OperationFailed("its drive has failed to write")
                    if folder.ended and is_shared(folder.record.pool):
                        forget_state(source)  # its replica cannot reach it any more
                    copy.finish()
                    if key == folder.record.pool:  # a drain began as the move did
                        raise _Outdated
                    switch(folder, target, key, self._switching(folder, key))
        log.info("%s has moved to the pool %s", name, to)

    @contextmanager
    def _switching(self, folder: DiskFolder, key: str) -> Iterator[None]:
        with self._disks.renaming[folder.record.pool], self._changing:
            self._table.check(key)
            yield

    def _attend(self, work: Callable[[], None], keys: set[str], name: str = "") -> None:
        """Run `work`, and stop waiting for it once one of its pools hangs."""
        result = in_background(work)
        while not wait([result], POLL_S).done:
            if any(map(self._table.hangs, keys)):
                self._stuck[result] = name, keys
                return
        result.result()

    def _still_stuck(self) -> list[tuple[str, set[str]]]:
        """The disk and pools of each move or sweep that is no longer waited for, but may continue."""
        self._stuck = {work: it for work, it in self._stuck.items() if not work.done()}
        return [*self._stuck.values()]

    def _waits(self, kind: Residents, name: str) -> bool:
        if work := kind.busy(name):
            self._progress[name] = f"waits for {work}"
        return bool(work)


def _stamp(folder: Path) -> tuple[int, int]:
    """Changes whenever the mirror is opened or closed."""
    try:
        found = (folder / FILE).stat()
    except FileNotFoundError:
        raise _Outdated from None
    return found.st_ino, found.st_mtime_ns
