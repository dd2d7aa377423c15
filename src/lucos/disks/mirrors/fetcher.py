"""Orders the fetching of chunks: the guest's reads first, then read-ahead, then planned prefetches."""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from threading import Condition, Lock, Thread, current_thread
from time import monotonic

from lucos.common.housekeeping import IdlePool

THREADS_MAX = 16
"""A chunk that many hosts want passes through several of them. This many in flight keep a link busy."""
THREADS_NEAR = 2
"""Threads as long as a fetch takes less than `NEAR_S`: more of them only get into each other's way."""
NEAR_S = 0.004
BUFFERS_BYTES = 8 << 20
"""Large chunks are fetched by fewer threads, at least two, so that their buffers stay within this."""
IDLE_S = 2.0
"""Idle timeout of a fetch thread."""
AHEAD_MAX = 128
"""Length limit of the read-ahead queue; the oldest entries are dropped."""
BESIDE_DEMAND = 2
"""Fetches of plans that may run while a guest waits for another chunk."""
ZEROS_SHARE = 16
"""Speed-up of a throttled plan over chunks that need no transfer."""
RETRY_S = 1.0
"""How long a plan rests when a fetch of it failed."""


@dataclass
class Plan:
    """Chunks to prefetch in this order, at the lowest priority.

    With `rate_bytes_s` the plan is throttled, and pauses whenever a guest waits.
    """

    chunks: Iterator[int]
    rate_bytes_s: int = 0
    due_s: float = 0.0


class _Fetch:
    """A fetch in progress. The lock `running` is released when it finishes."""

    def __init__(self) -> None:
        self.running = Lock()
        self.running.acquire()
        self.errno = 0
        self.cause: BaseException | None = None


class Fetcher:
    """Calls `fetch(chunk, buffer)` for what is wanted, each chunk once however many wait for it.

    `fetch` raises `OSError`, returns at once for a chunk that is there, and tells whether data had to come.
    """

    def __init__(
        self,
        fetch: Callable[[int, memoryview], bool],
        chunk_bytes: int,
        has_space: Callable[[], bool] = lambda: True,
    ) -> None:
        """Plans are dropped unless the drive `has_space` for data that nobody has asked for."""
        self._has_space = has_space
        self._fetch = fetch
        self._chunk_bytes = chunk_bytes
        self._threads_max = max(1, min(THREADS_MAX, BUFFERS_BYTES // chunk_bytes))
        self._buffers = IdlePool[memoryview](self._threads_max)
        self._changed = Condition()
        self._running: dict[int, _Fetch] = {}
        self._urgent: deque[int] = deque()
        self._ahead: deque[int] = deque(maxlen=AHEAD_MAX)
        self._plans: list[Plan] = []
        self._threads: set[Thread] = set()
        self._idle = 0
        self._waiting = 0
        self.usual_s = 0.0
        """The moving average of a fetch's duration."""
        self._planned = 0
        self._closed = False

    @property
    def waited_for(self) -> bool:
        """Whether a thread is blocked in `demand`."""
        return self._waiting > 0

    def demand(self, chunks: Sequence[int]) -> None:
        """Wait until all `chunks` are local. Raises `OSError` for the first that fails."""
        with self._changed:
            self._waiting += 1
            if len(chunks) > 1:
                self._urgent.extend(chunks[1:])
                self._wake(len(chunks) - 1)
        try:
            for chunk in chunks:
                self._bring(chunk)
        finally:
            with self._changed:
                self._waiting -= 1
                if self._plans and not self._waiting:
                    self._wake(self._threads_max)

    def ahead(self, chunks: Sequence[int]) -> None:
        """Queue chunks for read-ahead."""
        with self._changed:
            self._ahead.extend(chunks)
            self._wake(len(chunks))

    def plan(self, *plans: Plan) -> None:
        """Add plans, the most useful first; earlier ones come before them."""
        with self._changed:
            self._plans += plans
            self._wake(self._threads_max)

    def close(self) -> None:
        """Stop prefetching, and wait for all threads to exit."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            threads = list(self._threads)
        for thread in threads:
            thread.join()

    def _bring(self, chunk: int) -> bool:
        """Fetch a chunk, or wait for its running fetch. Returns whether this call transferred data."""
        waited = False
        while True:
            with self._changed:
                if (other := self._running.get(chunk)) is None:
                    own = self._running[chunk] = _Fetch()
                    break
            with other.running:
                pass
            if other.errno:
                raise OSError(other.errno, os.strerror(other.errno)) from other.cause
            waited = True  # and look again: a failed flush may have lost the chunk since that fetch
        buffer = self._buffers.take() or memoryview(bytearray(self._chunk_bytes))
        begun_s = monotonic()
        try:
            return self._fetch(chunk, buffer)
        except BaseException as error:
            # Waiting threads must see any exception as a failure.
            own.errno = (isinstance(error, OSError) and error.errno) or errno.EIO
            own.cause = error
            raise
        finally:
            self._buffers.put(buffer)
            with self._changed:
                if not waited:
                    self.usual_s += (monotonic() - begun_s - self.usual_s) / 8
                del self._running[chunk]
            own.running.release()

    def _wake(self, wanted: int) -> None:
        """Have up to `wanted` threads look for work; called with the lock held."""
        if self._closed:
            return
        threads = self._threads_max if self.usual_s > NEAR_S else THREADS_NEAR
        self._changed.notify(min(wanted, threads))
        for _ in range(min(wanted - self._idle, threads - len(self._threads))):
            thread = Thread(target=self._work, name="fetch", daemon=True)
            self._threads.add(thread)
            thread.start()

    def _work(self) -> None:
        while (found := self._next()) is not None:
            chunk, plan = found
            begun_s = monotonic()
            try:
                came = self._bring(chunk)
                if plan is not None and plan.rate_bytes_s:
                    cost_s = self._chunk_bytes / plan.rate_bytes_s
                    plan.due_s = begun_s + (cost_s if came else cost_s / ZEROS_SHARE)
            except OSError:  # already logged, and raised in the waiting threads
                if plan is not None:
                    plan.due_s = monotonic() + RETRY_S
            finally:
                if plan is not None:
                    with self._changed:
                        self._planned -= 1

    def _next(self) -> tuple[int, Plan | None] | None:
        """Wait for the most urgent chunk and its plan. None tells the thread to exit."""
        end_s = monotonic() + IDLE_S
        with self._changed:
            while not self._closed:
                for queue in (self._urgent, self._ahead):
                    while queue:
                        if (chunk := queue.popleft()) not in self._running:
                            return chunk, None
                now = monotonic()
                for plan in list(self._plans):
                    if plan.due_s <= now and self._allowed(plan):
                        planned = next(plan.chunks, None) if self._has_space() else None
                        if planned is not None:
                            self._planned += 1
                            return planned, plan
                        self._plans.remove(plan)
                # One thread stays for as long as there are plans.
                if now >= end_s and (not self._plans or len(self._threads) > 1):
                    break
                self._idle += 1
                due_s = [plan.due_s for plan in self._plans if plan.due_s > now]
                self._changed.wait(min([now + IDLE_S, *due_s]) - now)
                self._idle -= 1
            self._threads.discard(current_thread())
        return None

    def _allowed(self, plan: Plan) -> bool:
        if plan.rate_bytes_s:
            return not self._waiting and not self._planned
        return not self._waiting or self._planned < BESIDE_DEMAND
