"""Disks travel over the socket as raw data without their holes.

A disk is any number of pieces and an end. A piece is a line `{"offset": N, "size_bytes": N}` and then that
many bytes. Pieces come in order and do not overlap; the rest of the disk is zeros. The end is a line
`{"ok": true}`. A disk without it is incomplete, and the agent keeps nothing of it.

After the answer to `exportimage` the agent sends one disk. After the answer to `importimage` the client sends
each disk, and then gets a second answer, a `list[ImageVersion]`. If the agent fails on the way, its last line
is `{"ok": false, "error": ...}`. That line is never inside a piece: if an export is cancelled or its process
dies, the connection just ends, and `showoperation` has the error.

With `salvage`, a line `{"unreadable": [OFFSET, SIZE]}` for each damaged range comes before the end.

With `events`, the agent says what the transfer waits for, in lines `{"item": EVENT}` outside of pieces.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from threading import Lock
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.api.answers import ImageVersion
from lucos.api.client import ANSWER_TIMEOUT_S, Client, OnEvent
from lucos.api.errors import ConnectionLost, UnknownArgument
from lucos.api.protocol import OUTAGE_S
from lucos.api.requests import ExportImage, ImportImage, Request, ShowOperation
from lucos.common.backoff import Backoff
from lucos.common.errors import InputError, LucError, OperationFailed, Unreachable
from lucos.common.frames import fill
from lucos.common.jsonlines import Failure, LineReader, LineTooLong, encode_line
from lucos.common.retries import Attempts
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.ready import ready

Pieces = Iterable[tuple[int, bytes | memoryview]]
"""(offset, data) of each data extent, by ascending offset."""

_SEND_BUFFER_BYTES = 4 * 1024 * 1024


@ready
class _Line(msgspec.Struct, forbid_unknown_fields=True):
    offset: int = 0
    size_bytes: int = 0
    unreadable: tuple[int, int] | None = None
    item: Event | None = None
    ok: bool | None = None
    result: list[ImageVersion] = []
    error: Failure = Failure()


class DiskStream:
    """One end of a connection that carries disks. Calls block, and raise `Unreachable` when it has ended."""

    def __init__(
        self, connection: socket.socket, pending: bytes = b"", on_event: OnEvent | None = None
    ) -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        self._connection = connection
        self._lines = LineReader(connection, pending=pending)
        self._on_event = on_event
        self._sending = Lock()

    def close(self) -> None:
        self._connection.close()

    def hang_up(self) -> None:
        """Wake a thread that waits for a line."""
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def send_line(self, value: object) -> None:
        self._send(encode_line(value))

    def send_disk(self, pieces: Pieces, unreadable: Iterable[tuple[int, int]] = ()) -> None:
        """`unreadable` is read after the last piece."""
        for offset, data in pieces:
            self._send(encode_line({"offset": offset, "size_bytes": len(data)}), data)
        for each in unreadable:
            self.send_line({"unreadable": each})
        self.send_line({"ok": True})

    def receive_line(self) -> _Line:
        """Read one header line. If the line reports an error, raise that error."""
        while (line := self._any_line()).item and self._on_event:
            self._on_event(line.item)
        return line

    def _any_line(self) -> _Line:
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
        try:
            fill(self._connection.recv_into, buffer[done:])
        except OSError:
            raise _Ended from None

    def _send(self, *parts: bytes | memoryview) -> None:
        try:
            with self._sending:
                for part in parts:
                    self._connection.sendall(part)
        except OSError:
            with suppress(OSError):  # whatever follows would be taken for the rest of a piece
                self._connection.shutdown(socket.SHUT_WR)
            raise _Ended from None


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
        self._at = self._piece_end = 0

    def extents(self) -> Iterator[tuple[int, int]]:
        """Yield (offset, size) in bytes for each piece. Raises if the disk is incomplete."""
        while self._at < self._piece_end or self._next_piece():
            end = self._piece_end
            yield self._at, end - self._at
            assert self._at == end, "an extent was not read"

    def _next_piece(self) -> bool:
        """Read up to the data of the next piece. Returns False at the end of the disk."""
        while not (line := self._stream.receive_line()).ok:
            if line.unreadable and self._salvage:
                self.unreadable.append(line.unreadable)
                continue
            end = line.offset + line.size_bytes
            if not self._at <= line.offset < end <= self.size_bytes:
                piece = f"a piece of {line.size_bytes} bytes at {line.offset}"
                raise InputError(f"{piece} is not within bytes {self._at} to {self.size_bytes} of the disk")
            self._at, self._piece_end = line.offset, end
            return True
        return False

    def read_into(self, offset: int, buffer: memoryview) -> None:
        assert offset == self._at, "a stream is read sequentially"
        self._stream.fill(buffer)
        self._at += len(buffer)


class _ResumingDisk(IncomingDisk):
    """An export that continues on a new connection when it loses its own."""

    def __init__(self, client: Client, request: ExportImage, on_event: OnEvent | None) -> None:
        self.version: ImageVersion
        self.version, stream = _open(client, request, on_event)
        super().__init__(stream, self.version.size_bytes, salvage=request.salvage)
        self._client, self._on_event, self._at = client, on_event, request.offset
        self._operation = client.operation_id
        self._resumed_at: int | None = None

    def close(self) -> None:
        self._stream.close()

    def _next_piece(self) -> bool:
        while True:
            try:
                return super()._next_piece()
            except Unreachable as lost:
                self._resume(lost)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        while buffer:  # a new connection may split the range into other pieces
            if self._at == self._piece_end and not (self._next_piece() and self._at == offset):
                raise InputError(f"the resumed export has no data at byte {offset}")
            part = buffer[: self._piece_end - self._at]
            try:
                super().read_into(offset, part)
            except Unreachable as lost:
                self._resume(lost)
            else:
                offset, buffer = self._at, buffer[len(part) :]

    def _raise_if_failed(self) -> None:
        """A cancelled export looks like a lost connection, but must not resume."""
        try:
            row = self._client.call(ShowOperation(self._operation), answer_timeout_s=ANSWER_TIMEOUT_S)
        except LucError:
            return
        if row.error and not isinstance(error := row.error.error(), Unreachable):
            raise error

    def _resume(self, lost: Unreachable) -> None:
        self.close()
        self._raise_if_failed()
        # Damaged ranges are named only at the end, and agents of 0.4.0 do not identify a version.
        if self._salvage or not self.version.time_s or self._resumed_at == self._at:
            raise lost
        self._resumed_at = self._piece_end = self._at
        request = ExportImage(f"{self.version.name}@{self.version.version}", offset=self._at)
        for _ in Attempts(Backoff(1.0, 10.0), OUTAGE_S):
            if self._on_event:
                text = f"waiting to resume: {lost.message}"
                self._on_event(Event(time.time(), "", EventKind.VM_PROGRESS, self.version.name, text))
            try:
                version, self._stream = _open(self._client, request, self._on_event)
            except Unreachable as error:
                lost = error
                continue
            if version.time_s != self.version.time_s:
                why = f"{request.reference} was replaced during its export"
                raise OperationFailed(why, hint="repeat the command")
            self._operation = self._client.operation_id
            return
        raise lost


def _open(
    client: Client, request: ImportImage | ExportImage, on_event: OnEvent | None
) -> tuple[Any, DiskStream]:
    def ask(request: Request[Any]) -> tuple[Any, DiskStream]:
        answer, connection, pending = client.stream(request, on_event=on_event, answer_timeout_s=None)
        return answer, DiskStream(connection, pending, on_event)

    if on_event:
        with suppress(UnknownArgument):  # an agent of 0.4.0
            return ask(replace(request, events=True))
    return ask(replace(request, events=False))


def import_image(
    client: Client, request: ImportImage, disks: Iterable[Pieces], on_event: OnEvent | None = None
) -> list[ImageVersion]:
    """Send the agent a disk for each size of `request`. Returns the versions that it has made of them."""
    _, stream = _open(client, request, on_event)
    with client.checking_login(), closing(stream), ThreadPoolExecutor(1) as thread:
        answer = thread.submit(stream.receive_line)
        try:
            with suppress(_Ended):  # the agent's last line says why
                for pieces in disks:
                    stream.send_disk(pieces)
            return answer.result().result
        finally:
            stream.hang_up()


@contextmanager
def export_image(
    client: Client, request: ExportImage, on_event: OnEvent | None = None
) -> Iterator[tuple[ImageVersion, IncomingDisk]]:
    """A version of an image, and its data. The transfer resumes if it loses its connection."""
    with closing(_ResumingDisk(client, request, on_event)) as disk, client.checking_login():
        yield disk.version, disk
