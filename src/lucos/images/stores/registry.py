"""Stores small objects in the registry (etcd), so that they depend on no single host."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import LifoQueue
from threading import Semaphore
from typing import TYPE_CHECKING

from lucos.actors.ports import Record, RecordChange, RegistryDelete, RegistryGet, RegistryPut, RegistryReply
from lucos.common.housekeeping import IdlePool
from lucos.common.retries import Attempts
from lucos.images.stores.base import Data, Entry, NoObject, RecordLister, StoreAway, Transaction
from lucos.registry.client import overwrite_blocking
from lucos.registry.table import OnSplit, Table

if TYPE_CHECKING:
    from lucos.actors.real.threaded_registry import Connection
    from lucos.actors.records import Request, Write

CONNECTIONS = 4
ANSWER_S = 5.0
"""Timeout of one request."""
GIVE_UP_S = 10.0
"""How long writes with an unknown outcome are retried, to ride out a leader election."""
PAUSE_S = 0.2

IMAGE_RECORDS = Table("images/", bytes, on_split=OnSplit.DIVIDE)
_END = "/"
"""Terminates each key, because the registry matches keys by prefix."""


class RegistryStore(RecordLister):
    """A `ChunkStore` for objects of a few kB, over connections from `connect`.

    A write that loses a race against another host counts as having been overwritten.
    """

    waits = True

    def __init__(self, name: str, connect: Callable[[], Connection]) -> None:
        self.name = name
        self._turns = Semaphore(CONNECTIONS)
        self._idle = IdlePool(CONNECTIONS, self._disconnect)
        self._disconnected: LifoQueue[Connection] = LifoQueue()
        for _ in range(CONNECTIONS):
            self._disconnected.put(connect())

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        for key, data in objects:
            self._write(partial(RegistryPut, 0, _named(key), bytes(data)), 0)

    def create(self, key: str, data: Data) -> bool:
        return self.transact(Transaction({key: bytes(data)}))

    def transact(self, change: Transaction) -> bool:
        (key, value), *others = change.new.items()
        also = (
            *(RecordChange(_named(other), data) for other, data in others),
            *(RecordChange(_named(other), None) for other in change.absent),
            *(RecordChange(_named(other), None, 1) for other in change.ended),
        )
        reply, doubt = self._try(RegistryPut(0, _named(key), value, 0, also=also))
        # Each creator's value is unique, so it identifies an earlier attempt of ours.
        return reply.ok or (doubt and any(record.value == value for record in reply.records))

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        found = self._find(key)
        if not found:
            raise NoObject(key)
        value = found[0].value
        return value[offset:] if size_bytes is None else value[offset : offset + size_bytes]

    def read_into(self, key: str, buffer: memoryview) -> int:
        data = self.get(key, 0, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def vouches(self, _key: str, _data: Data) -> bool:
        return False

    def has(self, keys: Iterable[str]) -> set[str]:
        return {key for key in keys if self._find(key, keys_only=True)}

    def get_objects(self, keys: Sequence[str]) -> dict[str, bytes]:
        first, *others = named = {_named(key): key for key in keys}
        found = self._try(RegistryGet(0, first, exact=True, also=tuple(others)))[0].records
        return {named[record.key]: record.value for record in found}

    def list_keys(self, prefix: str) -> list[str]:
        return [*self._under(prefix, keys_only=True)]

    def list_objects(self, prefix: str) -> dict[str, bytes]:
        return self._under(prefix)

    def list(self, prefix: str = "") -> Iterator[Entry]:
        for key, value in self._under(prefix).items():
            yield Entry(key, len(value))

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._write(partial(RegistryDelete, 0, _named(key)), 1)

    def rename(self, key: str, to: str) -> None:
        self.put([(to, self.get(key))])
        self.delete([key])

    def free_bytes(self) -> int | None:
        return None

    def close(self) -> None:
        for _ in range(CONNECTIONS):
            self._turns.acquire()
        self._idle.clear()

    def _disconnect(self, way: tuple[Connection, ThreadPoolExecutor]) -> None:
        """The connection reopens at its next request."""
        connection, thread = way
        try:
            with thread:
                thread.submit(connection.close).result()
        finally:
            self._disconnected.put(connection)

    def _send(self, request: Request) -> RegistryReply:
        """An open connection is used from one thread only."""
        with self._turns:
            way = self._idle.take() or (self._disconnected.get(), ThreadPoolExecutor(1, "records"))
            connection, thread = way
            try:
                return thread.submit(connection.answer, request, time.monotonic() + ANSWER_S).result()
            finally:
                self._idle.put(way)

    def _under(self, prefix: str, *, keys_only: bool = False) -> dict[str, bytes]:
        found = self._try(RegistryGet(0, IMAGE_RECORDS.key(prefix), keys_only))[0].records
        return dict(sorted((IMAGE_RECORDS.name(each.key).removesuffix(_END), each.value) for each in found))

    def _find(self, key: str, *, keys_only: bool = False) -> tuple[Record, ...]:
        return self._try(RegistryGet(0, _named(key), keys_only))[0].records

    def _write(self, request: Callable[[int], Write], version: int) -> None:
        overwrite_blocking(lambda guess: self._try(request(guess))[0], version)

    def _try(self, request: Request) -> tuple[RegistryReply, bool]:
        """Send a request. Also returns whether an earlier attempt may have applied. Raises `StoreAway`."""
        for attempt in Attempts(PAUSE_S, GIVE_UP_S):
            reply = self._send(request)
            if not reply.error:
                return reply, attempt > 0
            if isinstance(request, RegistryGet):
                break
        raise StoreAway(f"store {self.name}: {reply.error}", hint="luc doctor says why")


def _named(key: str) -> str:
    return IMAGE_RECORDS.key(key) + _END
