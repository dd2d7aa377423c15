"""Background tasks that end with their owner, concurrent calls, and blocking calls that may hang."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextlib import asynccontextmanager
from threading import Thread
from typing import Any, TypeVar

from lucos.common.errors import LucError

T = TypeVar("T")


class Tasks(set[asyncio.Task[Any]]):
    """The unfinished tasks of one owner. The loop itself keeps only weak references."""

    def spawn(self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name=name)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Their errors are ignored."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@asynccontextmanager
async def running(*works: Coroutine[Any, Any, T]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Run tasks until the block ends."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        yield tasks
    finally:
        await cancel_and_wait(*tasks)


def in_thread(work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a new daemon thread, so that a hang blocks neither the thread pool nor shutdown."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(work())
        except BaseException as error:
            done.set_exception(error)

    Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(done)


async def race(*works: Coroutine[Any, Any, object]) -> None:
    """Run until the first of `works` returns or raises."""
    async with running(*works) as tasks:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        next(task for task in tasks if task.done()).result()


async def try_all(
    names: Iterable[str], work: Callable[[str], Awaitable[T]], at_once: int | None = None
) -> dict[str, T | LucError]:
    """Run `work` for all names concurrently. Returns each result or error, in the order of `names`."""
    names = [*names]
    turns = asyncio.Semaphore(at_once or len(names))

    async def attempt(name: str) -> T | LucError:
        try:
            async with turns:
                return await work(name)
        except LucError as error:
            return error

    return dict(zip(names, await asyncio.gather(*map(attempt, names)), strict=True))


async def successes(
    names: Iterable[str], work: Callable[[str], Awaitable[T]], at_once: int | None = None
) -> dict[str, T]:
    """As `try_all`, without the names whose work has failed."""
    results = await try_all(names, work, at_once)
    return {name: result for name, result in results.items() if not isinstance(result, LucError)}
