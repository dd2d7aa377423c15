"""Makes this host's kept disks and replicas whole: readable without the image store and the registry."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from threading import Event, Thread
from time import monotonic
from typing import TypeVar

from lucos.actors.disks import FetchReport
from lucos.common.errors import LucError
from lucos.disks.guest.folders import DiskFolder, disk_names
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.base_fetch import BaseFetch
from lucos.disks.pools.layout import REPLICAS, is_mounted
from lucos.disks.replicas.session import COUNTED
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.chunks import ChunkRef
from lucos.images.blobs.fetched import Fetched, plain
from lucos.images.blobs.maintenance.bloom import ChunkFilter
from lucos.images.blobs.maintenance.last_copies import confirmed, live_chunks, refill
from lucos.images.blobs.maintenance.repair import LOSS
from lucos.images.blobs.tree import LEAF_BYTES
from lucos.images.drive import UNEVICTABLE
from lucos.images.stores import NoObject, StoreAway
from lucos.images.stores.base import keys_in

FETCH_ABOVE, EVICT_BELOW = 0.2, 0.15
"""Shares of the drive that are free. Both are above the reserve for guests."""
REST_FACTOR, REST_MAX_S = 2.0, 30.0
"""Each step is followed by a rest this many times as long, so a slow link or CPU is mostly left to others."""
DELAY_S = 30.0
"""How long a new disk waits while its guest boots, and any disk after a failure."""
SCAN_S, GUARD_S, BUSY_S = 5.0, 1.0, 0.1
GONE_S = 3600.0
"""How long the chunks of a disk stay after it has left, as its VM may return."""
SWEEP_S = 24 * 3600.0
GARBAGE_BYTES = 1 << 30
"""Telling garbage from last copies reads all trees of the image store. Less than this is not worth that."""
LOSS_S = 60.0
"""The interval at which a host with fetched data asks whether a repair has found a loss."""
CLOSE_S = 0.5

_NO_SPACE = f"under {100 * FETCH_ABOVE:.0f} % of the default pool is free"
_FOLDERS = [f"chunks/{number:02x}/" for number in range(256)]
_FAILURES = (LucError, OSError, NoObject)

T = TypeVar("T")

log = logging.getLogger(__name__)


@dataclass
class _Disk:
    fetch: BaseFetch
    due_s: float
    failure: str = ""


def free_share(folder: str) -> float:
    """As `df` counts it, without the file system's reserved blocks."""
    usage = shutil.disk_usage(folder)
    return usage.free / (usage.used + usage.free)


def report_without_cache(root: Path) -> FetchReport:
    """For a host with a single store, or whose cache has failed to open."""
    return FetchReport(dict.fromkeys(_replicas(root), "not fetched: no cache"))


def _replicas(root: Path) -> Iterable[str]:
    return disk_names(folder) if (folder := root.with_name(REPLICAS)).is_dir() else ()


