"""Sees a restore to its end, while guests use its image. Safe to restart at any time.

A restore to a pool is copied by the disk's host. The store gets its data only if somebody commits it.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Collection, Iterator
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from itertools import islice

import msgspec

from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.images.blobs import Blobs, ChunkRef, Version
from lucos.images.blobs.blobs import BATCH_BYTES, BATCHES
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.headers import version_key, versions_in
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.intents import intents_in
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.maintenance.verify import ASKED_MAX
from lucos.images.formats.qemu import Progress
from lucos.images.stores.base import ChunkStore, NoObject, StoreFailed
from lucos.images.stores.outages import Started
from lucos.storage.backups.grafts import Graft, ref_of
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.backups.restores import Restore, available_bytes, find_restore, save, update
from lucos.storage.repository.pages import Entry
from lucos.storage.repository.repository import Repository, quiet
from lucos.storage.repository.target import Damaged, Target

REPORT_S = 5.0
WRITER_POLLS = 10
SPACE_CHECK_BYTES = 256 << 20
"""Bytes stored between two checks of the free space."""
CHECK_PAUSE_FACTOR = 20
"""The pause between checks whether the data is still needed, as a multiple of a check's duration."""
MISSING_MAX = 65_536
"""If the store lacks more chunks, the data counts as needed without a search of the backup."""

log = logging.getLogger("lucos.images")


class _Unneeded(Exception):
    pass


