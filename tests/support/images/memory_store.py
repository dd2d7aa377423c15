"""A store in memory, and stores that fail on purpose."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from threading import Lock

from lucos.images.stores import Entry, NoObject, StoreFailed
from lucos.images.stores.base import Data

_CREATING = threading.Lock()


class MemoryStore:
    """A `ChunkStore` whose objects are a dict that stores may share."""

    waits = True

    def __init__(self, name: str = "memory", objects: dict[str, bytes] | None = None) -> None:
        self.name = name
        self.objects = {} if objects is None else objects
        self.free: int | None = None

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        for key, data in objects:
            self.objects[key] = bytes(data)

    def create(self, key: str, data: Data) -> bool:
        with _CREATING:
            if key in self.objects:
                return False
            self.objects[key] = bytes(data)
            return True

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        try:
            data = self.objects[key]
        except KeyError:
            raise NoObject(key) from None
        return data[offset:] if size_bytes is None else data[offset : offset + size_bytes]

    def read_into(self, key: str, buffer: memoryview) -> int:
        data = self.get(key, 0, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def vouches(self, _key: str, _data: Data) -> bool:
        return False

    def has(self, keys: Iterable[str]) -> set[str]:
        return {key for key in keys if key in self.objects}

    def list(self, prefix: str = "") -> Iterator[Entry]:
        for key in sorted(self.objects):
            if key.startswith(prefix) and key in self.objects:
                yield Entry(key, len(self.objects[key]))

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.objects.pop(key, None)

    def rename(self, key: str, to: str) -> None:
        self.objects[to] = self.get(key)
        self.objects.pop(key, None)

    def free_bytes(self) -> int | None:
        return self.free

    def close(self) -> None:
        pass


class Stopped(BaseException):
    """Simulates the death of the store's user. Not an `Exception`, so that no handler catches it."""


class HookedStore(MemoryStore):
    """Shares another store's objects, and calls `before` ahead of each of its calls.

    `before` is given how many calls there were, and whether this one changes anything. It may raise, or do
    something else with the objects meanwhile; it returns the part of a change that is still made, 1.0 for all
    of it, and after less the user is dead.
    """

    def __init__(self, store: MemoryStore, before: Callable[[int, bool], float]) -> None:
        super().__init__(store.name, store.objects)
        self._before = before
        self._calls = count()
        self._one_at_a_time = Lock()

    def beside(self, store: MemoryStore) -> HookedStore:
        """Another store of the same user."""
        return HookedStore(store, lambda _, changes: self._part(changes))

    def _part(self, changes: bool) -> float:
        # Stores are called from many threads, and what `before` does is not made for that.
        with self._one_at_a_time:
            return self._before(next(self._calls), changes)

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        pairs = list(objects)
        part = self._part(True)
        super().put(pairs[: round(len(pairs) * part)])
        if part < 1.0:
            raise Stopped

    def create(self, key: str, data: Data) -> bool:
        part = self._part(True)
        created = part > 0.5 and super().create(key, data)
        if part < 1.0:
            raise Stopped
        return created

    def delete(self, keys: Iterable[str]) -> None:
        gone = list(keys)
        part = self._part(True)
        super().delete(gone[: round(len(gone) * part)])
        if part < 1.0:
            raise Stopped

    def rename(self, key: str, to: str) -> None:
        part = self._part(True)
        if part > 0.3:  # object stores copy first
            self.objects[to] = self.get(key)
        if part > 0.6:
            self.objects.pop(key, None)
        if part < 1.0:
            raise Stopped

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        self._part(False)
        return super().get(key, offset, size_bytes)

    def has(self, keys: Iterable[str]) -> set[str]:
        asked = list(keys)
        self._part(False)
        return super().has(asked)

    def list(self, prefix: str = "") -> Iterator[Entry]:
        self._part(False)
        return super().list(prefix)


class FaultyStore(MemoryStore):
    """Fails, or answers late, when told to."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.failing = False
        self.late_s = 0.0
        self.calls = 0

    def _trouble(self) -> None:
        self.calls += 1
        if self.late_s:
            time.sleep(self.late_s)
        if self.failing:
            raise StoreFailed(f"store {self.name}: unreachable")

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        self._trouble()
        super().put(objects)

    def create(self, key: str, data: Data) -> bool:
        self._trouble()
        return super().create(key, data)

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        self._trouble()
        return super().get(key, offset, size_bytes)

    def has(self, keys: Iterable[str]) -> set[str]:
        self._trouble()
        return super().has(keys)

    def list(self, prefix: str = "") -> Iterator[Entry]:
        self._trouble()
        return super().list(prefix)

    def delete(self, keys: Iterable[str]) -> None:
        self._trouble()
        super().delete(keys)

    def rename(self, key: str, to: str) -> None:
        self._trouble()
        super().rename(key, to)
