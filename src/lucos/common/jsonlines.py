"""Lines of JSON, as the agent's socket, the disk service's socket and the port for joining carry them.

A message is one line, of bounded length. An error is a `Failure`. Raw bytes may follow a line. With asyncio,
`StreamReader.readline` and its `limit` take the place of `LineReader`.
"""

from __future__ import annotations

import socket
import sys
from typing import Self

import msgspec

from lucos.common.errors import ErrorKind, LucError, from_wire

LINE_BYTES_MAX = 64 * 1024 * 1024
_READ_BYTES = 65536


class Failure(msgspec.Struct, frozen=True):
    """An error on the wire. `kind` names its class in `lucos.common.errors`. `cause` may say more."""

    kind: ErrorKind = ErrorKind.OTHER
    message: str = ""
    hint: str = ""
    cause: ErrorKind | msgspec.UnsetType = msgspec.UNSET

    @classmethod
    def of(cls, error: LucError) -> Self:
        return cls(error.kind, error.message, error.hint, error.cause or msgspec.UNSET)

    def error(self) -> LucError:
        return from_wire(
            ErrorKind.STALE if self.cause == ErrorKind.STALE else self.kind, self.message, self.hint
        )


def defect(error: BaseException, log: str = "the agent's log") -> LucError:
    """The error that a client gets for an unexpected exception."""
    hint = f"{log} has the details; this is a defect worth reporting"
    return LucError(f"internal error: {type(error).__name__}: {error}", hint=hint)


def encode_line(value: object) -> bytes:
    return msgspec.json.encode(value) + b"\n"


OPENED = encode_line({"ok": True, "result": None})
"""The success reply to a client that opens a stream. Raw bytes follow it."""


class LineTooLong(ValueError):
    pass


def print_line(message: object) -> None:
    """For a child process that reports to its parent."""
    sys.stdout.buffer.write(encode_line(message))
    sys.stdout.buffer.flush()


class LineReader:
    """Reads lines from a blocking socket. `pending` is what has come after the last one."""

    def __init__(
        self, connection: socket.socket, bytes_max: int = LINE_BYTES_MAX, pending: bytes = b""
    ) -> None:
        self._connection = connection
        self._bytes_max = bytes_max
        self.pending = bytearray(pending)

    def read(self) -> bytes:
        """The next line. Raises `EOFError` if the connection ends before it, `LineTooLong`, and `OSError`."""
        searched = 0
        while (end := self.pending.find(b"\n", searched, self._bytes_max)) < 0:
            if (searched := len(self.pending)) >= self._bytes_max:
                raise LineTooLong(f"a line of more than {self._bytes_max} bytes")
            if not (data := self._connection.recv(_READ_BYTES)):
                raise EOFError
            self.pending += data
        line = bytes(self.pending[:end])
        del self.pending[: end + 1]
        return line
