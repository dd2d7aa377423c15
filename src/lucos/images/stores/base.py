"""The ChunkStore port: named objects that are written whole and never changed in place.

Calls block and are thread-safe. Keys are ASCII, with parts joined by `/`. Objects are opaque to a store.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from lucos.common.errors import OperationFailed

Data = bytes | bytearray | memoryview

GENERATION = "generation"
"""Key of a store's random generation id, which is deleted when the store is found to have lost chunks."""


class NoObject(Exception):
    """The store answered, and has no object of that key."""


class StoreFailed(OperationFailed):
    """The store is unreachable, full, slow or broken. The operation may still have taken effect."""


class StoreAway(StoreFailed):
    """The store is unreachable, or does not answer."""

    transient = True


class StoreUnusable(StoreAway):
    """The store cannot be used until somebody acts, as with wrong credentials. Transfers do not wait."""

    transient = False


class StoreFull(StoreFailed):
    """The store has no free space, apart from the reserve for guests."""


FREE_SPACE = "free some space with `luc image gc`, or add a host; luc doctor --all shows all drives"


class Entry(NamedTuple):
    key: str
    size_bytes: int


class ChunkStore(Protocol):
    """An object store. Every method may raise `StoreFailed`, after bounded retries.

    Each object is written atomically, and is durable when the call returns.
    """

    name: str
    """Its address, for people and for records: `file:/var/lib/luc/store`, `s3://bucket/prefix`, `luc://host:port`."""

    waits: bool
    """Whether reads are latency-bound, so that parallel reads are faster."""

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        """Write objects, replacing those there. Many at once cost less than one by one."""

    def create(self, key: str, data: Data) -> bool:
        """Create an object atomically.

        Returns False if the key exists; only one concurrent caller gets True.
        """

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        """The object, or the part asked for; shorter where the object ends. Raises `NoObject`."""

    def read_into(self, key: str, buffer: memoryview) -> int:
        """Read an object's start into `buffer`, and return the byte count. Raises `NoObject`."""

    def vouches(self, key: str, data: Data) -> bool:
        """Whether the store's own checksum confirms `data` for `key`. If not, the caller must hash it."""

    def has(self, keys: Iterable[str]) -> set[str]:
        """The subset of `keys` that exists."""

    def list(self, prefix: str = "") -> Iterator[Entry]:
        """All objects whose key starts with `prefix` (whole parts: `chunks/` or `blobs/ab12/`), by key."""

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects, ignoring missing ones."""

    def rename(self, key: str, to: str) -> None:
        """Move an object, replacing what is at `to`. Raises `NoObject`."""

    def free_bytes(self) -> int | None:
        """How much more data the store accepts; None when it has no limit it knows of."""

    def close(self) -> None:
        """End connections and threads."""


class RecordLister(ABC):
    """A store of small objects that answers the functions below with one request each."""

    @abstractmethod
    def list_keys(self, prefix: str) -> list[str]: ...

    @abstractmethod
    def list_objects(self, prefix: str) -> dict[str, bytes]: ...

    @abstractmethod
    def get_objects(self, keys: Sequence[str]) -> dict[str, bytes]: ...

    @abstractmethod
    def transact(self, change: Transaction) -> bool: ...


class Transaction(NamedTuple):
    """Creates the objects `new`, if they and the keys `absent` do not exist. The first value must be unique.

    It also deletes the objects `ended`, which must have been written exactly once.
    """

    new: Mapping[str, bytes]
    absent: Sequence[str] = ()
    ended: Sequence[str] = ()


def transact(store: ChunkStore, change: Transaction) -> bool:
    """Apply all of `change` or nothing. Returns False on a conflict, or if the store has no transactions."""
    return isinstance(store, RecordLister) and store.transact(change)


def objects_of(store: ChunkStore, keys: Sequence[str]) -> dict[str, bytes]:
    """The few small objects among `keys` that exist, read in this order or at one instant."""
    if isinstance(store, RecordLister):
        return store.get_objects(keys)
    found = {}
    for key in keys:
        with suppress(NoObject):
            found[key] = store.get(key)
    return found


def keys_in(store: ChunkStore, prefix: str) -> list[str]:
    """The keys under a prefix, in order."""
    if isinstance(store, RecordLister):
        return store.list_keys(prefix)
    return [entry.key for entry in store.list(prefix)]


def objects_in(store: ChunkStore, prefix: str) -> dict[str, bytes]:
    """The small objects under a prefix, in the order of their keys."""
    if isinstance(store, RecordLister):
        return store.list_objects(prefix)
    return objects_of(store, keys_in(store, prefix))
