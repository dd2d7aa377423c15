"""Retries and polling, for threads and for asyncio."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from math import inf
from typing import Self, TypeVar

from lucos.common.backoff import Backoff

T = TypeVar("T")

Pause = float | Backoff | Callable[[float], float]
"""Seconds between attempts: constant, exponential, or a function of the seconds since the first attempt."""


class Attempts:
    """Yields 0, 1, 2, ... to one `for` or `async for` loop, with a pause between attempts.

    The first attempt is always made. The loop ends, without a pause, after `tries` attempts or after an
    attempt that ends later than `timeout_s`. No attempt is interrupted.
    """

    def __init__(self, pause: Pause, timeout_s: float = inf, *, tries: float = inf) -> None:
        self._pause, self._timeout_s, self._tries = pause, timeout_s, tries
        self._number, self._started_s, self._pause_s = -1, 0.0, 0.0

    def __iter__(self) -> Iterator[int]:
        while self._advance(time.monotonic()):
            if self._number:
                time.sleep(self._pause_s)
            yield self._number

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        import asyncio  # too slow to import for each command of the command line

        if not self._advance(asyncio.get_running_loop().time()):
            raise StopAsyncIteration
        if self._number:
            await asyncio.sleep(self._pause_s)
        return self._number

    def _advance(self, now_s: float) -> bool:
        """Compute the pause before the next attempt. Returns False if no attempt is left."""
        self._number += 1
        if not self._number:
            self._started_s = now_s
            return True
        pause, elapsed_s = self._pause, now_s - self._started_s
        if isinstance(pause, Backoff):
            self._pause_s = pause.after(self._pause_s)
        else:
            self._pause_s = pause(elapsed_s) if callable(pause) else pause
        return self._number < self._tries and elapsed_s <= self._timeout_s


def poll(condition: Callable[[], object], pause: Pause, timeout_s: float = inf) -> bool:
    """Wait until `condition` is true. Returns False on timeout."""
    return any(condition() for _ in Attempts(pause, timeout_s))


def retry(action: Callable[[], T], transient: type[Exception], attempts: Attempts) -> T:
    """Repeat `action` while it raises `transient`. Raises the error of the last attempt."""
    remaining = iter(attempts)
    next(remaining)
    while True:
        try:
            return action()
        except transient:
            if next(remaining, None) is None:
                raise
