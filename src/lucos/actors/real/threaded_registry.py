"""The base of the real registries: requests queue for worker threads, and each one gets an answer."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol
from zlib import crc32

from lucos.actors.message import Message
from lucos.actors.ports import RegistryGet, RegistryLease, RegistryPut, RegistryReply
from lucos.actors.records import Request, Write

PENDING_MAX = 1_000
# Shorter than the callers' timeout, so that they get the reason for a failure.
PATIENCE_S = 4.5

Deliver = Callable[[str, Message], None]


class Connection(Protocol):
    """One connection to the records, used from one thread."""

    def answer(self, request: Request, until_s: float) -> RegistryReply:
        """Execute `request` by `until_s` of the monotonic clock. Errors are returned in the reply."""

    def close(self) -> None: ...


class ThreadedRegistry:
    """Answers registry requests through `deliver(sender, reply)`.

    Requests about one key run in order. With several connections, other requests may overtake them. A request
    that was queued for longer than `PATIENCE_S` fails without running.
    """

    def __init__(self, connections: Sequence[Connection], deliver: Deliver) -> None:
        self._workers = [(c, ThreadPoolExecutor(1, thread_name_prefix="registry")) for c in connections]
        self._deliver = deliver
        self._pending = 0
        self._queued = [Counter[str]() for _ in connections]  # the keys of each worker's requests

    def receive(self, message: Message, sender: str) -> None:
        if not isinstance(message, RegistryGet | Write):
            return
        if self._pending >= PENDING_MAX:
            busy = f"the registry has {PENDING_MAX} requests waiting"
            self._deliver(sender, RegistryReply(message.call_id, False, error=busy))
            return
        self._pending += 1
        key = message.prefix if isinstance(message, RegistryGet) else message.key
        number = self._worker_for(
            key, isinstance(message, RegistryLease | RegistryPut) and bool(message.holder)
        )
        self._queued[number][key] += 1
        connection, thread = self._workers[number]
        until_s = time.monotonic() + PATIENCE_S
        work = asyncio.get_running_loop().run_in_executor(thread, _answer, connection, message, until_s)
        work.add_done_callback(lambda done: self._answered(done, sender, number, key))

    def _worker_for(self, key: str, is_lease: bool) -> int:
        """Prefers an idle worker to a queue. A lease is cheapest to renew on its usual connection."""
        usual, workers = crc32(key.encode()) % len(self._workers), [*enumerate(self._queued)]
        ordered = [number for number, keys in workers if key in keys]
        idle = [number for number, keys in workers if not keys and self._queued[usual] and not is_lease]
        return (*ordered, *idle, usual)[0]

    def _answered(self, done: asyncio.Future[RegistryReply], sender: str, number: int, key: str) -> None:
        self._queued[number][key] -= 1
        if not self._queued[number][key]:
            del self._queued[number][key]
        self._pending -= 1
        if not done.cancelled():
            self._deliver(sender, done.result())

    async def close(self) -> None:
        """Finish the queued requests and close the connections."""
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.run_in_executor(t, c.close) for c, t in self._workers))
        for _, thread in self._workers:
            thread.shutdown()


def _answer(connection: Connection, request: Request, until_s: float) -> RegistryReply:
    if time.monotonic() > until_s:
        return RegistryReply(
            request.call_id, False, error="the registry is busy: the request waited too long"
        )
    return connection.answer(request, until_s)
