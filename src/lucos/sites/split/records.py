"""Blocking access to a registry, because a split also works while the agent is stopped."""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from lucos.actors import Message
from lucos.actors.ports import Record
from lucos.actors.real.threaded_registry import Connection
from lucos.actors.records import Request
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.registry import client
from lucos.registry.table import Table

ANSWER_S = 10.0
SNAPSHOT_S = 60.0
T = TypeVar("T")
Records = Mapping[str, Record]


@dataclass
class Blocking:
    """A `Caller` that answers without suspending, so `result` needs no event loop."""

    connection: Connection
    timeout_s: float = ANSWER_S

    async def __call__(self, question: Callable[[int], Message]) -> Message:
        request = question(0)
        assert isinstance(request, Request)
        return self.connection.answer(request, time.monotonic() + self.timeout_s)

    def snapshot(self) -> Records:
        """All records at one revision."""
        return result(snapshot_of(Blocking(self.connection, SNAPSHOT_S)))

    def close(self) -> None:
        self.connection.close()


def result(request: Coroutine[Any, Any, T]) -> T:
    try:
        request.send(None)
    except StopIteration as end:
        value: T = end.value
        return value
    raise AssertionError("a blocking request has suspended")


async def snapshot_of(caller: client.Caller) -> Records:
    return {record.key: record for record in await client.records(caller, "")}


def values_in(records: Records, table: Table[T]) -> dict[str, T]:
    return {table.name(key): table.value(record) for key, record in records.items() if table.owns(key)}


def image_records(records: Records, kind: str) -> dict[str, bytes]:
    """The image store's records of one kind, such as `pins`, by the rest of their keys."""
    prefix = IMAGE_RECORDS.key(f"{kind}/")
    return {key[len(prefix) : -1]: record.value for key, record in records.items() if key.startswith(prefix)}
