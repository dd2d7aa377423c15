"""Requests to the process that has a disk open: a socket in the disk's folder, one line of JSON each way."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingUnixStreamServer
from threading import Thread
from typing import Any, TypeVar

import msgspec

from lucos.errors import LucError, Unreachable, from_wire
from lucos.model.ready import ready

NAME = "control.sock"
REQUEST_BYTES_MAX = 1024 * 1024

log = logging.getLogger(__name__)

T = TypeVar("T")
Operations = Mapping[str, Callable[..., object]]


class NoAnswer(Unreachable):
    """Of the process that was asked, and not of a host that this one asked in turn."""


@ready
class _Request(msgspec.Struct):
    op: str
    args: dict[str, Any] = {}


@ready
class _Answer(msgspec.Struct, omit_defaults=True):
    result: msgspec.Raw = msgspec.Raw(b"null")
    error: tuple[str, str, str] | None = None
    """Kind, message and hint of a `LucError`."""


@contextmanager
def answering(folder: Path, operations: Operations) -> Iterator[None]:
    """Answer requests by `operations` meanwhile; only the process that has the disk's lock may."""
    with _address(folder) as address:
        with suppress(FileNotFoundError):
            os.unlink(address)  # left by a process that was killed
        with _Server(address, operations) as server:
            Thread(target=server.serve_forever, args=(0.1,), name="control", daemon=True).start()
            try:
                yield
            finally:
                os.unlink(address)
                server.shutdown()


def ask(folder: Path, op: str, result: type[T], **args: object) -> T:
    """The answer of the process that has the disk in `folder` open, or the error that it raised.

    Raises `Unreachable` when there is none. Waits as long as it takes.
    """
    return ask_within(None, folder, op, result, **args)


def ask_within(silence_s: float | None, folder: Path, op: str, result: type[T], /, **args: object) -> T:
    """Like `ask`, but a process that is silent for so long is `Unreachable` too."""
    try:
        with _address(folder) as address, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(silence_s)
            connection.connect(address)
            connection.sendall(msgspec.json.encode(_Request(op, args)) + b"\n")
            with connection.makefile("rb") as lines:
                answer = msgspec.json.decode(lines.readline(), type=_Answer)
    except (OSError, msgspec.DecodeError):
        raise NoAnswer(f"no process serves the disk in {folder}") from None
    if answer.error:
        raise from_wire(*answer.error)
    return msgspec.json.decode(answer.result, type=result)


def answers(folder: Path) -> bool:
    """Whether a process has the disk in `folder` open, or serves the disks there."""
    try:
        with _address(folder) as address, socket.socket(socket.AF_UNIX) as connection:
            return connection.connect_ex(address) == 0
    except FileNotFoundError:
        return False


@contextmanager
def _address(folder: Path) -> Iterator[str]:
    """The socket by way of its open folder: a socket's address has room for some 100 bytes only."""
    fd = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{fd}/{NAME}"
    finally:
        os.close(fd)


class _Server(ThreadingUnixStreamServer):
    daemon_threads = True

    def __init__(self, address: str, operations: Operations) -> None:
        super().__init__(address, _Handler)
        self.operations = operations


class _Handler(StreamRequestHandler):
    server: _Server

    def handle(self) -> None:
        line = self.rfile.readline(REQUEST_BYTES_MAX)
        if not line:
            return  # somebody looked whether this process is there
        try:
            request = msgspec.json.decode(line, type=_Request)
            result = self.server.operations[request.op](**request.args)
            answer = _Answer(msgspec.Raw(msgspec.json.encode(result)))
        except LucError as error:
            answer = _Answer(error=(error.kind, error.message, error.hint))
        except Exception as error:
            log.exception("request failed")
            answer = _Answer(
                error=(LucError.__name__, f"internal error: {type(error).__name__}: {error}", "")
            )
        with suppress(ConnectionError):  # nobody waits for it any more
            self.wfile.write(msgspec.json.encode(answer) + b"\n")
