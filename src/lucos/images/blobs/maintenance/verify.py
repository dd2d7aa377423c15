"""Verification: reads back all that images refer to, at every provider, and names what is damaged."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from threading import Lock

import msgspec

from lucos.common.errors import Refused
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import ChunkRef, check_packed
from lucos.images.blobs.headers import Version, version_key, versions_in
from lucos.images.blobs.maintenance.bloom import ChunkFilter
from lucos.images.blobs.maintenance.listing import listed_batches
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.providers import Provider
from lucos.images.blobs.tree import NOTHING, Tree, children, place
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed, keys_in
from lucos.images.stores.media_errors import media_error
from lucos.images.stores.outages import Started, retried

READS = 16
ASKED_MAX = 256
"""Chunks that a store is asked for at once; a hard disk has to answer within seconds."""


class Damage(msgspec.Struct, frozen=True):
    """A damaged object at `provider`, or a missing object if `provider` is empty.

    `lost` means that no intact copy exists. `images` are the affected versions, as `NAME@7`.
    """

    key: str
    provider: str
    problem: str
    lost: bool
    images: tuple[str, ...] = ()


class Verified(msgspec.Struct, frozen=True):
    """How much was read, and what is wrong with it. `away` are providers that did not answer."""

    objects: int
    size_bytes: int
    damages: tuple[Damage, ...]
    away: tuple[str, ...]


class _Stored(Traversal):
    """Skips the versions whose data is in a backup."""

    def visit(self, version: Version, before: Version | None = None) -> Iterator[set[bytes]]:
        return iter(()) if self._blobs.is_in_backup(version) else super().visit(version, before)


def verify(blobs: Blobs, progress: Callable[[int], None] = lambda _: None) -> Verified:
    """Read every chunk and record that images refer to, each of its copies. `progress` gets the bytes.

    It keeps no list of the chunks that are whole: stores list theirs, and a Bloom filter tells which to read.
    """
    with suppress(StoreFailed):  # named below
        if blobs.awaits_restore():
            text = "a backup is being restored, and what it has yet to bring would count as lost"
            raise Refused(text, hint="try again when its data is in the store, or its VE is deleted")
    everywhere = blobs.records.everywhere
    lists = blobs.providers.each(everywhere, lambda provider: versions_in(keys_in(provider.store, "blobs/")))
    reach, used = _Stored(blobs, skip_broken=True), ChunkFilter()
    for entries in reach.walk():
        used.add(entries)
    if blobs.records.apart:
        numbers = {blob: reach.found.get(blob, []) for blob in reach.live}
    else:
        # Numbers have no gaps: what is missing below the latest was lost.
        known = [found for found in lists.values() if isinstance(found, dict)]
        latest = {blob: max(max(found.get(blob, [0])) for found in known) for blob in reach.live}
        numbers = {blob: [*range(1, last + 1)] for blob, last in latest.items()}
    records = reach.records | {version_key(blob, each) for blob, found in numbers.items() for each in found}
    check = _Check(blobs)
    check.away = {it.store.name for it, found in lists.items() if isinstance(found, StoreAway)}
    check.read(records, used, progress)
    check.judge_records(records)
    leaves = _Stored(blobs, skip_broken=True).walk(compare=True)
    keys = (ChunkRef.unpack(entry).key for entries in leaves for entry in entries)
    while batch := {*islice(keys, ASKED_MAX)}:
        check.judge_chunks(batch)
    concerned = _concerned(blobs, numbers, {key for key, *_ in check.damages}) if check.damages else {}
    damages = (Damage(*each, tuple(concerned.get(each[0], ()))) for each in sorted(check.damages))
    away = tuple(provider.store.name for provider in everywhere if provider.store.name in check.away)
    return Verified(check.objects, check.size_bytes, tuple(damages), away)


class _Check:
    """What was found so far. Providers are known by their names."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self.objects = self.size_bytes = 0
        self.away: set[str] = set()
        self.damages: set[tuple[str, str, str, bool]] = set()
        """The damage found, as tuples of the first four fields of `Damage`."""
        self._wrong: defaultdict[str, dict[str, str]] = defaultdict(dict)
        """Key -> provider -> problem."""
        self._records: dict[str, set[str]] = {}
        """Provider -> the records that it has."""
        self._lock = Lock()

    def read(self, records: set[str], used: ChunkFilter, progress: Callable[[int], None]) -> None:
        def read_all(provider: Provider, keys: list[str]) -> None:
            reads: deque[Started[None]] = deque()
            for key in keys:
                reads.append(Started(self._blobs.threads, partial(self._read, provider, key)))
                if len(reads) > READS:
                    reads.popleft().result()
                    progress(self.size_bytes)
            for each in reads:
                each.result()

        def read(provider: Provider) -> None:
            store = provider.store
            self._records[store.name] = set()
            read_all(provider, [key for key in retried(keys_in)(store, "blobs/") if key in records])
            for batch in listed_batches(store, "chunks/", used.__contains__):
                read_all(provider, [entry.key for entry in batch])

        results = self._blobs.providers.each(
            (it for it in self._blobs.records.everywhere if it.store.name not in self.away), read
        )
        self.away |= {provider.store.name for provider, failure in results.items() if failure}

    def judge_records(self, keys: set[str]) -> None:
        home = self._blobs.records.home.name
        for key in keys:
            holders = {name for name, there in self._records.items() if key in there}
            self._judge(key, holders)
            if holders and home not in holders | self.away and key not in self._wrong:
                self.damages.add((key, home, "it is missing", False))

    def judge_chunks(self, keys: set[str]) -> None:
        providers = self._blobs.providers
        asked = [provider for provider in providers.all if provider.store.name not in self.away]
        answers = providers.each(asked, lambda provider: retried(provider.store.has)(keys))
        found = {provider.store.name: there for provider, there in answers.items() if isinstance(there, set)}
        self.away |= {provider.store.name for provider in asked} - found.keys()
        for key in keys:
            self._judge(key, {name for name, there in found.items() if key in there})

    def _judge(self, key: str, holders: set[str]) -> None:
        wrong = self._wrong.get(key, {})
        lost = not holders - wrong.keys()
        self.damages.update((key, name, problem, lost) for name, problem in wrong.items())
        if lost and not wrong:
            self.damages.add((key, "", "it is missing", True))

    def _read(self, provider: Provider, key: str) -> None:
        store = provider.store
        try:
            data = store.get(key)
        except NoObject:
            return
        except StoreFailed as error:
            if not (why := media_error(error)):
                raise
            self._note_wrong(provider, key, why)
            return
        with self._lock:
            self.objects += 1
            self.size_bytes += len(data)
            if key.startswith("blobs/"):
                self._records[store.name].add(key)
        try:
            check_object(self._blobs, key, data)
        except ValueError as error:
            self._note_wrong(provider, key, str(error))

    def _note_wrong(self, provider: Provider, key: str, problem: str) -> None:
        with self._lock:
            self._wrong[key][provider.store.name] = problem
        if key.startswith("chunks/"):
            provider.report_damage(key)


