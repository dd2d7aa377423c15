"""Accepts connections, and hands them to uvicorn's HTTP.

uvicorn's own listener would keep its first certificate, and take any number of clients that send nothing.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from contextlib import suppress
from math import inf
from weakref import WeakValueDictionary

from starlette.types import ASGIApp
from uvicorn import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from lucos.api.protocol import OUTAGE_S
from lucos.api.tls import server_context
from lucos.api.web import ServerTask
from lucos.common.connections import keep_alive, tcp_info
from lucos.common.errors import InputError, Refused
from lucos.model.host_port import at_port
from lucos.web import limits

MESSAGE_BYTES_MAX = 1024 * 1024

log = logging.getLogger("lucos.web")


class _Http(H11Protocol):
    """Closes a connection if the headers of its next request do not arrive in time."""

    _due: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expect_head()

    def on_response_complete(self) -> None:
        self._expect_head()
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._due:
            self._due.cancel()
        super().connection_lost(exc)

    def _expect_head(self) -> None:
        def check(last: object = self.cycle) -> None:
            if self.cycle is last and self in self.connections:  # a WebSocket is not among them
                self.transport.close()

        if self._due:
            self._due.cancel()
        self._due = self.loop.call_later(limits.HEAD_S, check)


class Listener:
    def __init__(self, task: ServerTask, app: ASGIApp) -> None:
        """Raises `LucError` if the certificate or the port cannot be used."""
        self._files = task.certificate, task.key
        self._stamps = self._stamped()
        self._tls = server_context(*self._files)
        self._config = Config(
            app,
            ws="websockets-sansio",
            ws_max_size=MESSAGE_BYTES_MAX,
            ws_ping_interval=None,  # pongs would queue behind disk data
            ws_per_message_deflate=False,
            h11_max_incomplete_event_size=limits.HEAD_BYTES_MAX,
            proxy_headers=False,
            lifespan="off",
            log_config=None,
            access_log=False,
        )
        self._config.load()
        self._state = ServerState()
        self._open: dict[socket.socket, str] = {}
        self._transports = WeakValueDictionary[socket.socket, asyncio.Transport]()
        self._socket = _listen(task.address, task.port)

    async def serve(self, ended: asyncio.Event) -> None:
        with self._socket:
            async with asyncio.TaskGroup() as tasks:
                loops = [tasks.create_task(self._accept()), tasks.create_task(self._end_closed())]
                await ended.wait()
                for task in loops:
                    task.cancel()

    async def _accept(self) -> None:
        loop, handshakes = asyncio.get_running_loop(), set[asyncio.Task[None]]()
        while True:
            try:
                connection, (address, *_) = await loop.sock_accept(self._socket)
            except OSError:  # the client has disconnected, or file descriptors have run out
                await asyncio.sleep(0.1)
                continue
            if self._under_limits(client := limits.client_of(address)):
                self._open[connection] = client
                handshakes.add(task := asyncio.create_task(self._handshake(connection)))
                task.add_done_callback(handshakes.discard)
            else:
                connection.close()
            await asyncio.sleep(0)  # a flood of connections must not starve those that are open

    def _under_limits(self, client: str) -> bool:
        self._open = {each: of for each, of in self._open.items() if each.fileno() >= 0}
        mine = sum(of == client for of in self._open.values())
        return len(self._open) < limits.CONNECTIONS_MAX and mine < limits.CONNECTIONS_OF_ONE_MAX

    async def _handshake(self, connection: socket.socket) -> None:
        try:
            keep_alive(connection, idle_s=30, interval_s=10, timeout_s=OUTAGE_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._transports[connection], _ = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: _Http(self._config, self._state, {}),
                connection,
                ssl=self._current_tls(),
                ssl_handshake_timeout=limits.HEAD_S,
                ssl_shutdown_timeout=inf,  # a timeout would discard the end of an answer on a slow link
            )
        except OSError:
            _hang_up(connection)

    async def _end_closed(self) -> None:
        """End the closed connections whose clients have received everything, but do not close their side.

        An empty socket alone proves nothing: asyncio refills it. So it must also have sent nothing meanwhile.
        """
        before: dict[socket.socket, int | None] = {}
        while True:
            await asyncio.sleep(limits.CLOSE_S)
            closing = [each for each, transport in self._transports.items() if transport.is_closing()]
            delivered = {each: _delivered_bytes(each) for each in closing}
            for connection, size_bytes in delivered.items():
                if size_bytes is not None and size_bytes == before.get(connection):
                    _hang_up(connection)
            before = delivered

    def _current_tls(self) -> ssl.SSLContext:
        """While a renewal has replaced only one of the files, the old pair serves."""
        if (stamps := self._stamped()) != self._stamps:
            self._stamps = stamps
            try:
                self._tls = server_context(*self._files)
            except InputError as error:
                log.warning("the earlier certificate stays in use: %s", error.message)
        return self._tls

    def _stamped(self) -> list[tuple[int, int]]:
        with suppress(OSError):
            return [(found.st_ino, found.st_ctime_ns) for found in map(os.stat, self._files)]
        return []


def _delivered_bytes(connection: socket.socket) -> int | None:
    """None while the socket still holds data."""
    try:
        info = tcp_info(connection)
    except OSError:  # it has ended
        return None
    return None if info.unsent_bytes or info.unacked_segments else info.acked_bytes


def _hang_up(connection: socket.socket) -> None:
    with suppress(OSError):  # its transport closes it
        connection.shutdown(socket.SHUT_RDWR)


def _listen(address: str, port: int) -> socket.socket:
    both = not address and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in address else socket.AF_INET
    try:
        listening = socket.create_server((address, port), family=family, dualstack_ipv6=both, backlog=512)
    except OSError as error:
        why = f"cannot listen on {at_port(address or '*', port)}: {os.strerror(error.errno or 0)}"
        raise Refused(why, hint="luc web enable --port chooses another port") from None
    listening.setblocking(False)
    return listening
