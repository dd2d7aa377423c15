"""Requests to the process that has a disk open: a socket in the disk's folder, one line of JSON each way."""

from __future__ import annotations

import errno
import logging
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingUnixStreamServer
from threading import Thread
from typing import Any, ClassVar, Generic, NamedTuple, ParamSpec, TypeVar, get_args

import msgspec

from lucos.common.errors import ErrorKind, LucError, OperationFailed, Refused, Unreachable, from_wire
from lucos.common.jsonlines import LineReader, LineTooLong, defect, encode_line
from lucos.model.ready import ready

NAME = "control.sock"

log = logging.getLogger(__name__)

T = TypeVar("T")
P = ParamSpec("P")
R = TypeVar("R", bound="Request[Any]")


class NoAnswer(Unreachable):
    """The local process did not answer. Not raised for a remote host that the process contacted."""


class Unsupported(Refused):
    """The process lacks the operation, or an argument of it, and has done nothing."""


class Request(msgspec.Struct, Generic[T], omit_defaults=True):
    """The fields are the arguments of an operation, and `T` is its answer. Declare each with `request`."""

    op: ClassVar[str]
    answers: ClassVar[msgspec.json.Decoder[Any]]


def request(op: str) -> Callable[[type[R]], type[R]]:
    """Class decorator: give a `Request` its name on the wire, and build its decoders (see `ready`)."""

    def declare(kind: type[R]) -> type[R]:
        (answer,) = get_args(kind.__orig_bases__[0])  # type: ignore[attr-defined]
        kind.op, kind.answers = op, msgspec.json.Decoder(answer)
        return ready(kind)

    return declare


class Operation(NamedTuple):
    kind: type[Request[Any]]
    handler: Callable[..., object]
    takes_request: bool = False

    def perform(self, asked: Request[Any]) -> object:
        return self.handler(asked) if self.takes_request else self.handler(**msgspec.structs.asdict(asked))


def operation(kind: Callable[P, Request[T]]) -> Callable[[Callable[P, T]], Operation]:
    """A row of a server's table: `operation(Kind)(handler)`. The handler gets the request's fields by name.

    In two calls, as mypy then holds the handler's parameters and result to the request.
    """
    assert isinstance(kind, type)
    return lambda handler: Operation(kind, handler)


def request_operation(kind: type[R], handler: Callable[[R], object]) -> Operation:
    """Like `operation`, for a handler that takes the request itself."""
    return Operation(kind, handler, takes_request=True)


@ready
class _Call(msgspec.Struct):
    op: str
    args: dict[str, Any] = {}


class _Failure(NamedTuple):
    """On this socket an error is a list of three."""

    kind: ErrorKind
    message: str
    hint: str

    @classmethod
    def of(cls, error: LucError) -> _Failure:
        return cls(error.kind, error.message, error.hint)


@ready
class _Answer(msgspec.Struct, omit_defaults=True):
    result: msgspec.Raw = msgspec.Raw(b"null")
    error: _Failure | None = None
    unsupported: bool | None = None
    """With an error: whether it is `Unsupported`. Agents of 0.4.0 need it also when it is False."""


@contextmanager
def answering(folder: Path, operations: Iterable[Operation]) -> Iterator[None]:
    """Serve `operations` within this context. Only the process that holds the disk's lock may call this."""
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


def ask(folder: Path, request: Request[T], silence_s: float | None = None) -> T:
    """Send a request to the process that serves `folder`. Returns its answer or raises its error.

    Raises `NoAnswer` if no process listens, or after the timeout `silence_s` (none by default).
    """
    call = _Call(request.op, msgspec.to_builtins(request))
    try:
        with _address(folder) as address, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(silence_s)
            connection.connect(address)
            connection.sendall(encode_line(call))
            answer = msgspec.json.decode(LineReader(connection).read(), type=_Answer)
    except (OSError, EOFError, LineTooLong, msgspec.DecodeError):
        raise NoAnswer(f"no process serves the disk in {folder}") from None
    if failure := answer.error:
        if answer.unsupported:
            raise Unsupported(failure.message, hint=failure.hint)
        raise from_wire(*failure)
    result: T = request.answers.decode(answer.result)
    return result


def answers(folder: Path) -> bool:
    """Whether a process has the disk in `folder` open, or serves the disks there."""
    return server_pid(folder) is not None


def server_pid(folder: Path) -> int | None:
    """The id of the process that serves `folder`; 0 if in another PID namespace, None if there is none."""
    with (
        suppress(FileNotFoundError),
        _address(folder) as address,
        socket.socket(socket.AF_UNIX) as connection,
    ):
        if connection.connect_ex(address) == 0:
            return connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)  # its first field
    return None


@contextmanager
def _address(folder: Path) -> Iterator[str]:
    """A short path to the socket, through /proc/self/fd: socket addresses are limited to about 100 bytes."""
    fd = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{fd}/{NAME}"
    finally:
        os.close(fd)


class _Server(ThreadingUnixStreamServer):
    daemon_threads = True

    def __init__(self, address: str, operations: Iterable[Operation]) -> None:
        super().__init__(address, _Handler)
        self.operations = {each.kind.op: each for each in operations}


def _explained(error: Exception) -> LucError:
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
        state = "read-only" if error.errno == errno.EROFS else "full"
        drive = f"the drive with {error.filename}" if error.filename else "a drive"
        return OperationFailed(f"{drive} is {state}", hint="luc doctor --all checks the drives of all hosts")
    return defect(error, "the disk service's log")


class _Handler(BaseRequestHandler):
    server: _Server

    def handle(self) -> None:
        try:
            line = LineReader(self.request).read()
        except (EOFError, ConnectionError):
            return  # a liveness probe
        except LineTooLong:
            line = b""  # no request either
        try:
            result = self._perform(msgspec.json.decode(line, type=_Call))
            answer = _Answer(msgspec.Raw(msgspec.json.encode(result)))
        except LucError as error:
            answer = _Answer(error=_Failure.of(error), unsupported=isinstance(error, Unsupported))
        except Exception as error:
            log.exception("request failed")
            answer = _Answer(error=_Failure.of(_explained(error)), unsupported=False)
        with suppress(ConnectionError):  # nobody waits for it any more
            self.request.sendall(encode_line(answer))

    def _perform(self, call: _Call) -> object:
        if call.op not in self.server.operations:
            raise Unsupported(f"no such operation: {call.op}")
        kind = (found := self.server.operations[call.op]).kind
        if unknown := sorted(call.args.keys() - kind.__struct_fields__):
            raise Unsupported(f"{call.op} got an unexpected keyword: {', '.join(unknown)}")
        return found.perform(msgspec.convert(call.args, kind, str_keys=True))