def check_object(blobs: Blobs, key: str, data: bytes) -> None:
    """Raises `ValueError` when `data` is not what belongs under `key`, a chunk's or a version's."""
    if key.startswith("chunks/"):
        check_packed(ChunkRef.of(key), data)
    else:
        blobs.versions.shelf.check(key, data)


def _concerned(blobs: Blobs, numbers: dict[str, list[int]], wrong: set[str]) -> dict[str, list[str]]:
    """For each damaged object, the versions that refer to it."""
    below: dict[bytes, frozenset[str]] = {NOTHING: frozenset()}

    def search(tree: Tree, pointer: bytes, level: int) -> frozenset[str]:
        if pointer not in below:
            home = place(pointer)
            found = {version_key(home.blob, home.number)} & wrong
            try:
                inside = children(tree.load, pointer, level)
            except StoreFailed:
                inside = []
            if level:
                found.update(*(search(tree, child, level - 1) for child in inside))
            else:
                found |= {ChunkRef.unpack(entry).key for entry in inside if any(entry)} & wrong
            below[pointer] = frozenset(found)
        return below[pointer]

    concerned: dict[str, list[str]] = {}
    names: dict[str, list[str]] = {}
    for image in Catalogue(blobs).all():
        for blob in (image.blob, *image.parts.values()):
            names.setdefault(blob, []).append(image.name)
    for blob in sorted(numbers, key=lambda blob: names.get(blob, [blob])):
        for number in numbers[blob]:
            key = version_key(blob, number)
            found = {key} & wrong
            try:
                version = blobs.versions.header(blob, number)
                if version.dropped:
                    continue
                tree = blobs.versions.tree(version)
                found |= search(tree, tree.root, tree.level)
            except (NoObject, StoreFailed):
                found.add(key)
            for each in found:
                concerned.setdefault(each, []).extend(f"{name}@{number}" for name in names.get(blob, [blob]))
    return concerned
