"""Garbage collection: frees data that no image refers to, while other processes write.

Unreferenced objects are first moved to `trash/`, where readers still find them. Any writer that saw such a
chunk before the move already had an intent. Once those intents are gone, their versions are published.
Objects that are referenced after all move back, and the rest are deleted. If such writers are still active,
the next run does this.

A Bloom filter tracks the used chunks, so a few unused ones survive until a later run.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import groupby
from math import inf
from threading import Event
from typing import NamedTuple

import msgspec

from lucos.common.errors import Refused
from lucos.images.blobs.blobs import DRAFTS, Blobs
from lucos.images.blobs.forgotten import FORGOTTEN, drop_forgotten
from lucos.images.blobs.headers import version_key
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.intents import SILENCE_MAX_S, Intent, intents_in
from lucos.images.blobs.maintenance.bloom import ChunkFilter
from lucos.images.blobs.maintenance.listing import listed_batches
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.maintenance.repair import drop_stale_copies
from lucos.images.blobs.providers import TRASH, Provider
from lucos.images.stores.base import ChunkStore, NoObject, RecordLister, StoreFailed, objects_in
from lucos.model.ready import ready

LOST_S = 2 * SILENCE_MAX_S
"""Silence after which another host's intent counts as dead."""
DRAFT_KEPT_S = 86_400.0
"""How long the data of an interrupted upload waits for a retry. Its source still has that data."""

RANGES_MAX = 8192
"""Limit on the ranges of unused versions in a record; the longest are kept."""

BLOB_KINDS = ("blobs", "tags", "labels", "nvram", "forgotten")
"""The records that belong to a blob, by the first part of their keys."""

Range = tuple[str, int, int]
"""Versions of a blob: the first number and the last."""

_running: set[str] = set()
"""The collections of this process."""


class Collected(msgspec.Struct, frozen=True):
    """What a garbage collection deleted. The next run must wait for the writers in `waiting_for`."""

    objects: int
    size_bytes: int
    waiting_for: tuple[Intent, ...] = ()


@ready
class _Record(msgspec.Struct):
    """The record `collections/NUMBER` of one garbage collection.

    Once `done`, `waiting` has the intents that started before its last move, with the time each was first
    seen, also under the name of its last renewal.
    `unused` are the dropped versions that were unreferenced then; they are deleted with the trash.
    `took_s` is the duration of the last full scan, and `chunks` its estimate of the used chunks.
    """

    by: Intent
    name: str = ""
    done: bool = False
    waiting: dict[str, float] = {}
    took_s: float = 0.0
    unused: list[Range] = []
    chunks: int = 0


class LastCollection(NamedTuple):
    """The last garbage collection; number 0 for none. `complete`: it finished, and deferred nothing."""

    number: int
    complete: bool
    took_s: float


def collect(blobs: Blobs) -> Collected:
    """Delete what no name, pin or living writer needs. Raises `Refused` while another collection runs."""
    name = uuid.uuid4().hex
    _running.add(name)
    # On a full drive, even renames need some free space.
    blobs.providers.release_reserve()
    try:
        return _Collection(blobs, name).run()
    except BaseException:
        _running.discard(name)
        with suppress(StoreFailed):  # the disk service of this host does it later
            clear_dead(blobs)
        raise
    finally:
        _running.discard(name)
        blobs.providers.keep_reserve()


def last_collection(blobs: Blobs) -> LastCollection:
    keys, record = _last(blobs.records.home)
    return LastCollection(_number(keys), record.done and not record.waiting, record.took_s)


def collecting_host(stored: bytes) -> str:
    """The host that others wait for, according to the stored record of a collection; "" if none."""
    record = msgspec.json.decode(stored, type=_Record)
    return record.by.where if record.by.space and not record.done else ""


