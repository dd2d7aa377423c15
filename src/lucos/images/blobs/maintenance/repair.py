"""Repair: makes the copies that are missing after a provider was lost, replaced or found to be damaged."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from threading import Lock

import msgspec

from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.headers import Version, pack_header, pack_tombstone, version_key
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.maintenance.verify import ASKED_MAX, Damage, check_object
from lucos.images.blobs.pending import RESTORES
from lucos.images.blobs.providers import PREFIXES, Provider
from lucos.images.stores.base import ChunkStore, NoObject, StoreFailed, StoreFull, keys_in

UNVERSIONED = (
    "names/",
    "pins/",
    "tags/",
    "labels/",
    "forgotten/",
    "lives/",
    "ended/",
    "verdicts/",
    "handovers/",
    "journals/",
    "nvram/",
    RESTORES,
)
# Versions last: a collection deletes blobs that have no name and no pin.
RECORDS = (*UNVERSIONED, "blobs/")
REFILLING = "refilling"
"""A marker in the home store while its records are being restored."""
OWNER = "owner"
"""Key of a separate home store's id. In other stores, it identifies the home whose records they copy."""
LOSS = "loss"
"""A digest of the chunks that the last repair found no copy of. Hosts then search their fetched data."""
LOST_MAX = 10_000
"""Limit on the lost objects that are listed by key."""


class Repaired(msgspec.Struct, frozen=True):
    """How many copies were made, and the objects of which no right copy was found.

    Beyond `LOST_MAX` these are only counted, in `more_lost`. `degraded` chunks still have too few copies.
    """

    records: int
    chunks: int
    lost: tuple[str, ...]
    more_lost: int = 0
    degraded: int = 0


def repair(
    blobs: Blobs, damages: Sequence[Damage] = (), pace: Callable[[int], None] = lambda _: None
) -> Repaired:
    """Give every chunk its replicas again, and every provider its copies of records.

    `damages` are what `verify` found: these copies are replaced by good ones.
    `pace` is called with the size of each chunk that was copied, and may take its time.
    """
    with blobs.intents.held():  # chunks that are copied are not deleted meanwhile
        return _Repair(blobs, pace).run(damages)


def take_in(blobs: Blobs) -> None:
    """Publish the images that the stores have from before they were used with this home."""
    with blobs.intents.held():
        home, *others = blobs.records.everywhere
        _Repair(blobs, lambda _: None).take_in(home, others)


def hand_records_over(blobs: Blobs, leaving: ChunkStore) -> None:
    """Copy a leaving store's records to the home and at least one remaining store. Raises `StoreFailed`."""
    take_in(blobs)
    home, *others = blobs.records.everywhere
    if not leaving.has([OWNER]) or leaving.get(OWNER) != home.store.get(OWNER):
        raise StoreFailed("the images from before it joined could not be published")
    staying = [other for other in others if not other.leaves]
    results = blobs.providers.each(staying, partial(_Repair(blobs, lambda _: None).copy_records, home))
    if (failures := [each for each in results.values() if each]) and len(failures) == len(staying):
        raise failures[0]


def stand_alone(blobs: Blobs, store: ChunkStore) -> None:
    """Copy names and versions into a store that has all chunks, to make it usable standalone."""
    home = blobs.records.home
    for blob, numbers in blobs.versions.shelf.at_home().items():
        known, latest = {*numbers}, blobs.versions.header(blob, numbers[-1])
        # There, numbers have no gaps.
        for number in range(1, latest.number + 1):
            if number in known:
                version = blobs.versions.header(blob, number)
                data = pack_header(version) + _nodes(blobs, version)
            else:
                data = pack_tombstone(msgspec.structs.replace(latest, number=number))
            store.put([(version_key(blob, number), data)])
    for prefix in UNVERSIONED:
        store.put([(entry.key, home.get(entry.key)) for entry in home.list(prefix)])


def _nodes(blobs: Blobs, version: Version) -> bytes:
    """The nodes that are new in a version, whose home has small records."""
    if version.nodes == digest(b""):
        return b""
    try:
        return blobs.providers.read_part(ChunkRef(version.nodes, 0), 0, None, bytes)
    except StoreFailed:
        if version.dropped:  # nobody refers to them
            return b""
        raise


def drop_stale_copies(home: ChunkStore, other: Provider) -> None:
    """Delete a store's copies of the records, except versions, that were deleted while it was away."""
    if home.has([OWNER, REFILLING]) == {OWNER} and _belongs(other, home.get(OWNER)):
        for prefix in (*UNVERSIONED, "witnesses/"):
            copies = {entry.key for entry in other.store.list(prefix)}  # first, as in a repair
            if copies:
                other.store.delete(copies.difference(keys_in(home, prefix)))


def _belongs(other: Provider, owner: bytes) -> bool:
    return bool(other.store.has([OWNER])) and other.store.get(OWNER) == owner


