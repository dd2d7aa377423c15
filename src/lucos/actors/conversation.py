"""Runs an actor's protocol as one coroutine, in which each `await` waits for an answer.

There is no event loop. The `receive` that gets an answer advances the coroutine by one step.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any, Generic, TypeVar

from lucos.common.errors import LucError

T = TypeVar("T")


class Reply(Generic[T]):
    """`await Reply(begin)` calls `begin(then)`, and returns the value that is later passed to `then`."""

    def __init__(self, begin: Callable[[Callable[[T], None]], object]) -> None:
        self.begin = begin

    def __await__(self) -> Generator[Reply[T], T, T]:
        return (yield self)


async def success(begin: Callable[[Callable[[LucError | None], None]], object]) -> None:
    """Like `Reply`, for a callback that gets an error or None. Raises the error."""
    error = await Reply(begin)
    if error is not None:
        raise error


def perform(conversation: Coroutine[Reply[Any], Any, None]) -> None:
    """Start a coroutine. Its exceptions escape from the `receive` that advances it."""

    def go_on(answer: Any) -> None:
        try:
            reply = conversation.send(answer)
        except StopIteration:
            return
        reply.begin(go_on)

    go_on(None)


async def together(work: Sequence[Callable[[], Coroutine[Reply[Any], Any, T]]], at_once: int) -> list[T]:
    """Run coroutines, `at_once` at a time, and return their results.

    The first `LucError` is raised after all have finished.
    """
    results: dict[int, T] = {}
    errors: list[LucError] = []
    waiting, running = iter(enumerate(work)), min(at_once, len(work))

    async def worker(then: Callable[[None], None]) -> None:
        nonlocal running
        for number, job in waiting:
            try:
                results[number] = await job()
            except LucError as error:
                errors.append(error)
        running -= 1
        if not running:
            then(None)

    def begin(then: Callable[[None], None]) -> None:
        for _ in range(running):
            perform(worker(then))

    if work:
        await Reply(begin)
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(work))]