def clear_dead(blobs: Blobs, removed: str = "") -> None:
    """End the intents and the collection of this host's dead processes, and of a host that was `removed`.

    Other hosts cannot know that these are over, and would wait for a day.
    """
    home = blobs.records.home

    def dead(process: Intent) -> bool:
        alive = process.alive(blobs.node)
        return alive is False or (alive is None and bool(removed) and process.where == removed)

    if over := [f"intents/{name}" for name, intent in intents_in(home).items() if dead(intent)]:
        home.delete(over)
    keys, record = _last(home)
    if not record.done and record.by.space and (dead(record.by) or not _runs(record, blobs.node)):
        # No namespace and an old start time: earlier releases treat that as dead, too.
        record.by = msgspec.structs.replace(record.by, space="", started_s=0.0)
        home.put([(keys[-1], msgspec.json.encode(record))])


def forget_drafts(blobs: Blobs, age_s: float = -inf) -> None:
    """Release the data of interrupted uploads. A running upload has its intent."""
    drafts = objects_in(blobs.records.home, DRAFTS)
    if old := [key for key, written_s in drafts.items() if time.time() - float(written_s) > age_s]:
        blobs.records.home.delete(old)


class _Collection:
    def __init__(self, blobs: Blobs, name: str) -> None:
        self._blobs = blobs
        self._name = name
        self._home = blobs.records.home
        self._node = blobs.node
        self._reach = Traversal(blobs)
        self._deleted: list[tuple[int, int]] = []
        """How many objects, and how many bytes; from several threads."""

    def run(self) -> Collected:
        key, before = self._begin()
        # The last moves of a crashed run are unknown, so all current writers count then.
        waiting = self._writers(before.waiting if before.done else None, before.waiting)
        began_s, took_s, unused = time.monotonic(), before.took_s, before.unused
        chunks = before.chunks
        if not waiting:
            forget_drafts(self._blobs, DRAFT_KEPT_S)
            for blob in {*map(_blob, _keys(self._home, FORGOTTEN))}:
                drop_forgotten(self._blobs, blob)
            used = ChunkFilter(chunks)
            self._settle(used)
            # With continuous writers, no run gets to strip the versions that it found itself.
            self._strip(unused)
            dropped = self._reach.dropped
            self._move(used)
            waiting = self._writers(None, before.waiting)
            self._settle(used, delete=not waiting)
            unused = _ranges(dropped & self._unused())
            if not waiting:
                self._strip(unused)
                unused = []
            took_s, chunks = time.monotonic() - began_s, used.chunks
        self._drop_stale_ends()
        if self._blobs.records.apart:
            self._blobs.providers.each(self._blobs.providers.all, partial(drop_stale_copies, self._home))
        since_s = {
            key: since_s
            for name, (intent, since_s) in waiting.items()
            for key in (name, _renewal(name, intent))
        }
        own = Intent.own(self._node)
        record = _Record(
            own,
            self._name,
            done=True,
            waiting=since_s,
            took_s=took_s,
            unused=unused[:RANGES_MAX],
            chunks=chunks,
        )
        self._home.put([(key, msgspec.json.encode(record))])
        writers = tuple(intent for intent, _ in waiting.values())
        return Collected(
            sum(batch[0] for batch in self._deleted), sum(batch[1] for batch in self._deleted), writers
        )

    def _begin(self) -> tuple[str, _Record]:
        """Take the next number; its key, and the record of the collection before."""
        keys, before = _last(self._home)
        if not before.done and _runs(before, self._node):
            host = before.by.where
            raise Refused(
                f"process {before.by.pid} of {host} is collecting",
                hint=f"try again later; if {host} is down, start it, or luc host rm {host}",
            )
        key = f"collections/{_number(keys) + 1:08d}"
        record = _Record(
            Intent.own(self._node),
            self._name,
            waiting=before.waiting,
            took_s=before.took_s,
            chunks=before.chunks,
        )
        created = self._home.create(key, msgspec.json.encode(record))
        # The highest number always stays, so that a late process finds it.
        if not created or [entry.key for entry in self._home.list("collections/")][-1] != key:
            self._home.delete([key] if created else [])
            raise Refused("another collection began just now", hint="try again later")
        self._home.delete(keys)
        return key, before

    def _writers(
        self, which: Container[str] | None, known: Mapping[str, float]
    ) -> dict[str, tuple[Intent, float]]:
        """The live intents among `which` (None: all), and when each was first seen. Deletes dead ones."""
        found = {}
        now_s = time.time()
        for name, intent in intents_in(self._home).items():
            alive, since_s = intent.alive(self._node), known.get(_renewal(name, intent), now_s)
            if alive is False or (alive is None and now_s - since_s > LOST_S):
                self._home.delete([f"intents/{name}"])
            elif which is None or name in which:
                found[name] = intent, since_s
        return found

    def _move(self, used: ChunkFilter) -> None:
        """Move unreferenced objects to the trash."""
        reach, versions = self._reach, self._blobs.versions
        records = []
        for kind in BLOB_KINDS:
            for key in _keys(self._home, f"{kind}/"):
                blob = _blob(key)
                new = blob not in reach.found and self._home.has([version_key(blob, 1)])
                if new or blob in reach.live:
                    continue
                if key not in reach.records:
                    records.append(key)
                    continue
                # Others refer to nodes in it: those stay, but nobody can open it any more.
                version = versions.header(blob, int(key[-8:]))
                if not version.dropped:
                    self._blobs.records.put(TRASH + key, self._home.get(key))
                    versions.mark(version, dropped=True)

        def move(provider: Provider) -> None:
            # A boot profile (see `mirrors.boot_profile`) is kept by the version with the tree's root.
            learnt = (entry.key for entry in provider.store.list("learnt/"))
            provider.store.delete(
                [key for key in learnt if f"blobs/{key.removeprefix('learnt/')}" not in reach.records]
            )
            self._rename(provider.store, ((key, TRASH + key) for key in records))
            for batch in listed_batches(provider.store, "chunks/", lambda key: key not in used):
                self._rename(provider.store, ((entry.key, TRASH + entry.key) for entry in batch))

        self._everywhere(move)

    def _settle(self, used: ChunkFilter, *, delete: bool = True) -> None:
        """Add to the `used` chunks; take back from the trash what is referred to, and delete the rest."""
        reach = self._reach
        revived = Event()

        def grow() -> None:
            for entries in reach.walk():
                used.add(entries)

        def needed(key: str) -> bool:
            name = key.removeprefix(TRASH)
            return name in reach.records or name in used

        def revive(provider: Provider) -> None:
            for batch in listed_batches(
                provider.store, TRASH, lambda key: _blob(key.removeprefix(TRASH)) in reach.live
            ):
                revived.set()
                self._rename(provider.store, ((key, key.removeprefix(TRASH)) for key, _ in batch))

        def settle(provider: Provider) -> None:
            store = provider.store
            for batch in listed_batches(store, TRASH, lambda key: delete or needed(key)):
                left = {key.removeprefix(TRASH): size_bytes for key, size_bytes in batch}
                keep = {key for key in left if needed(key)}
                there = store.has(keep) if keep else set()
                chunks = {key for key in there if key.startswith("chunks/")}
                back = keep - (there - chunks) - intact(store, chunks)
                self._rename(store, ((TRASH + key, key) for key in back))
                if delete:
                    store.delete(TRASH + key for key in left if key not in back)
                    gone = [size_bytes for key, size_bytes in left.items() if key not in keep]
                    self._deleted.append((len(gone), sum(gone)))

        grow()
        self._everywhere(revive)
        if revived.is_set():
            grow()
        self._everywhere(settle)

    def _unused(self) -> set[tuple[str, int]]:
        """The versions that were dropped, and to whose nodes no other version refers."""
        reach = self._reach
        return {version for version in reach.dropped if version_key(*version) not in reach.records}

    def _strip(self, ranges: Iterable[Range]) -> None:
        """Free the space of the versions in `ranges` that are still unused.

        All writers that started before these were found must have finished, or one might reuse a number.
        """
        versions, unused = self._blobs.versions, self._unused()
        for blob, first, last in ranges:
            for number in range(first, last + 1):
                if (blob, number) in unused:
                    with suppress(NoObject):
                        if (version := versions.header(blob, number)).dropped:
                            versions.shelf.strip(version)

    def _drop_stale_ends(self) -> None:
        """Delete each `ended/DISK` that no `lives/` names, as a late `Generations.end` leaves it."""
        records, home = self._blobs.records, self._home
        ends: set[str] = set()
        # In this order: a disk is named before it ends.
        self._everywhere(lambda place: ends.update([entry.key for entry in place.store.list("ended/")]))
        with records.surely():
            stale = ends and ends - self._ends_of_writers()
            values = _read(home, stale)
        if not stale:
            return
        records.delete(stale)
        for key in values.keys() & self._ends_of_writers():  # it has just become the writer again
            records.create(key, values[key])

    def _ends_of_writers(self) -> set[str]:
        generations = objects_in(self._home, "lives/")
        return {"ended/" + life.decode().partition(" ")[0] for life in generations.values()}

    def _everywhere(self, work: Callable[[Provider], None]) -> None:
        """Run `work` at all providers. Only the home's failure is raised; a later run covers the others."""
        places = self._blobs.records.everywhere
        failure = self._blobs.providers.each(places, work)[places[0]]
        if isinstance(failure, StoreFailed):
            raise failure

    def _rename(self, store: ChunkStore, moves: Iterable[tuple[str, str]]) -> None:
        def rename(move: tuple[str, str]) -> None:
            with suppress(NoObject):
                store.rename(*move)

        self._blobs.spread(rename, moves)


