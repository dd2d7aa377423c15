"""Empties the store of a host that leaves: copies its data to the other stores, and verifies it there."""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator
from contextlib import suppress

from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.chunks import ChunkRef, check_packed
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.maintenance.repair import LOST_MAX, hand_records_over
from lucos.images.blobs.providers import PREFIXES, TRASH, Providers
from lucos.images.stores.base import ChunkStore, NoObject, StoreAway, StoreFailed, keys_in
from lucos.images.stores.outages import outage_attempts

BATCH = 32
"""Chunks between two reports of progress."""
_FOLDERS = 256

log = logging.getLogger("lucos.images")


def evacuate(blobs: Blobs, store: ChunkStore) -> Iterator[int]:
    """Yield the percentage done. Once this has ended, `store` may be deleted. Raises `StoreFailed`.

    The store must accept no more chunks. All its chunks count as needed, also those in the trash: a write
    that is under way may yet publish them, and a damaged tree may hide them. Only an unreadable chunk that
    no image refers to is left behind.
    """
    hand_records_over(blobs, store)
    unreadable: dict[str, str] = {}
    for number in range(_FOLDERS):
        done_pct = 100 * number // _FOLDERS
        listed = (key for prefix in PREFIXES for key in keys_in(store, f"{prefix}chunks/{number:02x}/"))
        keys = sorted({key.removeprefix(TRASH) for key in listed})
        for at in range(0, len(keys), BATCH):
            unreadable |= yield from _retry_move(blobs.providers, store, keys[at : at + BATCH], done_pct)
            if len(unreadable) > LOST_MAX:
                raise _refusal(*unreadable.popitem())
            yield done_pct
    for entries in Traversal(blobs).walk() if unreadable else ():
        for entry in entries:
            if (key := ChunkRef.unpack(entry).key) in unreadable:
                raise _refusal(key, unreadable[key])
        yield 99


def _refusal(key: str, why: str) -> StoreFailed:
    hint = "luc image verify names damaged images; luc image rm and luc image gc remove them"
    return StoreFailed(f"the only copy of {key} is unreadable: {why}", hint=hint)


def _retry_move(
    providers: Providers, store: ChunkStore, keys: list[str], done_pct: int
) -> Generator[int, None, dict[str, str]]:
    """Yields between attempts, so that the hand-over can be cancelled."""
    attempts = iter(outage_attempts())
    while True:
        try:
            return _move(providers, store, keys)
        except StoreAway as error:
            log.warning("the hand-over of images waits: %s", error.message)
            if next(attempts, None) is None:
                raise
        yield done_pct


def _move(providers: Providers, store: ChunkStore, keys: list[str]) -> dict[str, str]:
    """Returns the error for each chunk that has no readable copy."""
    chunks, unreadable = [], {}
    for key, copies in providers.count_copies(keys).items():
        if copies >= providers.settings.replicas:
            continue
        try:
            chunks.append((ChunkRef.of(key), _read(store, key)))
        except NoObject:  # garbage collection has deleted it
            pass
        except (StoreFailed, ValueError) as error:
            if not copies:
                unreadable[key] = str(error)
    if chunks:
        providers.store(chunks)
        for key, copies in providers.count_copies([ref.key for ref, _ in chunks]).items():
            if copies < providers.quorum:
                hint = "luc doctor --all checks the other hosts"
                kind = StoreAway if any(each.silent for each in providers.all) else StoreFailed
                raise kind(f"a new copy of {key} cannot be read back", hint=hint)
    return unreadable


def _read(store: ChunkStore, key: str) -> bytes:
    for prefix in PREFIXES:
        with suppress(NoObject):
            data = store.get(prefix + key)
            check_packed(ChunkRef.of(key), data)
            return data
    raise NoObject(key)
