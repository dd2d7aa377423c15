"""A child process of the agent that carries out one request on images or on the files of a backup.

That work takes CPU time and memory in proportion to the store, and the agent must answer its peers meanwhile.
The worker reads a `Task` from standard input, and prints a `Report` a line. For a request that carries disks
it inherits the client's connection, so their bytes never pass through the agent.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, TypeVar
from weakref import WeakValueDictionary

import msgspec

from lucos.api import requests
from lucos.common.errors import OperationFailed
from lucos.common.jsonlines import LINE_BYTES_MAX, Failure
from lucos.common.streams import SocketStream
from lucos.control.config import AgentConfig
from lucos.control.context import Context
from lucos.model import Event
from lucos.model.image_source import ImageSource
from lucos.model.ready import ready
from lucos.storage.copies.jobs import Job, PinJob
from lucos.storage.copies.protocol import Copy

if TYPE_CHECKING:
    from lucos.api.requests import Request


STOP_S = 10.0
"""Grace period between SIGTERM and SIGKILL. A kill harms the store no more than a power cut."""
COPY_JOB, PIN_JOB, DOWNLOAD = "copy job", "pin job", "download"
FILE_SESSION = "backup files"

T = TypeVar("T")
CopyProgress = Callable[[int, int], Awaitable[None]]

WORKERS_MAX = 8
"""Concurrency limit, counted separately for disk transfers and other requests. Further requests wait."""
ALL_OWNERS_WORKERS_MAX, OWNER_WORKERS_MAX = 6, 2
"""Limits for confined callers, together and each. A slow client can hold a worker for hours."""


class _WorkerDied(OperationFailed):
    """The worker has ended without a final report."""


class Task(msgspec.Struct, frozen=True):
    """The worker's input. `connection` is the descriptor of the client's socket, or -1."""

    config: AgentConfig
    user: str
    op: str
    args: bytes
    connection: int = -1


@ready
class Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of worker output: a progress event, or the final error or result."""

    event: Event | None = None
    progress_bytes: tuple[int, int] | None = None
    error: Failure | None = None
    result: msgspec.Raw = msgspec.Raw(b"null")


async def run_worker(
    config: AgentConfig,
    user: str,
    request: Request[T],
    emit: Callable[[Event], Awaitable[None]],
    connection: int = -1,
) -> T:
    """Run a request in a new worker and return the result. Cancellation interrupts the worker."""
    task = Task(config, user, request.op, msgspec.json.encode(request), connection)
    return await run_task(task, request.result_type(), emit, None)


async def run_copy_job(
    config: AgentConfig, job: Job, progress: CopyProgress | None = None, connection: int = -1
) -> list[Copy]:
    task = Task(config, "", COPY_JOB, msgspec.json.encode(job), connection)
    return await run_task(task, list[Copy], None, progress)


async def run_pin_job(config: AgentConfig, job: PinJob, kind: type[T]) -> T:
    return await run_task(Task(config, "", PIN_JOB, msgspec.json.encode(job)), kind, None, None)


async def run_fetch(
    config: AgentConfig, source: ImageSource, emit: Callable[[Event], Awaitable[None]]
) -> requests.FetchedImage:
    task = Task(config, "", DOWNLOAD, msgspec.json.encode(source))
    return await run_task(task, requests.FetchedImage, emit, None)


async def run_task(
    task: Task, kind: type[T], emit: Callable[[Event], Awaitable[None]] | None, progress: CopyProgress | None
) -> T:
    config, connection = task.config, task.connection
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "lucos.agent.image_worker"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=LINE_BYTES_MAX,
        pass_fds=(connection,) if connection >= 0 else (),
        env=os.environ | {"LUC_SOCKET": config.agent.socket},
    )
    assert worker.stdin is not None
    assert worker.stdout is not None
    try:
        worker.stdin.write(msgspec.msgpack.encode(task))  # JSON has no inf, which settings may have
        worker.stdin.close()
        while (line := await worker.stdout.readline()).endswith(b"\n"):
            report = msgspec.json.decode(line, type=Report)
            if report.event and emit:
                await emit(report.event)
            if report.progress_bytes and progress:
                await progress(*report.progress_bytes)
            if report.event or report.progress_bytes:
                continue
            await worker.wait()
            if report.error:
                raise report.error.error()
            return msgspec.json.decode(report.result, type=kind)
        raise _WorkerDied(
            f"the process for {task.op} on {config.agent.node} ended with {await worker.wait()}",
            hint="journalctl -u luc-agent says why; luc image ls shows what is there",
        )
    finally:
        await _stop(worker)


async def _stop(worker: asyncio.subprocess.Process) -> None:
    if worker.returncode is None:
        try:
            with suppress(ProcessLookupError, TimeoutError):
                worker.terminate()
                await asyncio.wait_for(worker.communicate(), STOP_S)
        finally:
            with suppress(ProcessLookupError):
                worker.kill()


_slots: WeakValueDictionary[object, asyncio.Semaphore] = WeakValueDictionary()


async def in_worker(context: Context, request: requests.Request[T]) -> T:
    connection = -1
    if request.carries_bytes:
        assert isinstance(context.stream, SocketStream)
        connection = context.stream.lend()
    async with worker_slot(context, carries_bytes=request.carries_bytes):
        config, user = context.agent.config, context.caller.owner
        try:
            return await run_worker(config, user, request, context.emit, connection)
        except (_WorkerDied, asyncio.CancelledError):
            # The worker may have stopped inside a piece, where an error line would pass for disk data.
            if isinstance(request, requests.ExportImage):
                await context.stream.close()
            raise


@asynccontextmanager
async def worker_slot(context: Context, *, carries_bytes: bool) -> AsyncIterator[None]:
    limits = {"host": WORKERS_MAX}
    if owner := context.caller.confined_to:
        limits = {f"owner {owner}": OWNER_WORKERS_MAX, "owners": ALL_OWNERS_WORKERS_MAX, **limits}
    async with AsyncExitStack() as held:
        for group, limit in limits.items():
            key = context.whole_agent, carries_bytes, group
            if (slots := _slots.setdefault(key, asyncio.Semaphore(limit))).locked():
                await context.progress("", f"waiting for one of {limit} other image operations to end")
            await held.enter_async_context(slots)
        yield
