"""A local copy of parts of a remote store, so that VMs run and start while that store is unreachable."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from threading import Event, Lock, Thread
from typing import TypeVar

from lucos.images.blobs.chunks import ChunkRef, check_packed
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.tree import NOTHING
from lucos.images.stores import ChunkStore, Entry, FileStore, NoObject, StoreAway, StoreFailed
from lucos.images.stores.base import (
    Data,
    RecordLister,
    Transaction,
    keys_in,
    objects_in,
    objects_of,
    transact,
)
from lucos.images.stores.remote import ChunkVerifier

PROBE_S = 1.0
OWED = "owed/"
"""Key prefix of pins that were released while the store was unreachable."""
LISTED = ("names/", "tags/", "hosts/")
"""Prefixes whose local copies, if any, form a complete listing."""
OWED_S = 60.0
"""Delay of deferred unpinning after the store returns, so that hosts can create their new pins first."""


_VERSION = re.compile(r"blobs/(\w+)/(\d{8})")

log = logging.getLogger("lucos.images")

Result = TypeVar("Result")


def whole_key(root: bytes) -> str:
    """The key of the marker which says that the tree `root` is completely copied."""
    return f"whole/{root.hex()}"


class Standby(RecordLister, ChunkVerifier):
    """A `ChunkStore` that wraps `store` with local `copies` of some of its objects.

    Chunks are read locally if possible. Records are read locally only while the store is unreachable. After a
    failure, calls fail fast until the store answers again.
    """

    def __init__(self, store: ChunkStore, copies: FileStore) -> None:
        self.name = store.name
        self.waits = store.waits
        self.copies = copies
        self._store = store
        self.there = Event()
        """Whether the store answered when it was last asked."""
        self.there.set()
        self.failures = 0
        """Grows whenever the store could not be asked."""
        self._away: StoreAway | None = None
        self._back_s = time.monotonic()
        self._lock = Lock()
        self._closing = Event()

    @property
    def away(self) -> bool:
        return not self.there.is_set()

    def here(self, key: str) -> bool:
        """Whether there is a copy."""
        return bool(self.copies.has([key]))

    def whole(self, root: bytes) -> bool:
        """Whether versions with this tree can be read without the store."""
        return root == NOTHING or self.here(whole_key(root))

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        self._ask(lambda: self._store.put(objects))

    def create(self, key: str, data: Data) -> bool:
        return self._ask(lambda: self._store.create(key, data))

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        if key.startswith("chunks/") and (copy := self._copy(key)) is not None:
            return copy[offset:] if size_bytes is None else copy[offset : offset + size_bytes]
        try:
            return self._ask(lambda: self._store.get(key, offset, size_bytes))
        except StoreAway as away:
            try:
                return self.copies.get(key, offset, size_bytes)
            except NoObject:
                raise away from None

    def read_into(self, key: str, buffer: memoryview) -> int:
        copy = self._copy(key)
        if copy is None:
            return self._ask(lambda: self._store.read_into(key, buffer))
        buffer[: len(copy)] = copy
        return len(copy)

    def vouches(self, key: str, data: Data) -> bool:
        return self.copies.vouches(key, data)

    def has(self, keys: Iterable[str]) -> set[str]:
        asked = [*keys]
        try:
            return self._ask(lambda: self._store.has(asked))
        except StoreAway:
            found = {key for key in asked if self._known(key)}
            if not found:
                raise
            return found

    def intact(self, keys: Sequence[str]) -> set[str]:
        return self._ask(lambda: intact(self._store, keys))

    def get_objects(self, keys: Sequence[str]) -> dict[str, bytes]:
        """Never reads copies."""
        return self._ask(lambda: objects_of(self._store, keys))

    def transact(self, change: Transaction) -> bool:
        return self._ask(lambda: transact(self._store, change))

    def list_keys(self, prefix: str) -> list[str]:
        return self._listed(prefix, keys_in)

    def list_objects(self, prefix: str) -> dict[str, bytes]:
        return self._listed(prefix, objects_in)

    def list(self, prefix: str = "") -> Iterator[Entry]:
        return iter(self._listed(prefix, lambda store, under: [*store.list(under)]))

    def delete(self, keys: Iterable[str]) -> None:
        gone = [*keys]
        try:
            self._ask(lambda: self._store.delete(gone))
        except StoreAway:
            if not all(key.startswith("pins/") for key in gone):
                raise
            self.copies.put((OWED + key, b"") for key in gone)

    def remember(self, prefix: str, records: Mapping[str, bytes]) -> None:
        """Replace the local copies under `prefix` with `records`."""
        if not self.away:
            self.copies.put(records.items())
            self.copies.delete([entry.key for entry in self.copies.list(prefix) if entry.key not in records])

    def settle(self) -> None:
        """Delete the pins that were released during an outage, once that is safe."""
        if self.away or time.monotonic() - self._back_s < OWED_S:
            return
        if owed := [entry.key for entry in self.copies.list(OWED)]:
            self._ask(lambda: self._store.delete(key.removeprefix(OWED) for key in owed))
            self.copies.delete(owed)

    def rename(self, key: str, to: str) -> None:
        self._ask(lambda: self._store.rename(key, to))

    def free_bytes(self) -> int | None:
        return self._ask(self._store.free_bytes)

    def close(self) -> None:
        self._closing.set()
        self._store.close()
        self.copies.close()

    def _listed(self, prefix: str, read: Callable[[ChunkStore, str], Result]) -> Result:
        try:
            return self._ask(lambda: read(self._store, prefix))
        except StoreAway:
            if prefix.startswith(LISTED) and (copies := read(self.copies, prefix)):
                return copies
            raise

    def _copy(self, key: str) -> bytes | None:
        """The local copy of a chunk; None if it is missing or damaged."""
        try:
            copy = self.copies.get(key)
            if not self.copies.vouches(key, copy):
                check_packed(ChunkRef.of(key), copy)
        except NoObject:
            return None
        except (StoreFailed, ValueError) as error:
            log.warning("ignoring the damaged local copy of %s: %s", key, error)
            return None
        return copy

    def _known(self, key: str) -> bool:
        """Whether a record was there when its copy was made; numbers of versions have no gaps."""
        if version := _VERSION.fullmatch(key):
            try:
                return 0 < int(version[2]) <= int(self.copies.get(f"blobs/{version[1]}/latest"))
            except NoObject:
                pass
        return self.here(key)

    def _ask(self, work: Callable[[], Result]) -> Result:
        if (away := self._away) is not None:
            self.failures += 1
            raise StoreAway(away.message, hint=away.hint)
        try:
            return work()
        except StoreAway as error:
            with self._lock:
                self.failures += 1
                if self._away is None:
                    log.warning("%s: images are read from what is on this host", error.message)
                    self._away = error
                    self.there.clear()
                    Thread(target=self._await, name="knock", daemon=True).start()
            raise

    def _await(self) -> None:
        """Find out when the store is back."""
        while not self._closing.wait(PROBE_S):
            try:
                self._store.has(["names"])
            except StoreFailed:
                continue
            log.warning("store %s is back", self.name)
            self._back_s = time.monotonic()
            self._away = None
            self.there.set()
            return
