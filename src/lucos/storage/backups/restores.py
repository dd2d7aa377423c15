"""The records of restores whose data is not all in the store, and reads of that data from their targets."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from math import inf
from threading import Lock
from typing import TypeVar

import msgspec

from lucos.common.errors import LucError
from lucos.images.blobs import Blobs, ChunkRef, Version
from lucos.images.blobs.headers import HEADER_BYTES
from lucos.images.blobs.pending import RESTORES, Destination
from lucos.images.blobs.tree import place
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed
from lucos.model.ready import ready
from lucos.storage.backups.grafts import Graft
from lucos.storage.backups.known_targets import KnownTargets, Place
from lucos.storage.repository.manifests import Disk
from lucos.storage.repository.pages import Pages, sound
from lucos.storage.repository.repository import Repository
from lucos.storage.repository.target import Damaged

KNOWN_S = 10.0
"""How long records are used before they are read again."""
BRANCHES_CACHED = 8

Result = TypeVar("Result")


class Following(msgspec.Struct, frozen=True):
    """Host `node` runs the follower of a restored image, for a `ve`.

    `error` is why the copy last failed. `trashed`: only disks in the trash need the data.
    `committed`: the store needs it as well as the pool.
    """

    image: str
    backup: str
    address: str
    node: str
    done_bytes: int
    total_bytes: int
    error: str = ""
    ve: str = ""
    into: Destination = "store"
    trashed: bool = False
    committed: bool = False


@ready
class Restore(msgspec.Struct, frozen=True):
    """The record `restores/BLOB`. `session` protects the disk from prunes; "" on a read-only target."""

    blob: str
    graft: str
    place: Place
    disk: Disk
    session: str
    state: Following

    @property
    def key(self) -> str:
        return RESTORES + self.blob


@ready
class _Envelope(msgspec.Struct):
    """Hides the restore of a disk with pieces from 0.3.0, which would read split chunks as zeros."""

    restore: Restore | None = None


def restores_in(blobs: Blobs) -> list[Restore]:
    found = []
    for data in blobs.records.objects(RESTORES).values():
        with suppress(msgspec.MsgspecError, UnicodeError):  # its images fail as with any lost chunk
            found.append(_decode(data))
    return found


def _decode(data: bytes) -> Restore:
    return msgspec.json.decode(data, type=_Envelope).restore or msgspec.json.decode(data, type=Restore)


def find_restore(blobs: Blobs, blob: str) -> Restore | None:
    try:
        with blobs.records.surely():
            return _decode(blobs.records.home.get(RESTORES + blob))
    except NoObject:
        return None


def update(blobs: Blobs, restore: Restore, **fields: object) -> None:
    if (state := msgspec.structs.replace(restore.state, **fields)) != restore.state:
        save(blobs, msgspec.structs.replace(restore, state=state))


def save(blobs: Blobs, restore: Restore) -> None:
    blobs.records.put(
        restore.key, msgspec.json.encode(_Envelope(restore) if restore.disk.pieces else restore)
    )


def available_bytes(blobs: Blobs) -> int | None:
    """How much data the stores that answer can take, with all copies. None if they have no limit."""
    return blobs.providers.free_bytes(blobs.providers.settings.replicas)


def with_restores(blobs: Blobs, targets: KnownTargets) -> Blobs:
    """Let `blobs` read images that are being restored."""
    blobs.versions.pending = _Pending(blobs, targets)
    return blobs


class _Pending:
    def __init__(self, blobs: Blobs, targets: KnownTargets) -> None:
        self._blobs = blobs
        self._targets = targets
        self._known: dict[str, Restore] = {}
        """The restores in progress, by graft."""
        self._known_s = -inf
        self._last = ""
        self._lock = Lock()
        self._open: dict[bytes, Repository] = {}
        self._branches = lru_cache(maxsize=BRANCHES_CACHED)(lambda _graft, _number: list[bytes]())

    def node(self, pointer: bytes, size_bytes: int) -> bytes | None:
        home = place(pointer)

        def read(restore: Restore) -> bytes | None:
            if restore.graft != home.blob:
                return None
            if not (made := self._branches(home.blob, home.number)):
                made.append(Graft(home.blob, self._pages(restore), restore.disk).branch(home.number)[1])
            return made[0][home.offset - HEADER_BYTES :][:size_bytes]

        return self._any(read)

    def read_into(self, index: int, ref: ChunkRef, buffer: memoryview) -> int | None:
        def read(restore: Restore) -> int | None:
            pages = self._pages(restore)
            entry = pages.find(restore.disk, index)
            if entry is None or entry.hash != ref.hash:
                return None
            data = sound(pages.read_chunks(restore.disk, [(index, entry)])[0])
            buffer[: len(data)] = data
            return len(data)

        return self._any(read)

    def fills_store(self, *, failed: bool) -> bool:
        states = (it.state for it in restores_in(self._blobs) if failed or not it.state.error)
        return any(it.into == "store" or it.committed for it in states)

    def destination(self, version: Version) -> Destination:
        return restore.state.into if (restore := self._of(version)) else "store"

    def report(self, version: Version, done_bytes: int | None, error: str = "") -> None:
        if restore := self._of(version):
            total_bytes = restore.state.total_bytes
            done_bytes = total_bytes if done_bytes is None else min(done_bytes, total_bytes - 1)
            update(self._blobs, restore, done_bytes=done_bytes, error=error, trashed=False)

    def _of(self, version: Version) -> Restore | None:
        blob = version.needs_backup and version.restore
        return find_restore(self._blobs, blob) if blob else None

    def close(self) -> None:
        for repository in self._open.values():
            repository.close()

    def _any(self, read: Callable[[Restore], Result | None]) -> Result | None:
        tried: dict[str, LucError | None] = {}
        for fresh in (False, True) if time.monotonic() < self._known_s + KNOWN_S else (True,):
            if fresh:
                self._refresh()
            for graft, restore in sorted(self._known.items(), key=lambda each: each[0] != self._last):
                if graft not in tried:
                    tried[graft] = None
                    try:
                        if (found := read(restore)) is not None:
                            self._last = graft
                            return found
                    except LucError as error:
                        tried[graft] = error
        if failure := next((error for graft, error in tried.items() if error and graft in self._known), None):
            kind = StoreFailed if isinstance(failure, Damaged) else StoreAway
            raise kind(f"it has yet to come from a backup: {failure.message}", hint=failure.hint)
        return None

    def _refresh(self) -> None:
        """Reload the restore records. Keeps the known ones while the home store is unreachable."""
        found: dict[str, Restore] = {}
        try:
            with self._blobs.records.surely():
                found = {each.graft: each for each in restores_in(self._blobs)}
        except StoreFailed:
            found = self._known | found
        self._known, self._known_s = found, time.monotonic()

    def _pages(self, restore: Restore) -> Pages:
        target = self._targets.find(restore.place)
        name = msgspec.json.encode(target)
        if name not in self._open:
            repository = Repository.open(target)
            with self._lock:
                if self._open.setdefault(name, repository) is not repository:
                    repository.close()
        return self._open[name].pages
