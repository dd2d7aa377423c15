"""Streams that outlive their connection, which a router's new address or a lost relay breaks.

1. The serving host answers a new stream with a `Ticket`.
2. Each end keeps what it has written until the other end has read it. Both send heartbeats.
3. If the connection ends or falls silent, the caller shows the ticket to the same host, by any route.
4. Both ends send again what they have kept, and skip what they have received before.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from struct import Struct

import msgspec

from lucos.common.backoff import Backoff
from lucos.common.clock import now_s
from lucos.common.errors import Busy, LucError, Refused, UnknownObject, Unreachable
from lucos.common.streams import ByteStream, closed_on_error
from lucos.common.tasks import Tasks, cancel_and_wait, race, running
from lucos.control.federation.link import decode, unreachable
from lucos.control.federation.relay import answer_within

RESUME = "resume"
HEARTBEAT_S, SILENT_S, OUTAGE_S = 4.0, 20.0, 330.0
GOODBYE_S = 0.5
RETRIES = Backoff(0.5, 8.0)
WINDOW_BYTES, PIECE_BYTES = 2 * 2**20, 40 * 1024
STREAMS_PER_CELL_MAX = 128
_NEW = b"new"
_HEADER = Struct("!QQ?")  # the offset of the data, the bytes read, and whether the sender has closed


class Ticket(msgspec.Struct, frozen=True):
    key: bytes
    address: str


async def _wait(event: asyncio.Event, limit_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await event.wait()


class ResumableStream:
    """One end. Two connections may carry it at once, as a dead one ends only after `SILENT_S`."""

    def __init__(self) -> None:
        self._incoming, self._read_bytes = bytearray(), 0
        self._kept, self._confirmed_bytes, self._sent_bytes = bytearray(), 0, 0
        self._closed, self._ended = False, asyncio.Event()
        self._heard_s, self._outage_s = now_s(), OUTAGE_S
        self._changed = asyncio.Event()

    async def read(self) -> bytes:
        while not (self._incoming or self._closed or self._ended.is_set()):
            await self._changed.wait()
        data = b"" if self._closed else bytes(self._incoming[:PIECE_BYTES])
        del self._incoming[: len(data)]
        self._read_bytes += len(data)
        self._notify()
        return data

    async def write(self, data: bytes) -> None:
        self._check_open()
        self._kept += data
        self._notify()
        end = self._confirmed_bytes + len(self._kept)
        while end > min(self._sent_bytes + PIECE_BYTES, self._confirmed_bytes + WINDOW_BYTES):
            await self._changed.wait()
            self._check_open()

    def _check_open(self) -> None:
        if self._closed or self._ended.is_set():
            raise ConnectionResetError

    async def close(self) -> None:
        self._closed = True
        self._notify()

    finish = close

    def limit_silence(self, limit_s: float) -> None:
        self._outage_s = limit_s

    async def last(self) -> None:
        """Returns when the stream has ended, or an outage has lasted too long."""
        try:
            while not self._ended.is_set() and now_s() < self._heard_s + max(self._outage_s, SILENT_S):
                await _wait(self._ended, HEARTBEAT_S)
        finally:
            self._end()

    async def carry(self, connection: ByteStream) -> None:
        """Returns when the stream has ended. Raises `Unreachable` if only the connection has."""
        async with running(self._send(connection)):
            while not self._ended.is_set():
                async with answer_within(SILENT_S):
                    self._receive(await connection.read())

    def _receive(self, frame: bytes) -> None:
        if len(frame) < _HEADER.size:  # the other end confirms the close
            return self._end()
        offset, confirmed_bytes, is_closed = _HEADER.unpack_from(frame)
        repeated_bytes = self._read_bytes + len(self._incoming) - offset
        if repeated_bytes < 0 or confirmed_bytes > self._sent_bytes or len(self._incoming) > WINDOW_BYTES:
            return self._end()
        self._incoming += frame[_HEADER.size + repeated_bytes :]
        if confirmed_bytes > self._confirmed_bytes:
            del self._kept[: confirmed_bytes - self._confirmed_bytes]
            self._confirmed_bytes = confirmed_bytes
        self._heard_s = now_s()
        return self._end() if is_closed else self._notify()

    async def _send(self, connection: ByteStream) -> None:
        offset, reported_bytes, due_s, is_last = 0, 0, now_s(), False
        while not is_last:
            offset = max(offset, self._confirmed_bytes)
            start = offset - self._confirmed_bytes
            data = self._kept[start : min(start + PIECE_BYTES, WINDOW_BYTES)]
            is_last = self._closed and not data
            if data or is_last or now_s() >= due_s or self._read_bytes > reported_bytes + WINDOW_BYTES // 8:
                frame = _HEADER.pack(offset, self._read_bytes, is_last) + data
                offset, reported_bytes, due_s = offset + len(data), self._read_bytes, now_s() + HEARTBEAT_S
                self._sent_bytes = max(self._sent_bytes, offset)
                self._notify()
                await connection.write(frame)
            else:
                await _wait(self._changed, HEARTBEAT_S)

    def _end(self) -> None:
        self._ended.set()
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


class Resumption:
    """A host's resumable streams. `connect(cell, address)` opens the service `RESUME`."""

    def __init__(
        self,
        connect: Callable[[str, str], Awaitable[ByteStream]],
        accept: Callable[[str, ByteStream], Coroutine[None, None, None]],
    ) -> None:
        self._connect, self._accept = connect, accept
        self.served = defaultdict[str, dict[bytes, ResumableStream]](dict)
        self._tasks = Tasks()

    async def close(self) -> None:
        """Tell the other ends, which would otherwise wait for this host."""
        for streams in self.served.values():
            for stream in streams.values():
                await stream.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=GOODBYE_S)
        await cancel_and_wait(*self._tasks)

    async def open(self, cell: str, address: str) -> ByteStream | None:
        """None if the host runs release 0.4.0."""
        try:
            async with (
                closed_on_error(await self._connect(cell, address)) as connection,
                asyncio.timeout(SILENT_S),
            ):
                await connection.write(_NEW)
                ticket = decode(await connection.read(), Ticket)
        except TimeoutError:
            raise unreachable(cell, "no answer") from None
        except Busy:
            raise
        except Refused:
            return None
        stream = ResumableStream()
        self._tasks.spawn(self._call(cell, ticket, stream, connection))
        return stream

    async def _call(self, cell: str, ticket: Ticket, stream: ResumableStream, first: ByteStream) -> None:
        connection = first

        async def stay_connected() -> None:
            nonlocal connection
            while True:
                with suppress(Unreachable, Busy):
                    return await stream.carry(connection)
                await connection.close()
                connection = await self._reconnect(cell, ticket)

        try:
            with suppress(LucError):
                await race(stream.last(), stay_connected())
                async with answer_within(GOODBYE_S):
                    await connection.finish()
        finally:
            await connection.close()

    async def _reconnect(self, cell: str, ticket: Ticket) -> ByteStream:
        pause_s = 0.0
        while True:
            await asyncio.sleep(pause_s := RETRIES.after(pause_s))
            with suppress(Unreachable):
                async with closed_on_error(await self._connect(cell, ticket.address)) as connection:
                    await connection.write(ticket.key)
                    return connection

    async def serve(self, own_address: str, peer: str, connection: ByteStream) -> None:
        async with answer_within(SILENT_S):
            key, streams = await connection.read(), self.served[peer]
        if key == _NEW:
            if len(streams) >= STREAMS_PER_CELL_MAX:
                raise Busy(f"{peer} has too many open streams")
            streams[key := secrets.token_bytes(16)] = ResumableStream()
            self._tasks.spawn(streams[key].last()).add_done_callback(lambda _: streams.pop(key))
            self._tasks.spawn(self._accept(peer, streams[key]))
            await connection.write(msgspec.json.encode(Ticket(key, own_address)))
        if key not in streams:
            raise UnknownObject("the stream has ended")
        await streams[key].carry(connection)
