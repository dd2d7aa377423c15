"""Lists this host's disks, open or closed."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from math import inf
from pathlib import Path
from threading import Lock, Thread
from time import monotonic
from typing import NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors.boot import boot_id
from lucos.actors.disks import LocalDisk
from lucos.common.errors import LucError, OperationFailed, UnknownObject
from lucos.compat.disk_labels import Writers, guess_label, read_writers
from lucos.disks.guest.folders import DiskFolder, Label
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.migration.incoming_disk import mirror_of
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.local.chain import DISK, Chain, allocated_bytes, flushed_masks, read_chain
from lucos.disks.mirrors.local.masks import CLEAN
from lucos.disks.nbd.faults import cause_of
from lucos.disks.pools.layout import MOVING, in_all_pools, is_mounted, is_shared, link_of, name_of
from lucos.disks.pools.loan import free_if_taken
from lucos.disks.pools.outages import is_awaited
from lucos.disks.pools.watchdog import SILENT, bounded
from lucos.disks.replicas.state import read_state
from lucos.disks.replication.copy_counter import NO_COPY, REPAIR_S, REST_FACTOR, ConfiguredStore, CopyCounter
from lucos.disks.scrub.state import scrub_status
from lucos.disks.state.ownership import NotOwned
from lucos.images.blobs import Blobs, Version
from lucos.images.drive import measure_drive
from lucos.model.caveats import Caveat
from lucos.model.vm.pools import NO_FAILOVER_SPACE
from lucos.model.vm.redundancy import UNCOUNTED
from lucos.model.vm.volume import NAMELESS


class _Content(NamedTuple):
    size_bytes: int
    unsaved_bytes: int
    whole: bool = True
    base: Version | None = None


_UNKNOWN = _Content(0, 0, whole=False)

Row = tuple[LocalDisk, Version | None]
"""A disk and its base."""


class Inventory:
    def __init__(
        self,
        root: Path,
        disks: GuestDisks,
        blobs: Blobs,
        counter: CopyCounter | ConfiguredStore | None = None,
        fetched: Callable[[str, Version], str] | None = None,
    ) -> None:
        self._fetched = fetched
        self._counter = counter or ConfiguredStore(blobs)
        self._root = root
        self._disks = disks
        self._blobs = blobs
        self._lock = Lock()
        self._refill_s = -inf
        self._labels: dict[str, Label] = {}
        self._closed: dict[str, tuple[tuple[int, int], _Content]] = {}

    def list(self, machines: Mapping[str, object] | None = None) -> tuple[tuple[LocalDisk, ...], bool, int]:
        """All disks, whether their drive is nearly full, and the bytes still available for disks.

        `machines` has the labels of VMs' disks. Raises `StoreFailed` if the store is needed to identify a
        disk, and fails.
        """
        found = [(self._with_fetched(disk, base), base) for disk, base in self.rows(machines or {})]
        fetched = self._blobs.fetched
        paused_bytes = sum(self._disks.replication.secondaries.paused_precopies().values())
        drive = measure_drive(
            self._root, paused_bytes + (fetched.reclaimable_bytes(self._root) if fetched else 0)
        )
        return self._with_store_risks(found), drive.nearly_full, drive.available_bytes

    def rows(self, machines: Mapping[str, object]) -> Sequence[Row]:
        """The disks that this process owns."""
        self._disks.resolve_handovers()
        labels, writers = (
            msgspec.convert(machines, dict[str, Label]),
            cache(partial(read_writers, self._blobs)),
        )
        with self._lock:
            for name in self._names():  # may wait for the store, so no rename waits for this
                self._label(name, labels.get(name), writers)
            with self._disks.renaming.all(it.parent.name for it in in_all_pools(self._root)[1:]) as stuck:
                names = self._names()
                uploads, found = self._disks.locks.uploads(), []
                for name in names:
                    with suppress(FileNotFoundError, UnknownObject, NotOwned):  # it is being made or deleted
                        label = self._label(name, labels.get(name), writers)
                        found.append(self._describe_in_time(name, label, uploads.get(name), stuck))
            self._labels = {name: self._labels[name] for name in names if name in self._labels}
            self._closed = {name: self._closed[name] for name in names if name in self._closed}
        self._disks.sweep_soon()
        return found

    def refill(self, disk: str) -> None:
        self._disks.mirror(disk).refill_store()

    def relabel(self, disk: str, volume: str) -> None:
        """Record the new name of a disk's volume."""
        folder = self._disks.folder(disk)
        with self._disks.locks.held(disk):
            if not folder.exists:
                return
            if folder.ended:  # its replication knows only the old name
                self._disks.shut(disk)
            try:
                self._disks.label(disk, replace(folder.label or Label(volume), volume=volume))
            except OSError as error:
                raise OperationFailed(f"the disk {disk} cannot be renamed: {error.strerror}") from error
        with self._lock:
            self._labels.pop(disk, None)

    def _with_store_risks(self, found: Sequence[tuple[LocalDisk, Version | None]]) -> tuple[LocalDisk, ...]:
        """A replica lacks the blocks of the base version, so these need two copies in the store."""
        bases = {it.disk: base for it, base in found if it.replicated and not (it.left or it.arriving)}
        risks = dict(zip(bases, self._counter.risks([*bases.values()]), strict=True))
        with self._lock:
            if (lost := [disk for disk in risks if risks[disk] == NO_COPY]) and monotonic() >= self._refill_s:
                self._refill_s = inf
                Thread(target=self._refill, args=(lost,), name="refill", daemon=True).start()
        return tuple(self._with_store_risk(disk, risks.get(disk.disk, "")) for disk, _ in found)

    def _with_store_risk(self, disk: LocalDisk, risk: str) -> LocalDisk:
        if disk.at_risk or not risk:
            return disk
        lasts = risk != UNCOUNTED and self._counter.keeps_one_copy
        return replace(disk, at_risk=risk, caveat=Caveat.UNREPLICATED if lasts else UNSET)

    def _refill(self, disks: Sequence[str]) -> None:
        """A running disk may have the last good copy of a chunk that the store has lost."""
        began_s = monotonic()
        try:
            for disk in disks:
                # The disk was closed, or the store is full. It stays degraded, so this runs again.
                with suppress(LucError, OSError, ValueError):
                    self.refill(disk)
        finally:
            self._refill_s = monotonic() + max(REPAIR_S, REST_FACTOR * (monotonic() - began_s))

    def _names(self) -> Sequence[str]:
        """The names of the disk folders."""
        with os.scandir(self._root) as found:
            names = {entry.name for entry in found if entry.name in self._disks.owned and entry.is_dir()} - {
                MOVING
            }
        return sorted(names | {disk.name for disk in self._disks.all() if disk.record.pool})

    def _label(self, name: str, labels: Label | None, writers: Writers) -> Label:
        folder = self._disks.folder(name)
        known = self._labels.get(name)
        if known is None or known.volume == NAMELESS:
            known = folder.label or known
        if known is None or (labels and known.volume == NAMELESS):
            if not (folder.exists or self._disks.served(name)):
                return Label(NAMELESS)
            known = labels or guess_label(folder, writers)
            with suppress(OSError):  # a full drive must be listed, too
                self._disks.label(name, known)
        self._labels[name] = known
        return known

    def _describe_in_time(
        self, name: str, label: Label, uploading: bool | None, stuck: set[str]
    ) -> tuple[LocalDisk, Version | None]:
        """A pool that hangs must not block the list of the other disks."""
        describe = partial(self._describe, name, label, uploading)
        if not (key := self._disks.folder(name).record.pool):
            return describe()
        with suppress(TimeoutError):
            if key not in stuck:
                return bounded(link_of(self._root, key), describe)
        return describe(f"the pool {name_of(key)} {SILENT}")

    def _with_pool(self, disk: LocalDisk, key: str, mirror: Mirror | None) -> LocalDisk:
        if disk.unavailable:
            return replace(disk, awaited=is_awaited(self._disks, self._disks.folder(disk.disk)))
        drive = measure_drive(link_of(self._root, key))
        if (
            mirror
            and disk.shared
            and disk.replica
            and not disk.ended
            and disk.local_bytes > drive.available_bytes
        ):
            listed = sum(layer.blocks.count() for layer in mirror.local.layers.stack)
            if (
                listed * mirror.local.block_bytes > drive.available_bytes
                and not self._disks.pools.row(key).clones
            ):
                disk = replace(
                    disk,
                    at_risk=f"the pool {name_of(key)} {NO_FAILOVER_SPACE}",
                    caveat=Caveat.NO_FAILOVER_SPACE,
                )
        return replace(disk, pool_full=drive.nearly_full)

    def _describe(
        self, name: str, label: Label, uploading: bool | None, unavailable: str = ""
    ) -> tuple[LocalDisk, Version | None]:
        folder, served = self._disks.folder(name), self._disks.served(name)
        mirror, content = mirror_of(served), None
        if mirror:
            with suppress(ValueError):  # it has just been closed
                content = _Content(mirror.size_bytes, mirror.unsaved_bytes, mirror.whole, mirror.known_base)
        elif served:
            content = _Content(served.size_bytes, 0, whole=False)
        record = folder.record
        unavailable = unavailable or self._disks.pools.problem(record.pool)
        try:
            content = content or (_UNKNOWN if unavailable else self._closed_content(folder))
            state = read_state(folder.path) if record.owner and not unavailable else None
        except OSError as error:
            missing = isinstance(error, FileNotFoundError) and is_mounted(self._root, record.pool)
            if missing or not record.pool:
                raise
            content, state = _UNKNOWN, None
            unavailable = f"the pool {name_of(record.pool)} has failed: {error.strerror}"
        left, replicated = record.state.handed_over, bool(record.owner)
        replica, at_risk, replica_leaves, progress = "", "", False, _progress(uploading, mirror)
        if not left and (primary := self._disks.replication.primaries.get(name)):
            replica, at_risk, replica_leaves = primary.replica, primary.risk, primary.replica_leaves
            progress = progress or (primary.progress if replica or primary.is_asynchronous else "")
            if unavailable:  # no resync can read the disk
                replica = replica or primary.recorded_replica
        elif (
            not left
            and replicated
            and record.state.stopped
            and (content.unsaved_bytes or (state and state.seals))
        ):
            replica = state.in_sync if state else ""
            at_risk = "" if replica else "it has had no replica since its VM ended"
            peer = next((it for it in self._disks.replication.nearest() if it.name == replica), None)
            replica_leaves = bool(peer and peer.leaves)
            if replica and not peer:
                at_risk = f"its replica is on {replica}, which does not answer"
        elif not left and replicated and content.unsaved_bytes:
            at_risk = "it has no replica yet"
        # Last: the copy that a move left would look like the VM's disk if it was deleted meanwhile.
        if (mirror or not served) and not unavailable and not folder.exists:
            raise UnknownObject(f"no disk {name} is on this host")
        chain = Chain() if unavailable else folder.chain
        disk = LocalDisk(
            name,
            label.volume,
            fresh=label.fresh,
            ended=record.state.stopped,
            served=served is not None,
            arriving=served is not None and mirror is None,
            left=left,
            untold=bool(record.unclaimed),
            replicated=replicated,
            replica=replica,
            replica_id=state.id_on(replica) if state else "",
            at_risk=unavailable or at_risk,
            pool=record.policy.pool,
            unavailable=unavailable,
            shared=is_shared(record.pool),
            replica_leaves=replica_leaves,
            resyncing=(record.state.stopped or not replicated)
            and self._disks.replication.seals_under_way(name),
            progress=progress,
            local_bytes=allocated_bytes(folder.path) if mirror and not unavailable else 0,
            size_bytes=content.size_bytes,
            unsaved_bytes=content.unsaved_bytes,
            whole=content.whole,
            restored=bool(content.base and content.base.data_in == "pool"),
            scrub=UNSET
            if unavailable or (is_shared(record.pool) and not chain.damage)
            else scrub_status(folder.path, chain),
            fetch_error=_fetch_error(mirror),
        )
        if record.pool:
            disk = replace(disk, pool_full=False)
            with suppress(OSError):  # the next list reports the pool
                disk = self._with_pool(disk, record.pool, mirror)
        if seals := tuple(seal.id for seal in chain.seals):
            disk = self._with_seals(disk, seals)
        return disk, content.base

    def _with_fetched(self, disk: LocalDisk, base: Version | None) -> LocalDisk:
        if self._fetched and base and disk.whole and not (disk.fresh or disk.left):
            return replace(disk, fetched=self._fetched(disk.disk, base))
        return disk

    def _with_seals(self, disk: LocalDisk, seals: tuple[str, ...]) -> LocalDisk:
        folder, replication = self._disks.folder(disk.disk), self._disks.replication
        reachable = disk.replica and any(peer.name == disk.replica for peer in replication.nearest())
        copied = replication.replicated_seals(disk.disk, folder.path) if reachable else frozenset()
        disk = replace(disk, progress=folder.seal_progress or disk.progress)
        replicated = tuple(seal for seal in seals if seal in copied)
        if disk.ended and reachable and not disk.at_risk and read_chain(folder.path).lasting - copied:
            disk = replace(disk, at_risk=f"its replica on {disk.replica} lacks a checkpoint")
        return replace(
            disk,
            seals=seals,
            replicated_seals=replicated,
            sealed_bytes=allocated_bytes(folder.path),
            resyncing=replication.seals_under_way(disk.disk),
        )

    def _closed_content(self, folder: DiskFolder) -> _Content:
        if folder.record.lent_to:
            free_if_taken(folder)
            size_bytes = Base(folder.path, self._blobs).state.size_bytes
            return _Content(size_bytes, size_bytes)
        found = (folder.path / MIRROR_STATE).stat()
        stamp = found.st_ino, found.st_mtime_ns  # opening or closing a mirror replaces that file
        if folder.name not in self._closed or self._closed[folder.name][0] != stamp:
            self._closed[folder.name] = stamp, self._measure(folder.path)
        return self._closed[folder.name][1]

    def _measure(self, path: Path) -> _Content:
        try:
            state = Base(path, self._blobs).state
            chunks = -(-state.size_bytes // state.chunk_bytes)
            elsewhere = state.elsewhere_flags().count(1)
            if state.boot in ("", boot_id()):
                clean = (path / "states").read_bytes().count(CLEAN)
            else:  # after a crash all that was flushed counts as modified
                clean = flushed_masks(path, 0, chunks).count(0)
        except (OperationFailed, OSError, ValueError):  # damaged: assume that nothing is saved
            size_bytes = (path / DISK).stat().st_size
            return _Content(size_bytes, size_bytes)
        unsaved_bytes = max(chunks - clean, elsewhere) * state.chunk_bytes
        return _Content(
            state.size_bytes, min(unsaved_bytes, state.size_bytes), not state.elsewhere, state.version
        )


def _fetch_error(mirror: Mirror | None) -> str:
    return cause_of(error) if mirror and not mirror.whole and (error := mirror.pull_error) else ""


def _progress(uploading: bool | None, mirror: Mirror | None) -> str:
    if mirror and not mirror.whole:
        with suppress(ValueError):  # it has just been closed
            stuck = f", but {why}" if (why := _fetch_error(mirror)) else ""
            return f"fetching from its former host: {_size(mirror.elsewhere_bytes)} left{stuck}"
    if uploading is None:
        return ""
    if not uploading:
        return "waiting for other disks"
    if mirror and (upload := mirror.upload) and upload[1]:
        return f"storing its disk{mirror.waiting}: {100 * upload[0] // upload[1]} % of {_size(upload[1])}"
    return "storing its disk"


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 2**30:.1f} GiB" if size_bytes >= 2**30 else f"{size_bytes / 2**20:.0f} MiB"