class Follower:
    def __init__(
        self, blobs: Blobs, restore: Restore, targets: KnownTargets, progress: Progress = quiet
    ) -> None:
        self._targets = targets
        self._blobs = blobs
        self._restore = restore
        self._progress = progress
        self._done_bytes = self._available_bytes = 0
        self._damage: Damaged | None = None
        self._report_s = self._poll_s = 0.0
        self._writers: set[str] | None = None

    def run(self) -> None:
        """Copy all needed data, then delete the restore's record. A failure is saved in the record."""
        try:
            with suppress(_Unneeded):
                if self._restore.state.into != "store" and self._stays_in_backup():
                    return
                self._poll()
                with Repository.open(self._targets.find(self._restore.place)) as repository:
                    self._copy(repository)
        except LucError as error:
            with suppress(StoreFailed):
                self._save(error.in_full)
            raise
        target = None
        with suppress(StoreFailed):  # first, as the host may forget it once the record has gone
            target = self._targets.find(self._restore.place)
        self._blobs.records.delete([self._restore.key])
        self._blobs.freed()
        if target:
            release(self._restore, target)

    def _stays_in_backup(self) -> bool:
        """Whether only uncommitted disks need the data. Raises `_Unneeded` if nothing does."""
        blobs = self._blobs
        if not (users := self._users()):
            writers = _writers(blobs)  # each may be deriving a version from one that has just gone
            for _ in range(WRITER_POLLS):
                if writers := writers & _writers(blobs):
                    time.sleep(1.0)
            if not (writers or self._users()):
                raise _Unneeded
            return True
        kinds = {image.blob: image.shown_about.get("of", "image") for image in Catalogue(blobs).all()}
        if any(not it.needs_backup or kinds.get(it.blob) in ("image", "pin") for it in users):
            state = msgspec.structs.replace(self._restore.state, committed=True, done_bytes=0)
            self._restore = msgspec.structs.replace(self._restore, state=state)
            self._save(state.error)
            return False
        # The disk's host reports a target that fails.
        with suppress(LucError), Repository.open(self._targets.find(self._restore.place)) as repository:
            self._copy_tree(repository)
        if now := find_restore(blobs, self._restore.blob):
            update(
                blobs,
                now,
                committed=False,
                trashed={kinds.get(it.blob) for it in users if it.blob != now.blob} == {"aside"},
            )
        return True

    def _users(self) -> list[Version]:
        """The live versions that refer to the backup. Drops those that a restored disk has left behind."""
        reach, users = Traversal(self._blobs), []
        with self._blobs.records.surely():
            pinned = reach.find_live()
            for blob in reach.live & reach.found.keys():
                versions = self._headers(reach, blob)
                left = max((it.number for it in versions if it.is_empty_base), default=0)
                derived = (it for it in versions if it.restore == self._restore.blob)
                users += [it for it in derived if (blob, it.number) in pinned or not self._drop(it, left)]
        return users

    def _headers(self, reach: Traversal, blob: str) -> list[Version]:
        """Includes the latest version, which may have replaced a listed one since."""
        header, found = reach.headers(blob, reach.found[blob]), []
        for number in reach.found[blob]:
            with suppress(NoObject):  # it was dropped, and collected just now
                found.append(header(number))
        if not found or found[-1].dropped:
            with suppress(UnknownObject):
                found.append(self._blobs.latest(blob))
        return found

    def _drop(self, version: Version, before: int) -> bool:
        if not (version.dropped or version.placeholder) and version.needs_backup and version.number < before:
            with suppress(Refused):
                self._blobs.drop(version.blob, version.number)
                return True
        return version.dropped

    def _copy_tree(self, repository: Repository) -> None:
        """Garbage collection waits for the tree."""
        blobs, graft = self._blobs, Graft(self._restore.graft, repository.pages, self._restore.disk)
        for number in graft.numbers():
            try:
                if not self._has_branch(number):
                    blobs.versions.shelf.create(*graft.branch(number))
            except Damaged as error:
                self._note(error)

    def _has_branch(self, number: int) -> bool:
        blobs, graft = self._blobs, self._restore.graft
        if not blobs.records.home.has([version_key(graft, number)]):
            return False
        nodes = blobs.versions.shelf.chunk(graft, number)
        return not (nodes and self._missing([nodes]))

    def _copy(self, repository: Repository) -> None:
        blobs, disk, pages = self._blobs, self._restore.disk, repository.pages
        self._copy_tree(repository)
        storing: deque[Started[object]] = deque()
        try:
            with closing(
                pages.fetch(self._lacking(pages.chunks(disk, lambda error, _: self._note(error))), disk)
            ) as came:
                while batch := [*islice(came, max(1, BATCH_BYTES // disk.chunk_bytes))]:
                    whole = []
                    for _, entry, data in batch:
                        if isinstance(data, Damaged):
                            self._note(data)
                        else:
                            whole.append((ref_of(entry), data))
                    self._take_space(len(whole) * disk.chunk_bytes)
                    if len(storing) == BATCHES:
                        storing.popleft().result()
                    storing.append(Started(blobs.threads, partial(blobs.providers.store, whole)))
                    self._advance(len(whole))
        finally:
            wait([each.future for each in storing])
        for each in storing:
            each.result()
        # The guest may have overwritten what is damaged.
        if self._damage and self._is_needed():
            raise self._damage

    def _lacking(self, chunks: Iterator[tuple[int, Entry]]) -> Iterator[tuple[int, Entry]]:
        while batch := [*islice(chunks, ASKED_MAX)]:
            keys = [ref_of(entry).key for _, entry in batch]
            missing = self._missing(keys, verify=True)
            self._advance(len(batch) - len(missing))
            for chunk, key in zip(batch, keys, strict=True):
                if key in missing:
                    missing.remove(key)
                    yield chunk

    def _missing(self, keys: Collection[str], *, verify: bool = False) -> set[str]:
        def held(store: ChunkStore) -> set[str]:
            return intact(store, store.has(keys)) if verify else store.has(keys)

        providers = self._blobs.providers
        asked = [provider for provider in providers.all if not (provider.leaves or provider.silent)]
        answers = providers.each(asked, lambda provider: provider.write(held))
        found = [there for there in answers.values() if isinstance(there, set)]
        return {key for key in keys if sum(key in there for there in found) < providers.quorum}

    def _take_space(self, size_bytes: int) -> None:
        self._available_bytes -= size_bytes
        if self._available_bytes < 0:
            if (available := available_bytes(self._blobs)) is not None and available < size_bytes:
                hint = "free some space or add a host; the restore continues automatically"
                raise StoreFailed("the image store is nearly full", hint=hint)
            self._available_bytes = min(available or SPACE_CHECK_BYTES, SPACE_CHECK_BYTES) - size_bytes

    def _note(self, damage: Damaged) -> None:
        self._damage = self._damage or damage

    def _advance(self, chunks: int) -> None:
        disk = self._restore.disk
        self._done_bytes = min(self._done_bytes + chunks * disk.chunk_bytes, disk.data_bytes)
        self._progress("restoring", self._done_bytes, disk.data_bytes)
        if time.monotonic() > self._report_s:
            self._report_s = time.monotonic() + REPORT_S
            self._save(self._damage.in_full if self._damage else "")
            self._poll()

    def _save(self, error: str) -> None:
        done_bytes = max(self._done_bytes, self._restore.state.done_bytes)
        state = msgspec.structs.replace(self._restore.state, done_bytes=done_bytes, error=error)
        save(self._blobs, msgspec.structs.replace(self._restore, state=state))

    def _poll(self) -> None:
        """Raise `_Unneeded` if the image was deleted, and no other image needs its data."""
        began_s = time.monotonic()
        if began_s < self._poll_s:
            return
        if any(image.blob == self._restore.blob for image in Catalogue(self._blobs).all()):
            self._writers = None
        elif not self._is_needed():
            raise _Unneeded
        self._poll_s = began_s + CHECK_PAUSE_FACTOR * (time.monotonic() - began_s)

    def _is_needed(self) -> bool:
        """Whether a live version lacks a chunk of the backup, or somebody may be making one that does."""
        blobs = self._blobs
        writers = _writers(blobs)
        self._writers = writers if self._writers is None else self._writers & writers
        if self._writers:
            return True
        reach = Traversal(blobs)
        keys = (ChunkRef.unpack(entry).key for entries in reach.walk(compare=True) for entry in entries)
        missing: set[str] = set()
        try:
            while batch := {*islice(keys, ASKED_MAX)}:
                missing |= self._missing(batch)
                if len(missing) > MISSING_MAX:
                    return True
            branches = [key for key in reach.records if key.startswith(f"blobs/{self._restore.graft}/")]
            if len(blobs.records.home.has(branches)) < len(branches):
                return True
            return bool(missing) and any(key in missing for key in self._chunks_in_backup(branches))
        except LucError:
            return True

    def _chunks_in_backup(self, branches: Collection[str]) -> Iterator[str]:
        """The keys of all chunks that readers can get from the backup, including the graft's nodes."""
        graft, shelf = self._restore.graft, self._blobs.versions.shelf
        yield from (shelf.chunk(graft, number) for number in versions_in(branches).get(graft, ()))
        with Repository.open(self._targets.find(self._restore.place)) as repository:
            yield from (ref_of(entry).key for _, entry in repository.pages.chunks(self._restore.disk))


def _writers(blobs: Blobs) -> set[str]:
    intents = intents_in(blobs.records.home)
    return {name for name, intent in intents.items() if intent.alive(blobs.node) is not False}


def release(restore: Restore, target: Target) -> None:
    """Let prunes delete what only this restore needed."""
    try:
        if restore.session:
            with Repository.open(target) as repository:
                repository.sessions.end(restore.session)
    except LucError as error:
        log.warning("the target keeps data until a prune abandons %s: %s", restore.session, error.message)
