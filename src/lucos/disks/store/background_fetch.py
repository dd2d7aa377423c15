"""Makes this host's kept disks and replicas whole: readable without the image store and the registry."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from threading import Event, Thread
from time import monotonic

from lucos.common.errors import LucError
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.base_fetch import BaseFetch
from lucos.disks.replicas.secondaries import COUNTED
from lucos.disks.replication.roles import REPLICAS
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.fetched import Fetched
from lucos.images.blobs.maintenance.bloom import ChunkFilter
from lucos.images.stores import NoObject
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
CLOSE_S = 0.5

_FOLDERS = [f"chunks/{number:02x}/" for number in range(256)]
_FAILURES = (LucError, OSError, NoObject)

log = logging.getLogger(__name__)


@dataclass
class _Disk:
    fetch: BaseFetch
    due_s: float
    failed: bool = False


def free_share(folder: str) -> float:
    usage = shutil.disk_usage(folder)
    return usage.free / usage.total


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
        self._by_folder: dict[Path, _Disk] = {}
        self._seen_s = dict.fromkeys(fetched.maps, monotonic())
        self._swept_s = monotonic()
        self._closing = Event()
        self._threads = [
            Thread(target=self._repeat, args=work, name="background-fetch", daemon=True)
            for work in ((self._round, SCAN_S), (self._make_space, GUARD_S))
        ]
        for thread in self._threads:
            thread.start()

    def status(self, name: str, base: Version) -> str:
        """How much of a kept disk is on this host, in words for users."""
        disk = self._by_folder.get(self._root / name)
        if (done_pct := disk.fetch.done_pct(base.root) if disk else 0) == 100:
            return "whole"
        if not self._rate_bytes_s:
            return ""
        if not self._has_space():
            return f"{done_pct} %: under {100 * FETCH_ABOVE:.0f} % of the drive is free"
        return (
            f"{done_pct} %: failing, see journalctl -u luc-disks" if disk and disk.failed else f"{done_pct} %"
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
        if not self._rate_bytes_s:
            for mirror in [*self._fetched.maps]:
                self._fetched.forget(mirror)
            return
        self._scan()
        for each in self._disks.values():
            with suppress(*_FAILURES):  # the disk's next step reports it
                each.fetch.renew()
        until_s = monotonic() + SCAN_S
        oldest_s = min(self._seen_s.values(), default=monotonic())
        if monotonic() > min(self._swept_s + SWEEP_S, max(self._swept_s, oldest_s) + GONE_S):
            self._sweep()
        while monotonic() < until_s and not self._closing.is_set():
            if self._busy():
                self._closing.wait(BUSY_S)
            elif disk := self._next():
                self._step(disk)
            else:
                return

    def _folders(self) -> Iterator[Path]:
        for path in self._root.iterdir():
            folder = DiskFolder(self._root, path.name)
            if path.is_dir() and not (folder.fresh or folder.left):
                yield path
        yield from (mark.parent for mark in self._root.with_name(REPLICAS).glob(f"*/{COUNTED}"))

    def _scan(self) -> None:
        found = {}
        for folder in self._folders():
            try:
                base = Base(folder, self._blobs)
                mirror, snapshot = base.state.id, base.snapshot()
            except _FAILURES:  # it is being created, renamed or deleted
                continue
            due_s = monotonic() + (0.0 if mirror in self._fetched.maps else DELAY_S)
            disk = self._disks.get(mirror) or _Disk(BaseFetch(self._fetched, mirror, folder, snapshot), due_s)
            if disk.fetch.folder != folder:
                disk.fetch.check_again()
            disk.fetch.folder, disk.fetch.base = folder, snapshot
            found[mirror], self._seen_s[mirror] = disk, monotonic()
        self._disks, self._by_folder = found, {disk.fetch.folder: disk for disk in found.values()}

    def _next(self) -> _Disk | None:
        now_s = monotonic()
        due = (disk for disk in self._disks.values() if disk.due_s <= now_s)
        left = (disk for disk in due if disk.fetch.done_pct(disk.fetch.base.version.root) < 100)
        return min(left, key=lambda disk: (disk.fetch.folder.parent != self._root, disk.due_s), default=None)

    def _step(self, disk: _Disk) -> None:
        began_s, size_bytes = monotonic(), 0
        try:
            size_bytes = disk.fetch.step(self._interrupted, may_write=self._has_space())
            disk.due_s, disk.failed = monotonic(), False
        except _FAILURES as error:
            if not disk.failed:
                log.warning("the disk %s is not whole on this host: %s", disk.fetch.folder.name, error)
            disk.due_s, disk.failed = monotonic() + DELAY_S, True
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
        store = self._fetched.store
        for pack in () if self._may_keep() else self._fetched.packs():
            self._fetched.evict_pack(pack)
            if self._closing.is_set() or self._may_keep():
                return
        if self._may_keep() or next(store.list("chunks/"), None) is None:
            return
        for folder in _FOLDERS:
            if self._closing.is_set() or self._may_keep():
                return
            if keys := keys_in(store, folder):
                self._fetched.evict(keys)

    def _sweep(self) -> None:
        """Delete the chunks that no disk needs any more, then check all disks again."""
        self._swept_s = began_s = monotonic()
        needed = ChunkFilter()
        absent = self._seen_s.keys() - self._disks.keys()
        gone = {mirror for mirror in absent if began_s >= self._seen_s[mirror] + GONE_S}
        present = (disk.fetch.needed() for disk in self._disks.values())
        for refs in chain(*present, *map(self._fetched.reachable, absent - gone)):
            needed.add(ref.pack() for ref in refs)
            if self._rest(began_s):
                return
            began_s = monotonic()
        for disk in self._disks.values():
            disk.fetch.check_again()
        for folder in _FOLDERS:
            began_s = monotonic()
            if keys := [key for key in keys_in(self._fetched.store, folder) if key not in needed]:
                self._fetched.store.delete(keys)
            if self._rest(began_s):
                return
        for mirror in gone:
            self._fetched.forget(mirror)
            del self._seen_s[mirror]