class _Repair:
    def __init__(self, blobs: Blobs, pace: Callable[[int], None]) -> None:
        self._blobs = blobs
        self._pace = pace
        self._providers = blobs.providers
        self._records = self._chunks = self._more_lost = self._degraded = 0
        self._lost: set[str] = set()
        self._lock = Lock()

    def run(self, damages: Sequence[Damage]) -> Repaired:
        home, *others = self._blobs.records.everywhere
        if self._blobs.records.apart:
            self.take_in(home, others)
        else:
            self.refill(home, others)
        for provider in (home, *others):
            name = provider.store.name
            self._replace(provider, [damage.key for damage in damages if damage.provider == name])
        if self._blobs.records.copied:
            self._providers.each(others, partial(self.copy_records, home))
        for provider in self._providers.all:
            provider.full = False  # space may have been freed since
        leaves = Traversal(self._blobs, skip_broken=True).walk(compare=True)
        keys = (ChunkRef.unpack(entry).key for entries in leaves for entry in entries)
        while batch := {*islice(keys, ASKED_MAX)}:
            self._copy_chunks(batch - self._lost)
        with suppress(StoreFull):
            if self._lost:
                home.store.put([(LOSS, digest("".join(sorted(self._lost)).encode()))])
            else:
                home.store.delete([LOSS])
        return Repaired(
            self._records, self._chunks, tuple(sorted(self._lost)), self._more_lost, self._degraded
        )

    def refill(self, home: Provider, others: list[Provider]) -> None:
        """Bring back versions that the home lost and, when it is empty, all records."""
        present = {entry.key for prefix in RECORDS for entry in home.store.list(prefix)}
        empty = not present or bool(home.store.has([REFILLING]))
        if empty:
            home.store.put([(REFILLING, b"")])
        blobs = {key.split("/")[1] for key in present if key.startswith("blobs/")}

        def refill(other: Provider) -> None:
            for prefix in RECORDS if empty else ("blobs/",):
                # A blob unknown to the home was deleted while the other store was unreachable.
                keys = (entry.key for entry in other.store.list(prefix) if entry.key not in present)
                self._restore(other, (key for key in keys if empty or key.split("/")[1] in blobs))

        self._providers.each(others, refill)
        if empty:
            home.store.delete([REFILLING])

    def take_in(self, home: Provider, others: list[Provider]) -> None:
        """Import the records of stores that were used standalone, or with another home."""
        home.store.create(OWNER, uuid.uuid4().hex.encode())
        owner = home.store.get(OWNER)

        def take(other: Provider) -> None:
            if not _belongs(other, owner):
                for prefix in RECORDS:
                    self._restore(other, (entry.key for entry in other.store.list(prefix)))
                other.store.put([(OWNER, owner)])

        self._providers.each(others, take)

    def _restore(self, other: Provider, keys: Iterable[str]) -> None:
        for key in keys:
            with suppress(NoObject, ValueError):  # another one may have it right
                self._records += self._blobs.versions.shelf.restore(key, other.store.get(key))

    def _replace(self, provider: Provider, wrong: Iterable[str]) -> None:
        """Overwrite damaged copies. One without a good copy stays, as a read error may be transient."""
        for key in wrong:
            data = self._right(key)
            if data is None:
                self._note_lost(key)
            else:
                provider.store.put([(key, data)])
                self._chunks += key.startswith("chunks/")
                self._records += not key.startswith("chunks/")

    def copy_records(self, home: Provider, other: Provider) -> None:
        """Synchronise another provider's records with the home's."""
        if self._blobs.records.apart and not _belongs(other, home.store.get(OWNER)):
            return  # it came just now, and may have some of its own
        for prefix in RECORDS:
            # The copies first: what is published meanwhile is at home before.
            copies = {entry.key: entry.size_bytes for entry in other.store.list(prefix)}
            present = {entry.key: entry.size_bytes for entry in home.store.list(prefix)}
            for key, size_bytes in present.items():
                # Names and tags may have changed at the same size; there are few.
                if copies.get(key) != size_bytes or prefix != "blobs/":
                    with suppress(NoObject):  # deleted meanwhile
                        other.store.put([(key, home.store.get(key))])
                        self._records += key not in copies
            # Again: the copy of what was deleted meanwhile may have come after word of that.
            still = {entry.key for entry in home.store.list(prefix)}
            other.store.delete((copies.keys() | present.keys()) - still)

    def _copy_chunks(self, keys: set[str]) -> None:
        """Copy under-replicated chunks, then count again, as a write needs only a quorum."""
        self._blobs.intents.renew()
        if not (before := self._lacking(keys)):
            return
        unnamed = self._more_lost
        takers = {provider for provider in self._providers.all if not (provider.leaves or provider.full)}
        self._blobs.spread(self._copy_chunk, [key for key, had in before.items() if takers - had or not had])
        after = self._lacking({*before})
        self._chunks += sum(key not in after or after[key] > had for key, had in before.items())
        self._degraded += len(after.keys() - self._lost) - (self._more_lost - unnamed)

    def _lacking(self, keys: set[str]) -> dict[str, set[Provider]]:
        """The chunks with too few copies, or all on one site, and their holders that answer."""
        asked = [provider for provider in self._providers.all if not (provider.leaves or provider.silent)]
        answers = self._providers.each(asked, lambda provider: provider.write(lambda store: store.has(keys)))
        found = {provider: there for provider, there in answers.items() if isinstance(there, set)}
        holders = {key: [provider for provider, there in found.items() if key in there] for key in keys}
        return {
            key: {*have}
            for key, have in holders.items()
            if len(have) < self._providers.settings.replicas or self._providers.to_add(have, [*found])
        }

    def _copy_chunk(self, key: str) -> None:
        data = self._right(key)
        if data is None:
            self._note_lost(key)
        else:
            with suppress(StoreFull):  # it counts as degraded
                self._providers.store([(ChunkRef.of(key), data)])
            self._pace(len(data))

    def _note_lost(self, key: str) -> None:
        with self._lock:
            if len(self._lost) < LOST_MAX:
                self._lost.add(key)
            else:
                self._more_lost += 1

    def _right(self, key: str) -> bytes | None:
        """An intact copy of an object from any provider, or None."""
        for prefix in PREFIXES:
            for provider in self._blobs.records.everywhere:
                with suppress(NoObject, StoreFailed, ValueError):
                    data = provider.store.get(prefix + key)
                    check_object(self._blobs, key, data)
                    return data
        return None
