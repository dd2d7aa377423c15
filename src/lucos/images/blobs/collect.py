"""Garbage collection: frees data that no image refers to, while other processes write.

What is unreferenced is first moved to `trash/`, where readers still find it. Whoever looked before that
whether a chunk exists had an intent by then. Once all those intents are gone, all that came of them is
published: what turned out to be needed moves back, the rest is deleted. While some still write, that is left
to the next collection.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress

import msgspec

from lucos.errors import Refused
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.headers import Version, version_key
from lucos.images.blobs.intents import WRITE_MAX_S, Intent, intents_in
from lucos.images.blobs.providers import TRASH, Provider
from lucos.images.blobs.reach import Reach
from lucos.images.stores.base import ChunkStore, NoObject, StoreFailed
from lucos.model.ready import ready

LOST_S = 2 * WRITE_MAX_S
"""A writer of another machine whose intent was seen for so long is taken for lost. No clock decides more."""

_running: set[str] = set()
"""The collections of this process."""


class Collected(msgspec.Struct, frozen=True):
    """What a collection deleted. `waiting_for` are writers whose end the next one has to await."""

    objects: int
    size_bytes: int
    waiting_for: tuple[Intent, ...] = ()


@ready
class _Record(msgspec.Struct):
    """`collections/NUMBER`: who collects.

    Once it is done, `waiting` are the intents that began before its last move, and since when they are known.
    """

    by: Intent
    name: str = ""
    done: bool = False
    waiting: dict[str, float] = {}


def collect(blobs: Blobs) -> Collected:
    """Delete what no name, pin or living writer needs. Raises `Refused` while another collection runs."""
    name = uuid.uuid4().hex
    _running.add(name)
    # On a full disk even moving things away needs some room.
    blobs.providers.release_reserve()
    try:
        return _Collection(blobs, name).run()
    finally:
        blobs.providers.keep_reserve()
        _running.discard(name)


class _Collection:
    def __init__(self, blobs: Blobs, name: str) -> None:
        self._blobs = blobs
        self._name = name
        self._home = blobs.records.home
        self._reach = Reach(blobs)
        self._deleted: list[int] = []

    def run(self) -> Collected:
        key, before = self._begin()
        # What a collection that died moved last is not known: then everybody who writes now counts.
        waiting = self._writers(before.waiting if before.done else None, before.waiting)
        if not waiting:
            self._settle()
            dropped = self._reach.dropped
            self._move()
            waiting = self._writers(None, before.waiting)
            self._settle(delete=not waiting)
            if not waiting:
                self._strip(dropped)
        since_s = {name: since_s for name, (_, since_s) in waiting.items()}
        record = _Record(Intent.own(), self._name, done=True, waiting=since_s)
        self._home.put([(key, msgspec.json.encode(record))])
        writers = tuple(intent for intent, _ in waiting.values())
        return Collected(len(self._deleted), sum(self._deleted), writers)

    def _begin(self) -> tuple[str, _Record]:
        """Take the next number; its key, and the record of the collection before."""
        before = _Record(Intent.own(), done=True)
        keys = [entry.key for entry in self._home.list("collections/")]
        if keys:
            with suppress(NoObject):  # a later one deleted it: seen below
                before = msgspec.json.decode(self._home.get(keys[-1]), type=_Record)
            if not before.done and _runs(before):
                raise Refused(f"process {before.by.pid} of {before.by.host} is collecting")
        number = int(keys[-1].rpartition("/")[2]) + 1 if keys else 1
        key = f"collections/{number:08d}"
        created = self._home.create(key, msgspec.json.encode(_Record(Intent.own(), self._name)))
        # The highest number always stays, so whoever was late finds it.
        if not created or [entry.key for entry in self._home.list("collections/")][-1] != key:
            self._home.delete([key] if created else [])
            raise Refused("another collection began just now")
        self._home.delete(keys)
        return key, before

    def _writers(
        self, which: Container[str] | None, known: Mapping[str, float]
    ) -> dict[str, tuple[Intent, float]]:
        """The intents of `which` (None: of all) that are not over, and since when they are known."""
        found = {}
        now_s = time.time()
        for name, intent in intents_in(self._home).items():
            alive, since_s = intent.alive(), known.get(name, now_s)
            if alive is False or (alive is None and now_s - since_s > LOST_S):
                self._home.delete([f"intents/{name}"])
            elif which is None or name in which:
                found[name] = intent, since_s
        return found

    def _move(self) -> None:
        """Put out of the way what is not referred to."""
        reach, versions = self._reach, self._blobs.versions
        records = []
        for prefix in ("blobs/", "tags/", "nvram/"):
            for entry in self._home.list(prefix):
                blob = _blob(entry.key)
                new = blob not in reach.found and self._home.has([version_key(blob, 1)])
                if new or blob in reach.live:
                    continue
                if entry.key not in reach.records:
                    records.append(entry.key)
                    continue
                # Others refer to nodes in it: those stay, but nobody can open it any more.
                number = int(entry.key[-8:])
                version = versions.header(blob, number)
                if not version.dropped:
                    self._blobs.records.put(TRASH + entry.key, self._home.get(entry.key))
                    versions.mark(version, dropped=True)

        def move(provider: Provider) -> None:
            # What guests read first (see `mirrors.learning`) is kept by the version that has the tree's root.
            learnt = (entry.key for entry in provider.store.list("learnt/"))
            provider.store.delete(
                [key for key in learnt if f"blobs/{key.removeprefix('learnt/')}" not in reach.records]
            )
            unused = (entry.key for entry in provider.store.list("chunks/") if entry.key not in reach.chunks)
            self._rename(provider.store, ((key, TRASH + key) for key in [*records, *unused]))

        self._everywhere(move)

    def _settle(self, *, delete: bool = True) -> None:
        """Take back from the trash what is referred to, and delete the rest."""
        reach = self._reach
        revived = []

        def revive(provider: Provider) -> None:
            names = [entry.key.removeprefix(TRASH) for entry in provider.store.list(TRASH)]
            back = [(TRASH + name, name) for name in names if _blob(name) in reach.live]
            self._rename(provider.store, back)
            revived.extend(back)

        def settle(provider: Provider) -> None:
            store = provider.store
            left = {entry.key.removeprefix(TRASH): entry.size_bytes for entry in store.list(TRASH)}
            needed = {key for key in left if key in reach.records or key in reach.chunks}
            back = needed - store.has(needed)
            self._rename(store, ((TRASH + key, key) for key in back))
            if delete:
                store.delete(TRASH + key for key in left if key not in back)
                self._deleted += [size_bytes for key, size_bytes in left.items() if key not in needed]

        reach.grow()
        self._everywhere(revive)
        if revived:
            reach.grow()
        self._everywhere(settle)

    def _strip(self, dropped: Iterable[Version]) -> None:
        """Give back the nodes of dropped versions, as far as no other version refers to them."""
        for version in dropped:
            key = version_key(version.blob, version.number)
            if key not in self._reach.records:
                self._blobs.versions.shelf.strip(version)

    def _everywhere(self, work: Callable[[Provider], None]) -> None:
        """Do it at all providers; those other than the home may be away, and have their turn another time."""
        places = self._blobs.records.everywhere
        failure = self._blobs.providers.each(places, work)[places[0]]
        if isinstance(failure, StoreFailed):
            raise failure

    def _rename(self, store: ChunkStore, moves: Iterable[tuple[str, str]]) -> None:
        def rename(move: tuple[str, str]) -> None:
            with suppress(NoObject):
                store.rename(*move)

        self._blobs.spread(rename, moves)


def _runs(record: _Record) -> bool:
    alive = record.by.alive()
    if alive is None:
        return time.time() - record.by.started_s < LOST_S
    # One of this process may have failed without being able to say so.
    return alive and (record.by.pid != os.getpid() or record.name in _running)


def _blob(key: str) -> str:
    """The blob a record belongs to; empty for chunks."""
    kind, _, rest = key.partition("/")
    return rest.partition("/")[0] if kind in ("blobs", "tags", "nvram") else ""