class BackgroundFetch:
    """Fetches for the disks in `root` in turn, then for the replicas, one request at a time.

    It pauses while a guest is `busy` waiting for data. With a rate of 0 it empties the cache.
    """

    def __init__(
        self, root: Path, blobs: Blobs, fetched: Fetched, busy: Callable[[], bool], rate_bytes_s: float
    ) -> None:
        self._root, self._blobs, self._fetched = root, blobs, fetched
        self._busy, self._rate_bytes_s = busy, rate_bytes_s
        self._disks: dict[str, _Disk] = {}  # by mirror id
        self._by_name: dict[str, _Disk] = {}
        self._seen_s = dict.fromkeys(fetched.maps, monotonic())
        self._swept_s = monotonic()
        self._evict_s = self._cleared_s = -GONE_S
        self._loss = b""
        self._unevictable = Path(fetched.store.root, UNEVICTABLE)
        self._closing = Event()
        self._threads = [
            Thread(target=self._repeat, args=work, name="background-fetch", daemon=True)
            for work in ((self._round, SCAN_S), (self._make_space, GUARD_S), (self._repair, LOSS_S))
        ]
        for thread in self._threads:
            thread.start()

    def status(self, name: str, base: Version | None = None) -> str:
        """How much of a kept disk or a replica is on this host, in words for users."""
        disk = self._by_name.get(name)
        done_pct = disk.fetch.done_pct((base or disk.fetch.base.version).root) if disk else 0
        if done_pct == 100:
            return "whole"
        if not self._rate_bytes_s:
            return "not fetched: fetch_mibps is 0"
        if not self._has_space():
            return f"{done_pct} %: {_NO_SPACE}"
        return f"{done_pct} %: failing, see luc doctor --all" if disk and disk.failure else f"{done_pct} %"

    def report(self) -> FetchReport:
        replicas = {name: self.status(name) for name in _replicas(self._root)}
        left = [disk for name, disk in self._by_name.items() if self.status(name) != "whole"]
        failure = next(filter(None, (disk.failure for disk in left)), "")
        full = bool(failure) and not self._has_space()
        return FetchReport(
            replicas, bool(self._rate_bytes_s), len(left), _NO_SPACE if full else failure, full
        )

    def close(self) -> None:
        """Does not wait for a request that hangs, as guests wait for the next disk service."""
        self._closing.set()
        for thread in self._threads:
            thread.join(CLOSE_S)

    def _repeat(self, work: Callable[[], None], period_s: float) -> None:
        due_s = 0.0
        while not self._closing.wait(max(due_s - monotonic(), 0.0)):
            due_s = monotonic() + period_s
            try:
                work()
            except Exception as error:
                if not self._closing.is_set():
                    log.warning("background fetch: %s", error, exc_info=not isinstance(error, _FAILURES))
                due_s = monotonic() + DELAY_S

    def _round(self) -> None:
        if self._rate_bytes_s:
            self._scan()
        for each in self._disks.values():
            with suppress(*_FAILURES):  # the disk's next step reports it
                each.fetch.renew()
        until_s = monotonic() + SCAN_S
        oldest_s = min(self._seen_s.values(), default=monotonic())
        urgent = self._unevictable.exists() or (self._seen_s and not self._rate_bytes_s)
        if urgent and monotonic() > self._cleared_s + GONE_S:
            self._cleared_s = monotonic()
            self._sweep()
        elif monotonic() > min(self._swept_s + SWEEP_S, max(self._swept_s, oldest_s) + GONE_S):
            self._sweep()
        while monotonic() < until_s and not self._closing.is_set():
            if self._busy():
                self._closing.wait(BUSY_S)
            elif disk := self._next():
                self._step(disk)
            else:
                return

    def _folders(self) -> Iterator[Path]:
        for root in filter(Path.is_dir, (self._root, self._root.with_name(REPLICAS))):
            for folder in (DiskFolder(root, name) for name in disk_names(root)):
                if not is_mounted(root, folder.record.pool):
                    continue
                if (root is self._root and not (folder.fresh or folder.left)) or os.path.exists(
                    folder.path / COUNTED
                ):
                    yield folder.path

    def _scan(self) -> None:
        found = {}
        for folder in self._folders():
            try:
                base = Base(folder, self._blobs)
                mirror, snapshot = base.state.id, base.snapshot()
                if self._blobs.is_in_backup(snapshot.version):
                    continue
            except _FAILURES:  # it is being created, renamed or deleted
                continue
            due_s = monotonic() + (0.0 if mirror in self._fetched.maps else DELAY_S)
            disk = self._disks.get(mirror) or _Disk(BaseFetch(self._fetched, mirror, folder, snapshot), due_s)
            if disk.fetch.folder != folder:
                disk.fetch.check_again()
            disk.fetch.folder, disk.fetch.base = folder, snapshot
            found[mirror], self._seen_s[mirror] = disk, monotonic()
        self._disks, self._by_name = found, {disk.fetch.folder.name: disk for disk in found.values()}

    def _next(self) -> _Disk | None:
        now_s = monotonic()
        due = (disk for disk in self._disks.values() if disk.due_s <= now_s)
        left = (disk for disk in due if disk.fetch.done_pct(disk.fetch.base.version.root) < 100)
        return min(
            left, key=lambda disk: (disk.fetch.folder.parent.name == REPLICAS, disk.due_s), default=None
        )

    def _step(self, disk: _Disk) -> None:
        began_s, size_bytes = monotonic(), 0
        try:
            size_bytes = disk.fetch.step(self._interrupted, may_write=self._has_space())
            disk.due_s, disk.failure = monotonic(), ""
        except _FAILURES as error:
            if not disk.failure:
                log.warning("the disk %s is not whole on this host: %s", disk.fetch.folder.name, error)
            disk.due_s, disk.failure = monotonic() + DELAY_S, str(error) or type(error).__name__
        self._rest(began_s, size_bytes / self._rate_bytes_s)

    def _interrupted(self) -> bool:
        return self._closing.is_set() or self._busy()

    def _rest(self, began_s: float, least_s: float = 0.0) -> bool:
        """Returns whether the service is closing."""
        took_s = monotonic() - began_s
        return self._closing.wait(max(least_s - took_s, min(REST_FACTOR * took_s, REST_MAX_S)))

    def _has_space(self) -> bool:
        with suppress(OSError):
            return free_share(self._fetched.store.root) >= FETCH_ABOVE
        return False

    def _may_keep(self) -> bool:
        return bool(self._rate_bytes_s) and free_share(self._fetched.store.root) >= EVICT_BELOW

    def _make_space(self) -> None:
        if self._may_keep():
            self._unevictable.unlink(missing_ok=True)
            self._evict_s = 0.0
        elif (began_s := monotonic()) >= self._evict_s:
            kept = 0
            for keys, pack in self._cached():
                if self._closing.is_set() or self._may_keep():
                    return
                if stored := confirmed(self._blobs.providers, keys):
                    if pack and stored == keys:
                        pack.unlink(missing_ok=True)  # much faster than a hole for each chunk
                    self._fetched.evict(stored)
                kept += len(keys - stored)
            if not kept:
                self._unevictable.unlink(missing_ok=True)
            elif not (self._may_keep() or self._unevictable.exists()):
                log.warning("fetched data is not deleted, as the image store confirms no other copy")
                self._unevictable.touch()
            self._evict_s = monotonic() + DELAY_S + REST_FACTOR * (monotonic() - began_s)

    def _cached(self) -> Iterator[tuple[set[str], Path | None]]:
        """The chunks of each pack, then all that remain. Only a sweep deletes leaves."""
        for pack in self._fetched.packs():
            yield self._fetched.keys_in_pack(pack), pack
        for folder in _FOLDERS:
            yield {key for key, size in self._fetched.store.list(folder) if size != LEAF_BYTES}, None

    def _repair(self) -> None:
        """Give the image store the chunks that it has lost, once for each loss that a repair reports."""
        if next(self._fetched.store.list("chunks/"), None) is None:
            return
        try:
            loss = self._blobs.records.home.get(LOSS)
        except NoObject:
            loss = b""
        except StoreAway:
            return
        if loss and loss != self._loss:
            total_bytes = sum(self._paced(refill(self._blobs, self._fetched)))
            log.info("%d bytes of fetched data were restored to the image store", total_bytes)
        self._loss = loss

    def _sweep(self) -> None:
        """Delete the chunks that no disk here needs, except last copies. Then check all disks again."""
        self._swept_s, self._loss = monotonic(), b""
        needed, store, short = ChunkFilter(), self._fetched.store, not self._may_keep()
        absent = self._seen_s.keys() - self._disks.keys()
        gone = {mirror for mirror in absent if short or self._swept_s >= self._seen_s[mirror] + GONE_S}
        present = (disk.fetch.needed() for disk in self._disks.values())
        self._mark(needed, chain(*present, *map(self._fetched.reachable, absent - gone)))
        for disk in self._disks.values():
            disk.fetch.check_again()
        left_bytes = 0
        for folder in self._paced(_FOLDERS):
            sizes = {key: size for key, size in store.list(folder) if key not in needed}
            if stored := confirmed(self._blobs.providers, sizes):
                store.delete(stored)
            left_bytes += sum(size for key, size in sizes.items() if key not in stored)
        if left_bytes > (0 if short else GARBAGE_BYTES):
            self._mark(needed, live_chunks(self._blobs))
            for folder in self._paced(_FOLDERS):
                if keys := [key for key in keys_in(store, folder) if key not in needed]:
                    store.delete(keys)
        for mirror in gone:
            self._fetched.forget(mirror)
            del self._seen_s[mirror]

    def _mark(self, needed: ChunkFilter, leaves: Iterable[list[ChunkRef]]) -> None:
        for refs in self._paced(leaves):
            needed.add(plain(ref.hash).pack() for ref in refs)

    def _paced(self, steps: Iterable[T]) -> Iterator[T]:
        """Rest after each step. Raises `InterruptedError` when the service closes."""
        began_s = monotonic()
        for step in steps:
            yield step
            if self._rest(began_s):
                raise InterruptedError
            began_s = monotonic()
