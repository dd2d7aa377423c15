"""The ChunkStore port: named objects that are written whole and never changed in place.

Calls block and may come from any thread. Keys are ASCII, parts joined by `/`. Whoever writes an object
decides what it means; a store only keeps bytes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple, Protocol

from lucos.common.errors import OperationFailed

Data = bytes | bytearray | memoryview

GENERATION = "generation"
"""A random object in a host's store. Whoever finds that the store has lost chunks deletes it."""


class NoObject(Exception):
    """The store answered, and has no object of that key."""


class StoreFailed(OperationFailed):
    """Not done: the store is unreachable, full, late or broken. It may have been done all the same."""


class StoreAway(StoreFailed):
    """It cannot be reached, or does not answer."""


class StoreFull(StoreFailed):
    """It has no free space, apart from what is reserved for guests."""


FREE_SPACE = "free some space with `luc image gc`, or add a host; luc doctor --all shows all drives"


class Entry(NamedTuple):
    key: str
    size_bytes: int


class ChunkStore(Protocol):
    """What an adapter offers. Every method may raise `StoreFailed`, after retries of its own within bounds.

    What a call wrote is durable when it returns, and whole or absent whatever happens meanwhile.
    """

    name: str
    """Its address, for people and for records: `file:/var/lib/luc/store`, `s3://bucket/prefix`, `luc://host:port`."""

    waits: bool
    """Whether reads mostly wait for others, so that many at once are faster."""

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        """Write objects, replacing those there. Many at once cost less than one by one."""

    def create(self, key: str, data: Data) -> bool:
        """Write an object unless the key is taken: then False. Of all who try, one gets True."""

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        """The object, or the part asked for; shorter where the object ends. Raises `NoObject`."""

    def read_into(self, key: str, buffer: memoryview) -> int:
        """Read the object's beginning into `buffer`, without a copy; how much came. Raises `NoObject`."""

    def vouches(self, key: str, data: Data) -> bool:
        """Whether `data`, as just read, is known to be what belongs under `key`. False says nothing: then it
        has to be compared with its hash.
        """

    def has(self, keys: Iterable[str]) -> set[str]:
        """Those of `keys` that are there."""

    def list(self, prefix: str = "") -> Iterator[Entry]:
        """All objects whose key starts with `prefix` (whole parts: `chunks/` or `blobs/ab12/`), by key."""

    def delete(self, keys: Iterable[str]) -> None:
        """Remove objects; those not there are fine."""

    def rename(self, key: str, to: str) -> None:
        """Move an object, replacing what is at `to`. Raises `NoObject`."""

    def free_bytes(self) -> int | None:
        """How much more data the store accepts; None when it has no limit it knows of."""

    def close(self) -> None:
        """End connections and threads."""


class RecordLister(ABC):
    """A store of small objects that answers `keys_in` and `objects_in` with one request each."""

    @abstractmethod
    def list_keys(self, prefix: str) -> list[str]: ...

    @abstractmethod
    def list_objects(self, prefix: str) -> dict[str, bytes]: ...


def keys_in(store: ChunkStore, prefix: str) -> list[str]:
    """The keys under a prefix, in order."""
    if isinstance(store, RecordLister):
        return store.list_keys(prefix)
    return [entry.key for entry in store.list(prefix)]


def objects_in(store: ChunkStore, prefix: str) -> dict[str, bytes]:
    """The small objects under a prefix, in the order of their keys."""
    if isinstance(store, RecordLister):
        return store.list_objects(prefix)
    found = {}
    for key in keys_in(store, prefix):
        with suppress(NoObject):  # deleted meanwhile
            found[key] = store.get(key)
    return found
