"""Caches a registry read, to keep serving during a leader election."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Generic, TypeVar

from lucos.common.errors import Unreachable

SLOW_S = 0.3

T = TypeVar("T")


class Cache(Generic[T]):
    """Concurrent callers share one read. `last` is the result of the last successful read."""

    def __init__(self, read: Callable[[], Awaitable[T]]) -> None:
        self.last: T | None = None
        self._read = read
        self._reading: asyncio.Task[None] | None = None
        self._error: Unreachable | None = None
        self._began_s = self._read_s = self._changed_s = -math.inf

    async def fresh(self, age_max_s: float = 0.0) -> T:
        """Return a value that is at most `age_max_s` old. Raises `Unreachable`."""
        oldest_s = time.monotonic() - age_max_s
        while self._read_s < oldest_s:
            if self._reading is None or self._reading.done():
                self._began_s, self._reading = time.monotonic(), asyncio.create_task(self._renew())
            await asyncio.shield(self._reading)
        if self._error:
            raise Unreachable(self._error.message, hint=self._error.hint)
        assert self.last is not None
        return self.last

    async def unless_slow(self, age_max_s: float = 0.0) -> T | None:
        """As `fresh`, or None as soon as the registry has been silent for `SLOW_S`."""
        waited_s = time.monotonic() - self._began_s if self._reading and not self._reading.done() else 0.0
        with suppress(TimeoutError):
            async with asyncio.timeout(SLOW_S - waited_s):
                return await self.fresh(age_max_s)
        return None

    def recent(self, age_max_s: float) -> T | None:
        """The cached value. None if it is too old, has changed since, or if a later read has failed."""
        oldest_s = max(self._changed_s, time.monotonic() - age_max_s)
        return None if self._error or self._read_s < oldest_s else self.last

    def note_change(self) -> None:
        self._changed_s = time.monotonic()

    async def close(self) -> None:
        if self._reading:
            self._reading.cancel()
            await asyncio.wait([self._reading])

    async def _renew(self) -> None:
        try:
            self.last, self._error = await self._read(), None
        except Unreachable as error:
            self._error = error
        self._read_s = self._began_s
