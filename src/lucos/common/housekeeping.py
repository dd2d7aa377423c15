"""Returns a service's connections, threads and memory to the system after a burst of work."""

from __future__ import annotations

import ctypes
import gc
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from threading import Lock, Thread
from time import monotonic, sleep
from typing import Generic, Protocol, TypeVar
from weakref import WeakSet

IDLE_S, SWEEP_S = 20.0, 10.0
TRIM_EVERY, COLLECT_EVERY = 6, 30
"""In sweeps. Python collects old reference cycles only while its heap grows, so never in an idle process."""
_M_ARENA_MAX = -8

T = TypeVar("T")

log = logging.getLogger(__name__)


class Sweepable(Protocol):
    def sweep(self) -> None:
        """Release idle resources. Another thread calls this."""


_registered, _lock = WeakSet[Sweepable](), Lock()


def register(owner: Sweepable) -> None:
    with _lock:
        _registered.add(owner)


def registered() -> list[Sweepable]:
    with _lock:
        return [*_registered]


class IdlePool(Generic[T]):
    """Up to `size` reusable items. It is a stack, so light work lets all but one expire. Thread-safe."""

    def __init__(
        self, size: int, release: Callable[[T], None] = lambda _: None, idle_s: float | None = None
    ) -> None:
        self._size, self._release, self._idle_s = size, release, idle_s
        self._items = deque[tuple[float, T]]()
        register(self)

    def take(self) -> T | None:
        try:
            return self._items.pop()[1]
        except IndexError:
            return None

    def put(self, item: T) -> None:
        if len(self._items) < self._size:
            self._items.append((monotonic(), item))
        else:
            self._release(item)

    def sweep(self) -> None:
        before_s = monotonic() - (self._idle_s or IDLE_S)
        with suppress(IndexError):
            while self._items[0][0] <= before_s:
                self._release(self._items.popleft()[1])

    def clear(self) -> None:
        while (item := self.take()) is not None:
            self._release(item)


def start_housekeeping(clear_caches: Callable[[], None] = lambda: None) -> None:
    """Call this before any thread starts.

    All threads then share one malloc arena, because glibc keeps megabytes at the end of each further one.
    """
    libc = ctypes.CDLL(None)
    if is_glibc := hasattr(libc, "malloc_trim"):
        libc.mallopt(_M_ARENA_MAX, 1)

    def run() -> None:
        for number in count(1):
            sleep(SWEEP_S)
            _sweep()
            if number % COLLECT_EVERY == 0:
                clear_caches()
                gc.collect()
            if is_glibc and number % TRIM_EVERY == 0:
                libc.malloc_trim(ctypes.c_size_t(0))

    Thread(target=run, name="housekeeping", daemon=True).start()


def _sweep() -> None:
    for owner in registered():
        try:
            owner.sweep()
        except Exception:
            log.exception("cannot release idle resources")
