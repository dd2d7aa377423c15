"""Bounds calls to a pool, which block for as long as its drive hangs or its server is unreachable."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Lock, Thread
from typing import Any, TypeVar

ANSWER_S = 10.0
SILENT = "does not answer"

T = TypeVar("T")

_blocked: dict[Path, Future[Any]] = {}


def in_background(call: Callable[[], T]) -> Future[T]:
    """Unlike an executor's thread, this one does not delay the exit of the process."""
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:
            result.set_exception(error)

    Thread(target=run, name="pool", daemon=True).start()
    return result


def is_silent(pool: Path) -> bool:
    return pool in _blocked and not _blocked[pool].done()


def bounded(pool: Path, read: Callable[[], T]) -> T:
    """Raises `TimeoutError` after `ANSWER_S`, and from then on at once, until that `read` has returned."""
    if not is_silent(pool):
        if wait([result := in_background(read)], ANSWER_S).done:
            return result.result()
        _blocked[pool] = result
    raise TimeoutError(errno.ETIMEDOUT, f"it {SILENT}", str(pool))


class PoolLocks:
    """A lock for each pool, by key."""

    def __init__(self) -> None:
        self._locks: dict[str, Lock] = {}
        self._stuck: set[str] = set()

    def __getitem__(self, key: str) -> Lock:
        return self._locks.setdefault(key, Lock())

    @contextmanager
    def all(self, keys: Iterable[str]) -> Iterator[set[str]]:
        """Take these locks and that of the default pool. Yields the keys of those whose holder hangs."""
        with ExitStack() as locks:
            for key in sorted({*keys} - {""}):
                if self[key].acquire(timeout=0.0 if key in self._stuck else ANSWER_S):
                    locks.callback(self[key].release)
                    self._stuck.discard(key)
                else:
                    self._stuck.add(key)
            with self[""]:
                yield {*self._stuck}
