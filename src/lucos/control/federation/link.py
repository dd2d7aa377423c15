"""The port that connects agents of different cells, and the framing on top of it."""

from __future__ import annotations

import asyncio
import os
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol, TypeVar, runtime_checkable

import msgspec

from lucos.common.errors import Busy, Forbidden, LucError, Refused, Stale, Unauthenticated, Unreachable
from lucos.common.frames import FLAGGED, FrameTooLong, Framing
from lucos.common.jsonlines import Failure
from lucos.common.plain import plain
from lucos.common.streams import ByteStream, closed_on_error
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
    resolved: dict[str, str]
    """The `IP:PORT` at which each `DNS_NAME:PORT` has last answered."""

    async def listen(self, accept: Handler) -> None: ...

    async def connect(self, cell: Cell) -> ByteStream:
        """Dial any of the cell's `addresses`. Raises `Unreachable`."""

    async def connect_over(self, carrier: ByteStream, cell: Cell) -> ByteStream:
        """Shake hands with the cell through a relay."""

    async def accept_over(self, carrier: ByteStream) -> None:
        """Serve the caller of `connect_over` as any other caller."""

    async def close(self) -> None: ...


class FramedStream:
    """Adds errors and a half-close, which TLS streams lack. A lost connection raises `Unreachable`."""

    def __init__(self, peer: str, raw: ByteStream) -> None:
        self._peer, self._raw = peer, raw
        self._buffer = bytearray()
        self._ended = self._finished = self._closed = False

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
        self._closed = True
        await self._raw.close()

    async def _send(self, data: bytes, *, failed: bool = False) -> None:
        if self._closed:
            raise self._lost()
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
    if isinstance(raw := stream._raw if isinstance(stream, FramedStream) else stream, _TcpStream):
        raw.limit_silence(outage_s)


class Ends(NamedTuple):
    """The IP addresses of a connection, as this host sees them. Empty through a relay."""

    local: str = ""
    remote: str = ""


def ends_of(stream: ByteStream) -> Ends:
    return getattr(stream._raw, "ends", Ends()) if isinstance(stream, FramedStream) else Ends()


async def start_service(peer: str, raw: ByteStream, service: str) -> ByteStream:
    async with closed_on_error(FramedStream(peer, raw)) as stream:
        await stream.write(service.encode())
        return stream


async def first_of(
    attempts: Mapping[T, Callable[[], Awaitable[ByteStream]]], head_start_s: float, errors: dict[T, Exception]
) -> tuple[T, ByteStream] | None:
    """Start the attempts in turn, and return the first that connects. Adds the failures to `errors`."""
    waiting, started = [*attempts], dict[T, asyncio.Future[ByteStream]]()
    try:
        while waiting or started:
            if waiting:
                key = waiting.pop(0)
                started[key] = asyncio.ensure_future(attempts[key]())
            await asyncio.wait(started.values(), timeout=head_start_s, return_when=asyncio.FIRST_COMPLETED)
            for key in [key for key, task in started.items() if task.done()]:
                try:
                    return key, started.pop(key).result()
                except (OSError, ValueError, LucError) as error:
                    errors[key] = error
    finally:
        for task in started.values():
            if not task.cancel() and not task.cancelled() and not task.exception():
                await task.result().close()
    return None


def reason_of(error: Exception) -> str:
    """Why a connection failed, without the site's name."""
    if isinstance(error, LucError):
        return re.sub(r"^the site \S+ is unreachable: ", "", error.message)
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or "it hung up"


def unreachable(cell: str, why: str) -> Unreachable:
    return Unreachable(f"the site {cell} is unreachable: {why}", hint="luc site ls shows its last state")


@asynccontextmanager
async def site_timeout(cell: str, limit_s: float, why: str = "") -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError:
        raise unreachable(cell, why or f"no answer within {limit_s:g} s") from None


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
