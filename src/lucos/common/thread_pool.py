"""A thread pool for services, which shrinks again after a burst of work."""

from __future__ import annotations

import atexit
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from threading import Condition, RLock, Thread, current_thread
from typing import Any, ParamSpec, TypeVar
from weakref import WeakSet

IDLE_S = 20.0

P = ParamSpec("P")
T = TypeVar("T")
_Job = tuple[Future[Any], Callable[[], Any]]


class ThreadPool(ThreadPoolExecutor):
    """A thread ends after `IDLE_S` without work. The base class, which asyncio demands, never ends one."""

    def __init__(self, max_workers: int | None = None, thread_name_prefix: str = "") -> None:
        super().__init__(max_workers, thread_name_prefix)
        self._lock = RLock()
        self._jobs = deque[_Job]()
        self._workers: set[Thread] = set()
        self._idle: list[Condition] = []  # a stack, so that light work keeps only one thread alive
        self._is_closed = False
        _pools.add(self)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = Future[T]()
        with self._lock:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if self._idle:
                self._idle.pop().notify()
            elif len(self._workers) < self._max_workers:
                worker = Thread(target=self._work, name=self._thread_name_prefix, daemon=True)
                worker.start()
                self._workers.add(worker)
            self._jobs.append((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            self._is_closed, workers = True, [*self._workers]
            while cancel_futures and self._jobs:
                self._jobs.popleft()[0].cancel()
            while self._idle:
                self._idle.pop().notify()
        for worker in workers if wait else ():
            worker.join()

    def _work(self) -> None:
        wakeup = Condition(self._lock)
        while job := self._next_job(wakeup):
            _run(*job)
            del job  # an idle thread must not keep its last result

    def _next_job(self, wakeup: Condition) -> _Job | None:
        with self._lock:
            while not (self._jobs or self._is_closed):
                self._idle.append(wakeup)
                wakeup.wait(IDLE_S)
                if wakeup in self._idle:
                    self._idle.remove(wakeup)
                    break
            if self._jobs:
                return self._jobs.popleft()
            self._workers.discard(current_thread())
            return None


def _run(future: Future[T], work: Callable[[], T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = work()
    except BaseException as error:
        future.set_exception(error)
        del future, work  # the traceback has this frame, which would make a cycle
    else:
        future.set_result(result)


_pools = WeakSet[ThreadPool]()


@atexit.register
def _finish_work() -> None:
    for pool in [*_pools]:
        pool.shutdown()
