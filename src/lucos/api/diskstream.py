"""Disks travel over the socket as raw data without their holes.

A disk is any number of pieces and an end. A piece is a line `{"offset": N, "size_bytes": N}` and then that
many bytes. Pieces come in order and do not overlap; the rest of the disk is zeros. The end is a line
`{"ok": true}`. A disk without it is incomplete, and the agent keeps nothing of it.

After the answer to `exportimage` the agent sends one disk. After the answer to `importimage` the client sends
each disk, and then gets a second answer, a `list[ImageVersion]`. If the agent fails on the way, its last line
is `{"ok": false, "error": ...}`.

With `salvage`, a line `{"unreadable": [OFFSET, SIZE]}` for each damaged range comes before the end.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

import msgspec

from lucos.api.answers import ImageVersion
from lucos.api.client import Client, OnEvent
from lucos.api.errors import ConnectionLost
from lucos.api.requests import ExportImage, ImportImage
from lucos.common.errors import InputError
from lucos.common.jsonlines import Failure, LineReader, LineTooLong, encode_line
from lucos.model.ready import ready

Pieces = Iterable[tuple[int, bytes | memoryview]]
"""(offset, data) of each data extent, by ascending offset."""

_SEND_BUFFER_BYTES = 4 * 1024 * 1024


@ready
class _Line(msgspec.Struct, forbid_unknown_fields=True):
    offset: int = 0
    size_bytes: int = 0
    unreadable: tuple[int, int] | None = None
    ok: bool | None = None
    result: list[ImageVersion] = []
    error: Failure = Failure()


class DiskStream:
    """One end of a connection that carries disks. Calls block, and raise `Unreachable` when it has ended."""

    def __init__(self, connection: socket.socket, pending: bytes = b"") -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        self._connection = connection
        self._lines = LineReader(connection, pending=pending)

    def send_line(self, value: object) -> None:
        self._send(encode_line(value))

    def send_disk(self, pieces: Pieces, unreadable: Iterable[tuple[int, int]] = ()) -> None:
        """`unreadable` is read after the last piece."""
        for offset, data in pieces:
            self.send_line({"offset": offset, "size_bytes": len(data)})
            self._send(data)
        for each in unreadable:
            self.send_line({"unreadable": each})
        self.send_line({"ok": True})

    def receive_line(self) -> _Line:
        """Read one header line. If the line reports an error, raise that error."""
        try:
            line = msgspec.json.decode(self._lines.read(), type=_Line)
        except (EOFError, OSError):
            raise _Ended from None
        except LineTooLong:
            raise InputError("not a disk: its line has no end") from None
        except msgspec.MsgspecError as error:
            raise InputError(f"not a piece of a disk: {error}") from None
        if line.ok is False:
            raise line.error.error()
        return line

    def fill(self, buffer: memoryview) -> None:
        pending = self._lines.pending
        done = min(len(pending), len(buffer))
        buffer[:done] = pending[:done]
        del pending[:done]
        while done < len(buffer):
            done += self._receive(buffer[done:])

    def _send(self, data: bytes | memoryview) -> None:
        try:
            self._connection.sendall(data)
        except OSError:
            raise _Ended from None

    def _receive(self, buffer: memoryview) -> int:
        with suppress(OSError):
            if got := self._connection.recv_into(buffer):
                return got
        raise _Ended


class _Ended(ConnectionLost):
    def __init__(self) -> None:
        hint = "the network has failed, or the agent has stopped; repeat the command"
        super().__init__("the connection ended before the disk was through", hint=hint)


class IncomingDisk:
    """The next disk of a stream. It can be read only once, sequentially, as `extents` yields its ranges."""

    def __init__(self, stream: DiskStream, size_bytes: int, *, salvage: bool = False) -> None:
        self.size_bytes = size_bytes
        self.unreadable: list[tuple[int, int]] = []
        self._salvage = salvage
        self._stream = stream
        self._at = 0

    def extents(self) -> Iterator[tuple[int, int]]:
        """Yield (offset, size) in bytes for each piece. Raises if the disk is incomplete."""
        while not (line := self._stream.receive_line()).ok:
            if line.unreadable and self._salvage:
                self.unreadable.append(line.unreadable)
                continue
            end = line.offset + line.size_bytes
            if not self._at <= line.offset < end <= self.size_bytes:
                piece = f"a piece of {line.size_bytes} bytes at {line.offset}"
                raise InputError(f"{piece} is not within bytes {self._at} to {self.size_bytes} of the disk")
            self._at = line.offset
            yield line.offset, line.size_bytes
            assert self._at == end, "an extent was not read"

    def read_into(self, offset: int, buffer: memoryview) -> None:
        assert offset == self._at, "a stream is read sequentially"
        self._stream.fill(buffer)
        self._at += len(buffer)


def import_image(
    client: Client, request: ImportImage, disks: Iterable[Pieces], on_event: OnEvent | None = None
) -> list[ImageVersion]:
    """Send the agent a disk for each size of `request`. Returns the versions that it has made of them."""
    _, connection, pending = client.stream(request, on_event=on_event, answer_timeout_s=None)
    with client.checking_login(), connection:
        stream = DiskStream(connection, pending)
        with suppress(_Ended):  # the agent's last line says why
            for pieces in disks:
                stream.send_disk(pieces)
        return stream.receive_line().result


@contextmanager
def export_image(
    client: Client, request: ExportImage, on_event: OnEvent | None = None
) -> Iterator[tuple[ImageVersion, IncomingDisk]]:
    """A version of an image, and its data."""
    version, connection, pending = client.stream(request, on_event=on_event, answer_timeout_s=None)
    with client.checking_login(), connection:
        yield (
            version,
            IncomingDisk(DiskStream(connection, pending), version.size_bytes, salvage=request.salvage),
        )