def _renewal(name: str, intent: Intent) -> str:
    return f"{name}@{intent.renewed_s}" if intent.renewed_s else name


def _keys(home: ChunkStore, prefix: str) -> Iterable[str]:
    """List keys lazily, as there may be years of tombstones, unless the home has only small records."""
    return home.list_keys(prefix) if isinstance(home, RecordLister) else (key for key, _ in home.list(prefix))


def _ranges(versions: Iterable[tuple[str, int]]) -> list[Range]:
    """Merge consecutive versions into ranges, the longest first."""
    ranges = []
    for (blob, _), run in groupby(enumerate(sorted(versions)), lambda at: (at[1][0], at[1][1] - at[0])):
        numbers = [number for _, (_, number) in run]
        ranges.append((blob, numbers[0], numbers[-1]))
    return sorted(ranges, key=lambda each: each[1] - each[2])


def _last(home: ChunkStore) -> tuple[list[str], _Record]:
    """The keys of all collections, and the record of the last."""
    keys = [entry.key for entry in home.list("collections/")]
    if keys:
        with suppress(NoObject):  # a later one deleted it, which `_begin` finds
            return keys, msgspec.json.decode(home.get(keys[-1]), type=_Record)
    return keys, _Record(Intent.own(), done=True)


def _read(home: ChunkStore, keys: Iterable[str]) -> dict[str, bytes]:
    """Read the records with these keys, skipping missing ones."""
    found = {}
    for key in keys:
        with suppress(NoObject):
            found[key] = home.get(key)
    return found


def _number(keys: list[str]) -> int:
    return int(keys[-1].rpartition("/")[2]) if keys else 0


def _runs(record: _Record, node: str) -> bool:
    alive = record.by.alive(node)
    if alive is None:
        return time.time() - record.by.started_s < LOST_S
    # One of this process may have failed without being able to say so.
    return alive and (record.by.pid != os.getpid() or record.name in _running)


def _blob(key: str) -> str:
    """The blob a record belongs to; empty for chunks."""
    kind, _, rest = key.partition("/")
    return rest.partition("/")[0] if kind in BLOB_KINDS else ""
