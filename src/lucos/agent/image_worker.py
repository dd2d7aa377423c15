"""The worker process that `lucos.control.image_worker` starts."""

from __future__ import annotations

import os
import signal
import socket
import sys
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from lucos.api import requests
from lucos.api.diskstream import DiskStream, IncomingDisk
from lucos.backups.control.file_session import FileSession, run_session
from lucos.cluster.disk_service import UNIT_VARIABLE, member_names, open_images, temporary_store
from lucos.common.errors import LucError, Refused
from lucos.common.jsonlines import Failure, print_line
from lucos.common.plain import amount
from lucos.control.config import AgentConfig
from lucos.control.image_worker import COPY_JOB, DOWNLOAD, FILE_SESSION, PIN_JOB, Report, Task
from lucos.images.formats.writer import blocks_of
from lucos.images.stores.outages import patiently
from lucos.model.image_source import ImageSource
from lucos.storage.copies.jobs import Job, PinJob, run_job, run_pin_job
from lucos.storage.image_operations import ImageOperations, StreamedSource
from lucos.storage.source_fetch import fetch_source

if TYPE_CHECKING:
    pass

CLIENT_SILENCE_S = 86_400.0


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
        print_line(Report(progress_bytes=(done_bytes, total_bytes)))

    if task.op == DOWNLOAD:
        return _download(operations, msgspec.json.decode(task.args, type=ImageSource))
    if task.op == PIN_JOB:
        return run_pin_job(operations.images, msgspec.json.decode(task.args, type=PinJob))
    if task.op == COPY_JOB:
        return run_job(operations.images, msgspec.json.decode(task.args, type=Job), task.connection, progress)
    request = msgspec.json.decode(task.args, type=requests.REQUESTS[task.op])
    if isinstance(request, requests.ImportImage | requests.ExportImage):
        return _carry(operations, request, task.connection)
    return operations.answer(request)


def _perform(task: Task) -> object:
    if task.op == FILE_SESSION:
        return run_session(msgspec.json.decode(task.args, type=FileSession), task.connection)
    if UNIT_VARIABLE in os.environ and (store := temporary_store(task.config)):
        raise Refused(
            f"the agent has temporary folders of its own, so it does not see the store {store}",
            hint="luc image works with it; for other programs move it out of /tmp and /var/tmp",
        )
    with closing(operations_of(task.config, task.user)) as operations:
        operations.emit = lambda event: print_line(Report(event=event))
        return _work(operations, task)


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    task = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Task)
    try:
        result = _perform(task)
    except LucError as error:
        print_line(Report(error=Failure.of(error)))
    else:
        print_line(Report(result=msgspec.Raw(msgspec.json.encode(result))))


if __name__ == "__main__":
    with suppress(KeyboardInterrupt, BrokenPipeError):  # the agent cancelled the request, or exited
        main()
