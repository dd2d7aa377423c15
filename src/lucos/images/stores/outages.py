"""Long transfers wait for a store that is unreachable. All other requests fail at once.

A transfer runs within `patiently`. Its idempotent steps run through `ride_out`, above the failover between
stores, so a step waits only if no store can serve it. Only the transfer's own threads wait.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import wraps
from typing import Generic, ParamSpec, TypeVar

from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, unwrapped
from lucos.common.retries import Attempts
from lucos.common.thread_pool import ThreadPool
from lucos.images.stores.base import StoreAway

OUTAGE_S = 240.0
"""How long a step is retried. Less than the hypervisor's `STANDSTILL_S`, so the error names the cause."""
PAUSES = Backoff(0.5, 8.0)
TELL_S = 0.1
PIECE_S, PIECE_MIN_BYTES = 4.0, 1 << 20

Tell = Callable[[str], None]
"""Gets a suffix for the progress text, every `TELL_S` of a pause, and "" after it. Raises to cancel."""
_Progress = Callable[[str, int, int], None]

_P = ParamSpec("_P")
_T = TypeVar("_T")


@dataclass
class _Transfer:
    tell: Tell
    gave_up: bool = False


_transfer: ContextVar[_Transfer | None] = ContextVar("transfer", default=None)
_attempt: ContextVar[int] = ContextVar("attempt", default=0)

log = logging.getLogger("lucos.images")


@contextmanager
def patiently(tell: Tell | None) -> Iterator[None]:
    """Within this context, `ride_out` waits, unless `tell` is None. An outer transfer keeps its `tell`."""
    token = _transfer.set(_transfer.get() or _Transfer(tell) if tell else None)
    try:
        yield
    except KeyboardInterrupt:
        if transfer := _transfer.get():
            transfer.gave_up = True
        raise
    finally:
        _transfer.reset(token)


@contextmanager
def patient_progress(progress: _Progress, step: str) -> Iterator[_Progress]:
    """Like `patiently`. A wait repeats the last report to the yielded function, with its cause."""
    last = step, 0, 0

    def report(step: str, done_bytes: int, total_bytes: int) -> None:
        nonlocal last
        last = step, done_bytes, total_bytes
        progress(*last)

    with patiently(lambda waiting: progress(last[0] + waiting, *last[1:])):
        yield report


def paced(extents: Iterable[tuple[int, int]], max_bytes: int) -> Iterator[tuple[int, int]]:
    """Cut (offset, size) ranges into pieces that take the caller about `PIECE_S` each.

    So a transfer on a slow link reports progress before it counts as stalled, and opens few connections.
    """
    piece_bytes = min(PIECE_MIN_BYTES, max_bytes)
    for offset, size_bytes in extents:
        at, end = offset, offset + size_bytes
        while at < end:
            began_s = time.monotonic()
            yield at, min(piece_bytes, end - at)
            at += piece_bytes
            is_fast = time.monotonic() < began_s + PIECE_S
            piece_bytes = min(2 * piece_bytes if is_fast else PIECE_MIN_BYTES, max_bytes)


class TransferThreads(ThreadPool):
    """Runs work as a part of the submitting thread's transfer."""

    def submit(self, fn: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        context = copy_context()
        return super().submit(lambda: context.run(fn, *args, **kwargs))


def outage_attempts() -> Attempts:
    """The same pauses and limit, for a transfer that cannot block in `ride_out`."""
    return Attempts(PAUSES, OUTAGE_S)


def attempt() -> int:
    """Which attempt of `ride_out` this is, from 1; 0 if a failure will not be retried."""
    return _attempt.get()


def retried(step: Callable[_P, _T]) -> Callable[_P, _T]:
    """`ride_out` as a decorator."""
    return wraps(step)(lambda *args, **kwargs: ride_out(lambda: step(*args, **kwargs)))


def ride_out(step: Callable[[], _T]) -> _T:
    """Repeat `step` while a store is unreachable."""
    transfer = _transfer.get()
    if transfer is None or attempt():
        return step()
    token, pause_s, until_s = _attempt.set(1), 0.0, 0.0
    try:
        while True:
            try:
                result = step()
                break
            except (StoreAway, OSError) as error:
                if (away := _outage(error)) is None:
                    raise
                until_s = until_s or time.monotonic() + OUTAGE_S
                if transfer.gave_up or time.monotonic() >= until_s:
                    transfer.gave_up = True  # its other threads and its clean-up must not wait again
                    raise
            pause_s = PAUSES.after(pause_s)
            log.info("retrying in %g s: %s", pause_s, away.message)
            for _ in Attempts(TELL_S, pause_s):
                transfer.tell(f" (retrying: {away.message})")
            _attempt.set(attempt() + 1)
    finally:
        _attempt.reset(token)
    if pause_s:
        with suppress(LucError):  # the step has taken effect, so a cancellation must wait for the next
            transfer.tell("")
    return result


class Started(Generic[_T]):
    """A step on threads that others share. If it meets an outage, `result` repeats it in its own thread."""

    def __init__(self, threads: Executor, step: Callable[[], _T]) -> None:
        self._step, self.future = step, threads.submit(step)

    def result(self) -> _T:
        return ride_out(lambda: self._step() if attempt() > 1 else self.future.result())


def _outage(error: BaseException | None) -> StoreAway | None:
    _, cause = unwrapped(error)
    return cause if isinstance(cause, StoreAway) and cause.transient else None
