"""A child process of the agent that carries out one request on images or on the files of a backup.

That work takes CPU time and memory in proportion to the store, and the agent must answer its peers meanwhile.
The worker reads a `Task` from standard input, and prints a `Report` a line. For a request that carries disks
it inherits the client's connection, so their bytes never pass through the agent.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, TypeVar

import msgspec

from lucos.agent.config import AgentConfig
from lucos.agent.disks import UNIT_VARIABLE, member_names, open_images, temporary_store
from lucos.api import requests
from lucos.api.diskstream import DiskStream, IncomingDisk
from lucos.backups.control.file_session import FileSession, run_session
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.common.jsonlines import LINE_BYTES_MAX, Failure, encode_line
from lucos.common.plain import amount
from lucos.images.formats.writer import blocks_of
from lucos.images.stores.outages import patiently
from lucos.model import Event
from lucos.model.image_source import ImageSource
from lucos.model.ready import ready
from lucos.storage.copies.jobs import Job, run_job
from lucos.storage.copies.protocol import Copy
from lucos.storage.image_operations import ImageOperations, StreamedSource
from lucos.storage.source_fetch import fetch_source

if TYPE_CHECKING:
    from lucos.api.requests import Request

STOP_S = 10.0
"""Grace period between SIGTERM and SIGKILL. A kill harms the store no more than a power cut."""
CLIENT_SILENCE_S = 86_400.0
_COPY_JOB, _DOWNLOAD = "copy job", "download"
_FILE_SESSION = "backup files"

T = TypeVar("T")
CopyProgress = Callable[[int, int], Awaitable[None]]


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
    return await _run(task, request.result_type(), emit, None)


async def run_copy_job(
    config: AgentConfig, job: Job, progress: CopyProgress | None = None, connection: int = -1
) -> list[Copy]:
    task = Task(config, "", _COPY_JOB, msgspec.json.encode(job), connection)
    return await _run(task, list[Copy], None, progress)


async def run_fetch(
    config: AgentConfig, source: ImageSource, emit: Callable[[Event], Awaitable[None]]
) -> requests.FetchedImage:
    task = Task(config, "", _DOWNLOAD, msgspec.json.encode(source))
    return await _run(task, requests.FetchedImage, emit, None)


async def run_file_session(config: AgentConfig, session: FileSession, connection: int) -> tuple[int, int]:
    task = Task(config, "", _FILE_SESSION, msgspec.json.encode(session), connection)
    return await _run(task, tuple[int, int], None, None)


async def _run(
    task: Task, kind: type[T], emit: Callable[[Event], Awaitable[None]] | None, progress: CopyProgress | None
) -> T:
    config, connection = task.config, task.connection
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", __name__),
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
        raise OperationFailed(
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


def operations_of(config: AgentConfig, user: str) -> ImageOperations:
    """Open the cluster's image store for `user`. The caller closes it."""
    return ImageOperations(open_images(config), user, partial(member_names, config))


def _carry(
    operations: ImageOperations, request: requests.ImportImage | requests.ExportImage, descriptor: int
) -> object:
    """Stream an import or export over the client's socket. The agent sends any error as the last line."""
    tell = operations.reporter(request.subject)

    def waits(cause: str) -> None:
        if cause and request.events:
            tell(f"waiting for the image store{cause}")

    with socket.socket(fileno=descriptor) as connection:
        # With a time-out the descriptor stays non-blocking, as the agent needs it.
        connection.settimeout(CLIENT_SILENCE_S)
        stream = DiskStream(connection)
        operations.emit = lambda event: stream.send_line({"item": event})
        if isinstance(request, requests.ExportImage):
            version, disk = operations.export_disk(request)
            stream.send_line({"ok": True, "result": version})
            with patiently(waits):
                stream.send_disk(blocks_of(disk, lambda *_: None), disk.unreadable)
            return version
        operations.check_import(request)
        stream.send_line({"ok": True, "result": None})
        disks = [StreamedSource(IncomingDisk(stream, size_bytes)) for size_bytes in request.sizes_bytes]
        with patiently(waits):
            stream.send_line({"ok": True, "result": operations.import_disks(request, disks)})
        return None


def _download(operations: ImageOperations, source: ImageSource) -> requests.FetchedImage:
    tell = operations.reporter(source.image)

    def progress(step: str, done_bytes: int, total_bytes: int) -> None:
        tell(f"{step} {source.name}: {amount(done_bytes)} of {amount(total_bytes)}")

    return fetch_source(operations.images, source, progress)


def _work(operations: ImageOperations, task: Task) -> object:
    def progress(done_bytes: int, total_bytes: int) -> None:
        _report(Report(progress_bytes=(done_bytes, total_bytes)))

    if task.op == _DOWNLOAD:
        return _download(operations, msgspec.json.decode(task.args, type=ImageSource))
    if task.op == _COPY_JOB:
        return run_job(operations.images, msgspec.json.decode(task.args, type=Job), task.connection, progress)
    request = msgspec.json.decode(task.args, type=requests.REQUESTS[task.op])
    if isinstance(request, requests.ImportImage | requests.ExportImage):
        return _carry(operations, request, task.connection)
    return operations.answer(request)


def _report(report: Report) -> None:
    sys.stdout.buffer.write(encode_line(report))
    sys.stdout.buffer.flush()


def _perform(task: Task) -> object:
    if task.op == _FILE_SESSION:
        return run_session(msgspec.json.decode(task.args, type=FileSession), task.connection)
    if UNIT_VARIABLE in os.environ and (store := temporary_store(task.config)):
        raise Refused(
            f"the agent has temporary folders of its own, so it does not see the store {store}",
            hint="luc image works with it; for other programs move it out of /tmp and /var/tmp",
        )
    with closing(operations_of(task.config, task.user)) as operations:
        operations.emit = lambda event: _report(Report(event=event))
        return _work(operations, task)


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    task = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Task)
    try:
        result = _perform(task)
    except LucError as error:
        _report(Report(error=Failure.of(error)))
    else:
        _report(Report(result=msgspec.Raw(msgspec.json.encode(result))))


if __name__ == "__main__":
    with suppress(KeyboardInterrupt, BrokenPipeError):  # the agent cancelled the request, or exited
        main()
