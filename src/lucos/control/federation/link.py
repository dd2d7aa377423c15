"""The port that connects agents of different cells, and the framing on top of it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar, runtime_checkable

import msgspec

from lucos.common.errors import Busy, Forbidden, LucError, Refused, Stale, Unauthenticated, Unreachable
from lucos.common.frames import FLAGGED, FrameTooLong, Framing
from lucos.common.jsonlines import Failure
from lucos.common.plain import plain
from lucos.common.streams import ByteStream
from lucos.control.federation.directory import Cell
from lucos.environments.vefile.options import FileNotSent

LINK_OFFSET = 6
"""The port of the site link is the agent's transport port plus this offset."""
FRAME_BYTES_MAX = 64 * 1024
MESSAGE_BYTES_MAX = 4 * 2**20
ERROR_CHARS_MAX = 2000
UNKNOWN_THERE = "it does not know this site, or has removed it"
"""Stored at the end of `Outage.error`, where `luc doctor` looks for it."""
RELAY_LOST = "it may still run, but its relay is lost"
"""Part of an error that says nothing about the site itself."""

T = TypeVar("T")
Handler = Callable[[str, ByteStream], Awaitable[None]]
"""Gets the name of the verified peer cell."""

_FRAMES = Framing(FLAGGED, FRAME_BYTES_MAX)  # the flag marks a `Failure`
_BY_CAUSE = {kind.cause: kind for kind in (Busy, FileNotSent, Forbidden, Stale, Unauthenticated)}


class Link(Protocol):
    async def listen(self, accept: Handler) -> None: ...

    async def connect(self, cell: Cell) -> ByteStream:
        """Connect to any host of the cell. Raises `Unreachable`."""

    async def close(self) -> None: ...


class FramedStream:
    """Adds errors and a half-close, which TLS streams lack. A lost connection raises `Unreachable`."""

    def __init__(self, peer: str, raw: ByteStream) -> None:
        self._peer, self._raw = peer, raw
        self._buffer = bytearray()
        self._ended = self._finished = False

    async def read(self) -> bytes:
        if self._ended:
            return b""
        try:
            frame = await _FRAMES.receive(self._raw.read, self._buffer)
        except (OSError, FrameTooLong):
            frame = None
        if not frame:
            raise self._lost()
        data, failed = frame
        if failed:
            raise error_of(decode(data, Failure))
        self._ended = not data
        return data

    async def write(self, data: bytes) -> None:
        for start in range(0, len(data), FRAME_BYTES_MAX):
            await self._send(data[start : start + FRAME_BYTES_MAX])

    async def finish(self) -> None:
        if not self._finished:
            self._finished = True
            await self._send(b"")

    async def fail(self, error: LucError) -> None:
        await self._send(msgspec.json.encode(Failure.of(error_of(Failure.of(error)))), failed=True)

    async def close(self) -> None:
        await self._raw.close()

    async def _send(self, data: bytes, *, failed: bool = False) -> None:
        try:
            await self._raw.write(_FRAMES.encode(data, failed))
        except OSError:
            raise self._lost() from None

    def _lost(self) -> Unreachable:
        return unreachable(self._peer, "the connection was lost")


@runtime_checkable
class _TcpStream(Protocol):
    def limit_silence(self, limit_s: float) -> None: ...


def tolerate_outage(stream: ByteStream, outage_s: float) -> None:
    """Keep a stream of the site link open through an outage of this length. Each end has its own limit."""
    if isinstance(stream, FramedStream) and isinstance(stream._raw, _TcpStream):
        stream._raw.limit_silence(outage_s)


def unreachable(cell: str, why: str) -> Unreachable:
    return Unreachable(f"the site {cell} is unreachable: {why}", hint="luc site ls shows its last state")


def decode(data: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(data, type=kind)
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise Refused(plain(f"a message between sites is malformed: {error}"[:ERROR_CHARS_MAX])) from None


async def read_message(stream: ByteStream, kind: type[T]) -> T:
    data = bytearray()
    while part := await stream.read():
        data += part
        if len(data) > MESSAGE_BYTES_MAX:
            raise Refused(f"a message between sites has more than {MESSAGE_BYTES_MAX} bytes")
    return decode(bytes(data), kind)


def error_of(failure: Failure) -> LucError:
    """The error, with bounded and printable text."""
    kind = (failure.cause and _BY_CAUSE.get(failure.cause)) or type(failure.error())
    return kind(plain(failure.message[:ERROR_CHARS_MAX]), hint=plain(failure.hint[:ERROR_CHARS_MAX]))
