"""Bounds calls to a network file system, which block for as long as its server is unreachable."""

from __future__ import annotations

import errno
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from threading import Thread
from typing import TypeVar

ANSWER_S = 10.0
SILENT = "does not answer"

T = TypeVar("T")

_blocked: dict[Path, Thread] = {}


def is_silent(pool: Path) -> bool:
    return pool in _blocked and _blocked[pool].is_alive()


def bounded(pool: Path, read: Callable[[], T]) -> T:
    """Raises `TimeoutError` after `ANSWER_S`, and from then on at once, until that `read` has returned."""
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(read())
        except BaseException as error:
            result.set_exception(error)

    if not is_silent(pool):
        (thread := Thread(target=run, name="shared-pool", daemon=True)).start()
        if wait([result], ANSWER_S).done:
            return result.result()
        _blocked[pool] = thread
    raise TimeoutError(errno.ETIMEDOUT, f"the server {SILENT}")
