"""Scrubs a host's own store: reads its chunks back slice by slice, and rewrites the damaged ones."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

import msgspec

from lucos.common.plain import counted
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.standby_copies import RATE_BYTES_S
from lucos.images.stores.base import Data, NoObject, StoreFailed
from lucos.images.stores.files import FileStore
from lucos.model.ready import ready

SLICES = 256
"""A store is sliced by the first byte of each chunk's hash."""
INTERVAL_S = 1800.0
"""Interval between two slices, so that a store is read in about a week."""
RETRY_SLICES = 32
"""Number of slices after which backup targets are searched again for unrepaired chunks."""
REPORTED_S = 86_400.0
"""How long repaired damage is reported: the drive may be failing."""
BATCH_CHUNKS = 32
STATE = "scrub"

GoodCopy = Callable[[str, bool], Data | None]
"""Finds an intact copy, given a chunk's key and whether to search backup targets too."""


@ready
class ScrubState(msgspec.Struct):
    """An object in the store. Times are Unix times; `damaged` chunks could not be repaired."""

    next_slice: int = 0
    time_s: float = 0.0
    damaged: int = 0
    repaired: int = 0
    repaired_s: float = 0.0


def local_stores(blobs: Blobs) -> list[FileStore]:
    return [each.store for each in blobs.providers.all if isinstance(each.store, FileStore)]


def scrub(store: FileStore, good_copy: GoodCopy, *, whole: bool = False) -> None:
    """Read the next slice, or the `whole` store. Then repair all chunks that are marked as damaged."""
    state = _state(store)
    if not whole and 0 <= time.time() - state.time_s < INTERVAL_S / 2:
        return  # hosts that share a folder share its scrub
    _read(store, "chunks/" if whole else f"chunks/{state.next_slice:02x}/")
    backups = whole or state.next_slice % RETRY_SLICES == 0 or _count(store) != state.damaged
    try:
        for key in store.damaged():
            if (data := good_copy(key, backups)) is not None:
                store.put([(key, data)])
                state.repaired = 1 + (state.repaired if _is_recent(state) else 0)
                state.repaired_s = time.time()
                time.sleep(len(data) / RATE_BYTES_S)
    finally:  # a store without space for the repair is still read to its end
        state.next_slice, state.time_s = (state.next_slice + 1) % SLICES, time.time()
        state.damaged = _count(store)
        store.put([(STATE, msgspec.json.encode(state))])


def trouble(store: FileStore) -> str:
    """A warning about damage that the scrub found, or ""."""
    state = _state(store)
    if state.damaged and any(store.damaged()):
        return f"{counted(state.damaged, 'damaged chunk')} in {store.root} could not be repaired"
    if _is_recent(state):
        chunks = counted(state.repaired, "damaged chunk")
        return f"the scrub repaired {chunks} in {store.root}; the drive may be failing"
    return ""


def _read(store: FileStore, prefix: str) -> None:
    entries, failed = store.list(prefix), {*store.damaged(prefix)}
    marked = {*failed}
    while batch := dict(islice(entries, BATCH_CHUNKS)):
        began_s = time.monotonic()
        failed |= batch.keys() - intact(store, batch)
        for key in batch:
            store.drop_cached(key)
        took_s = time.monotonic() - began_s
        # A slow or busy drive is left alone for half of the time.
        time.sleep(max(took_s, sum(batch.values()) / RATE_BYTES_S - took_s))
    if failed:
        # The index still lists the chunks of a lost pack, but not those that were collected as garbage.
        listed = {key for key, _ in store.list(prefix) if key in failed}
        store.unmark(marked - listed)
        for key in listed - intact(store, listed):
            store.mark_damaged(key)


def _count(store: FileStore) -> int:
    return sum(1 for _ in store.damaged())


def _is_recent(state: ScrubState) -> bool:
    return abs(time.time() - state.repaired_s) < REPORTED_S


def _state(store: FileStore) -> ScrubState:
    with suppress(NoObject, StoreFailed, msgspec.MsgspecError, UnicodeError):
        return msgspec.json.decode(store.get(STATE), type=ScrubState)
    return ScrubState()
