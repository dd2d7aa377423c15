"""The threads that run a connection's slow requests. Futures would cost more than a flush on NVMe."""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from time import perf_counter

from lucos.common.housekeeping import IdlePool

THREADS_MAX = 16

Job = Callable[[], None]


class SlowRequests:
    """One thread calls `start` and `close`. Jobs must not raise."""

    def __init__(self) -> None:
        self._threads: dict[SimpleQueue[Job | None], Thread] = {}
        self._idle = IdlePool(THREADS_MAX, self._end_thread)
        self._began_s: dict[SimpleQueue[Job | None], float] = {}

    def start(self, job: Job) -> bool:
        """Returns False if all threads are busy."""
        if (jobs := self._idle.take()) is None:
            if len(self._threads) >= THREADS_MAX:
                return False
            jobs = SimpleQueue()
            thread = Thread(target=self._work, args=(jobs,), name="nbd-slow", daemon=True)
            thread.start()
            self._threads[jobs] = thread
        self._began_s[jobs] = perf_counter()
        jobs.put(job)
        return True

    def oldest_s(self) -> float:
        """When the oldest running job began; 0 without one."""
        return min(self._began_s.copy().values(), default=0.0)

    def close(self) -> None:
        """Wait for all jobs."""
        for jobs, thread in self._threads.copy().items():
            jobs.put(None)
            thread.join()

    def _end_thread(self, jobs: SimpleQueue[Job | None]) -> None:
        del self._threads[jobs]
        jobs.put(None)

    def _work(self, jobs: SimpleQueue[Job | None]) -> None:
        while job := jobs.get():
            job()
            del self._began_s[jobs]
            self._idle.put(jobs)
