"""Serves a client of `browsebackup` or `readbackup`. It runs in a worker process, as libguestfs blocks."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import IO, TYPE_CHECKING

import msgspec

from lucos.api.backups import TargetAccess
from lucos.common.errors import InputError, LucError
from lucos.common.jsonlines import Failure, LineReader, LineTooLong, encode_line
from lucos.control.config import AgentConfig
from lucos.control.image_worker import FILE_SESSION, Task, run_task

if TYPE_CHECKING:
    from lucos.backups.files import Chunks, DiskFiles


IDLE_S = 600.0
ENTRIES_MAX = 10_000
PIECE_BYTES = 192 * 1024
_QUESTION_BYTES_MAX = 32 * 1024
_INDEX_BYTES_MAX = 32


class FileSession(msgspec.Struct, frozen=True):
    access: TargetAccess
    backup: str
    disk: str
    volume: str | None
    """None serves the disk's chunks, and opens no file system."""


class _Question(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    path: str
    download: bool = False


def run_session(session: FileSession, descriptor: int) -> tuple[int, int]:
    """Returns the sizes of the disk and of its chunks."""
    # Imported here, so that other workers start faster.
    from lucos.backups.files import chunks_of, open_files
    from lucos.backups.rows import target_of
    from lucos.hypervisors.common.kvm_probe import kvm_works
    from lucos.storage.repository import Repository

    with socket.socket(fileno=descriptor) as client, Repository.open(target_of(session.access)) as repository:
        client.set_inheritable(False)
        client.settimeout(IDLE_S)
        disk = chunks_of(repository.pages, repository.backup(session.backup).disks[session.disk])
        if session.volume is None:
            _serve_chunks(disk, client)
        else:
            with open_files(disk, session.volume, kvm=kvm_works()) as files:
                serve_files(files, client)
        return disk.size_bytes, disk.chunk_bytes


def _serve_chunks(disk: Chunks, client: socket.socket) -> None:
    lines = LineReader(client, _INDEX_BYTES_MAX)
    with suppress(EOFError, OSError, LineTooLong):
        client.sendall(encode_line({"ok": True, "result": (disk.size_bytes, disk.chunk_bytes)}))
        while True:
            line = lines.read()
            try:
                if not line.isdigit() or int(line) * disk.chunk_bytes >= disk.size_bytes:
                    raise InputError("the disk has no such chunk", hint="send an index from 0")
                client.sendall(encode_line({"ok": True, "result": disk.fetch(int(line))}))
            except LucError as error:
                client.sendall(encode_line({"ok": False, "error": Failure.of(error)}))


def serve_files(files: DiskFiles, client: socket.socket) -> None:
    """Answer questions until the client leaves or idles."""

    def answer(result: object) -> None:
        client.sendall(encode_line({"ok": True, "result": result}))

    def send(stream: IO[bytes]) -> None:
        while piece := stream.read(PIECE_BYTES):
            answer(piece)

    lines = LineReader(client, _QUESTION_BYTES_MAX)
    with suppress(EOFError, OSError, LineTooLong):
        answer([str(each) for each in files.volumes if each.name not in files.mounted.values()])
        while True:
            line = lines.read()
            try:
                if (question := _decoded(line)).download:
                    files.read(question.path, send)
                    answer(None)
                else:
                    entries = files.entries(question.path)
                    answer({"entries": entries[:ENTRIES_MAX], "total": len(entries)})
            except LucError as error:
                client.sendall(encode_line({"ok": False, "error": Failure.of(error)}))


def _decoded(line: bytes) -> _Question:
    try:
        return msgspec.json.decode(line, type=_Question)
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise InputError(f"not a question about a file: {error}", hint='send {"path": "/etc"}') from None


async def run_file_session(config: AgentConfig, session: FileSession, connection: int) -> tuple[int, int]:
    task = Task(config, "", FILE_SESSION, msgspec.json.encode(session), connection)
    return await run_task(task, tuple[int, int], None, None)
