"""The site link over TCP.

Both ends first send their signed directory entry in the clear, because the peer may have missed a CA
rotation. Then they start mutual TLS, in which each end trusts only the CAs of the other cell.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable

from lucos.common.connections import keep_alive, tcp_info
from lucos.common.errors import LucError, Refused
from lucos.common.jsonlines import encode_line
from lucos.common.streams import ByteStream, SocketStream
from lucos.common.tasks import Tasks, cancel_and_wait
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import Cell, Entry, endpoint
from lucos.control.federation.link import LINK_OFFSET, UNKNOWN_THERE, Handler, decode, unreachable

CONNECT_S = 6.0
NEXT_ADDRESS_S = 0.7
"""The head start of each address of a cell over the next address."""
HANDSHAKES_MAX = 256
HANDSHAKES_PER_ADDRESS_MAX = 32
DIALS_PER_CELL_MAX = HANDSHAKES_PER_ADDRESS_MAX // 2
YIELD_S = 3 * NEXT_ADDRESS_S
"""A host without its registry answers this late, so that the peer chooses another host if it can."""
SILENT_MAX_S = 60.0
"""A connection through a cut ends after this time. Keepalive only supplies the probes of an idle one."""
_PROBE_S, _PROBES_MAX = 10, 127

log = logging.getLogger("lucos.sites")


class TlsLink:
    """`own()` is this cell's entry. `identify(entry)` returns a known cell, or raises `Refused`."""

    def __init__(
        self,
        agent: AgentContext,
        own: Callable[[], Entry],
        identify: Callable[[Entry], Awaitable[Cell]],
        has_registry: Callable[[], bool] = lambda: True,
    ) -> None:
        self._has_registry = has_registry
        self._dialling = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(DIALS_PER_CELL_MAX))
        self._agent, self._own, self._identify = agent, own, identify
        self._server: asyncio.Server | None = None
        self._serving = Tasks()
        self._handshakes = Counter[str]()
        self._preferred: dict[str, str] = {}

    async def listen(self, accept: Handler) -> None:
        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._serving.spawn(self._serve(accept, reader, writer))

        me = self._agent.config.agent
        port = me.transport_port + LINK_OFFSET
        try:
            self._server = await asyncio.start_server(connected, me.listen, port)
        except OSError as error:
            raise Refused(
                f"cannot listen on {me.listen}, port {port}, for other sites: {_reason(error)}",
                hint=f"ss -tlnp 'sport = :{port}' shows which program has the port",
            ) from None

    async def close(self) -> None:
        if self._server:
            self._server.close()
        await cancel_and_wait(*self._serving)

    async def connect(self, cell: Cell) -> ByteStream:
        try:
            # The peer would drop a larger burst of handshakes.
            async with asyncio.timeout(3 * CONNECT_S), self._dialling[cell.name]:
                return await self._connect(cell)
        except TimeoutError:
            raise unreachable(cell.name, "no answer") from None

    async def _connect(self, cell: Cell) -> ByteStream:
        waiting = sorted(cell.addresses, key=lambda address: address != self._preferred.get(cell.name))
        attempts: dict[asyncio.Task[ByteStream], str] = {}
        why = ""
        try:
            while waiting or attempts:
                if waiting:
                    address = waiting.pop(0)
                    attempts[asyncio.create_task(self._dial(cell, address))] = address
                done, _ = await asyncio.wait(attempts, timeout=NEXT_ADDRESS_S, return_when="FIRST_COMPLETED")
                for task in done:
                    address = attempts.pop(task)
                    try:
                        stream = task.result()
                    except (OSError, ValueError, LucError) as error:
                        why = why or f"{address}: {_reason(error)}"
                    else:
                        if len(cell.addresses) > 1:
                            self._preferred[cell.name] = address
                        return stream
        finally:
            for task in attempts:
                if not task.cancel() and not task.cancelled() and not task.exception():
                    await task.result().close()
        raise unreachable(cell.name, why or "it has no address")

    async def _dial(self, cell: Cell, address: str) -> ByteStream:
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await asyncio.open_connection(*endpoint(address))
            try:
                writer.write(encode_line(self._own()))
                if not (line := await reader.readline()).strip():
                    raise Refused(UNKNOWN_THERE if line else "it hung up")
                peer = await self._identify(decode(line, Entry))
                if peer.number != cell.number:
                    raise Refused(f"that is a host of {peer.name}")
                return await self._encrypt(writer, peer, server=False)
            except BaseException:
                writer.transport.abort()
                raise

    async def _serve(
        self, accept: Handler, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        source = (writer.get_extra_info("peername") or ("",))[0]
        try:
            pending = self._handshakes
            if pending.total() >= HANDSHAKES_MAX or pending[source] >= HANDSHAKES_PER_ADDRESS_MAX:
                return
            pending[source] += 1
            try:
                async with asyncio.timeout(CONNECT_S):
                    peer = await self._identify(decode(await reader.readline(), Entry))
                    if not self._has_registry():
                        await asyncio.sleep(YIELD_S)
                    writer.write(encode_line(self._own()))
                    stream = await self._encrypt(writer, peer, server=True)
            except Refused:
                writer.write(b"\n")
                raise
            finally:
                pending -= Counter([source])
            await accept(peer.name, stream)
        except (OSError, ValueError, LucError) as error:
            log.debug("the site link from %s ended: %s", source, _reason(error))
        finally:
            if not writer.is_closing():
                writer.close()

    async def _encrypt(self, writer: asyncio.StreamWriter, peer: Cell, *, server: bool) -> ByteStream:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=peer.ca)
        security = self._agent.config.security
        context.load_cert_chain(security.certificate, security.key)
        if server:
            context.num_tickets = 0
        connection = writer.get_extra_info("socket")
        keep_alive(connection, idle_s=20, interval_s=_PROBE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES_MAX)
        # A new reader: bytes that the first reader has buffered are not authenticated.
        loop, secure = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(secure)
        transport = await loop.start_tls(writer.transport, protocol, context, server_side=server)
        if transport is None:
            raise ConnectionResetError("it hung up")
        protocol.connection_made(transport)
        return _TlsStream(secure, asyncio.StreamWriter(transport, protocol, secure, loop), writer)


class _TlsStream(SocketStream):
    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, plain: asyncio.StreamWriter
    ) -> None:
        super().__init__(reader, writer)
        self._plain = plain  # a writer that is garbage collected closes its socket
        self._silent_max_s = SILENT_MAX_S
        self._abort_if_silent()

    def limit_silence(self, limit_s: float) -> None:
        self._silent_max_s = limit_s

    def _abort_if_silent(self) -> None:
        """TCP retransmits for 15 minutes. TCP_USER_TIMEOUT would also end the connection of a slow reader."""
        try:
            info = tcp_info(self._plain.get_extra_info("socket"))
        except OSError:  # closed
            return
        if info.retransmits + info.probes >= 3 and info.last_ack_recv_ms >= self._silent_max_s * 1000:
            self._plain.transport.abort()
        else:
            asyncio.get_running_loop().call_later(SILENT_MAX_S / 12, self._abort_if_silent)

    async def close(self) -> None:
        if not self._writer.is_closing():
            self._writer.close()
        self._plain.close()


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or "it hung up"
