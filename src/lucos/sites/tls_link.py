"""The site link over TCP.

Both ends first send their signed directory entry in the clear, because the peer may have missed a CA
rotation. Then they start mutual TLS, in which each end trusts only the CAs of the other cell.
Through a relay, the same handshake runs inside the two connections to the relay.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from weakref import WeakValueDictionary

from lucos.common.connections import keep_alive, tcp_info
from lucos.common.errors import LucError, Refused
from lucos.common.jsonlines import encode_line
from lucos.common.streams import READ_BYTES, ByteStream, SocketStream
from lucos.common.tasks import Tasks, cancel_and_wait, in_thread
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import Cell, Entry, endpoint
from lucos.control.federation.link import (
    FRAME_BYTES_MAX,
    LINK_OFFSET,
    UNKNOWN_THERE,
    Ends,
    Handler,
    decode,
    first_of,
    reason_of,
    unreachable,
)
from lucos.model.host_port import at_port, is_address

CONNECT_S, RESOLVE_S = 6.0, 1.0
NEXT_ADDRESS_S = 0.7
"""The head start of each address of a cell over the next address."""
HANDSHAKES_MAX = 512
DIALS_PER_ADDRESS_MAX = 16
"""A host of 0.4.0 drops a burst of more than 32 handshakes."""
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
        self._dialling = WeakValueDictionary[str, asyncio.Semaphore]()
        self._agent, self._own, self._identify = agent, own, identify
        self._server: asyncio.Server | None = None
        self._serving = Tasks()
        self._accept: Handler
        self._handshakes: dict[asyncio.StreamWriter, str] = {}
        self._preferred: dict[str, str] = {}
        self.resolved: dict[str, str] = {}

    async def listen(self, accept: Handler) -> None:
        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._serving.spawn(self._serve(reader, writer))

        self._accept = accept
        me = self._agent.config.agent
        port = me.transport_port + LINK_OFFSET
        try:
            self._server = await asyncio.start_server(connected, me.listen, port, backlog=HANDSHAKES_MAX)
        except OSError as error:
            raise Refused(
                f"cannot listen on {me.listen}, port {port}, for other sites: {reason_of(error)}",
                hint=f"ss -tlnp 'sport = :{port}' shows which program has the port",
            ) from None

    async def close(self) -> None:
        if self._server:
            self._server.close()
        await cancel_and_wait(*self._serving)

    async def connect(self, cell: Cell) -> ByteStream:
        addresses = sorted(cell.addresses, key=lambda address: address != self._preferred.get(cell.name))
        errors: dict[str, Exception] = {}
        attempts = {address: partial(self._dial, cell, address) for address in addresses}
        if not (first := await first_of(attempts, NEXT_ADDRESS_S, errors)):
            failed = sorted(errors, key=lambda address: address not in cell.forwarded)
            reasons = (f"{address}: {reason_of(errors[address])}" for address in failed)
            raise unreachable(cell.name, next(reasons, "it has no address"))
        if len(addresses) > 1:
            self._preferred[cell.name] = first[0]
        return first[1]

    async def _dial(self, cell: Cell, address: str) -> ByteStream:
        turn = self._dialling.setdefault(address, asyncio.Semaphore(DIALS_PER_ADDRESS_MAX))
        async with asyncio.timeout(3 * CONNECT_S), turn, asyncio.timeout(CONNECT_S):
            target = await self._resolve(address) if address in cell.forwarded else address
            reader, writer = await asyncio.open_connection(*endpoint(target))
            try:
                writer.write(encode_line(self._own()))
                peer = await self._expect(cell, await reader.readline())
                stream = await self._encrypt(writer, peer, server=False)
            except BaseException:
                writer.transport.abort()
                raise
        if target != address:
            self.resolved[address] = target
        return stream

    async def _resolve(self, address: str) -> str:
        """While DNS fails, the last address serves. A port forward is for IPv4."""
        host, port = endpoint(address, named=True)
        if is_address(host):
            return address
        try:
            async with asyncio.timeout(RESOLVE_S if address in self.resolved else None):
                return at_port(await in_thread(partial(socket.gethostbyname, host)), port)
        except OSError:
            if address not in self.resolved:
                raise Refused("DNS has no address for this name") from None
            return self.resolved[address]

    async def _expect(self, cell: Cell, line: bytes) -> Cell:
        if not line.strip():
            raise Refused(UNKNOWN_THERE if line else "it hung up")
        peer = await self._identify(decode(line, Entry))
        if peer.number != cell.number:
            raise Refused(f"that is a host of {peer.name}")
        return peer

    async def connect_over(self, carrier: ByteStream, cell: Cell) -> ByteStream:
        async with asyncio.timeout(CONNECT_S):
            await carrier.write(encode_line(self._own()))
            peer = await self._expect(cell, await carrier.read())
            return await _InnerTls(carrier, self._context(peer, server=False)).shake_hands()

    async def accept_over(self, carrier: ByteStream) -> None:
        try:
            async with asyncio.timeout(CONNECT_S):
                try:
                    peer = await self._identify(decode(await carrier.read(), Entry))
                except Refused:
                    await carrier.write(b"\n")
                    raise
                await carrier.write(encode_line(self._own()))
                stream = await _InnerTls(carrier, self._context(peer, server=True)).shake_hands()
            await self._accept(peer.name, stream)
        except (OSError, ValueError, LucError) as error:
            log.debug("a relayed site link ended: %s", reason_of(error))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = _ends(writer).remote
        try:
            self._count_handshake(writer, source)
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
                self._handshakes.pop(writer, None)
            await self._accept(peer.name, stream)
        except (OSError, ValueError, LucError) as error:
            log.debug("the site link from %s ended: %s", source, reason_of(error))
        finally:
            if not writer.is_closing():
                writer.close()

    def _count_handshake(self, writer: asyncio.StreamWriter, source: str) -> None:
        """Many sites may share a carrier's address, so the busiest address yields only in a full table."""
        self._handshakes[writer] = source
        if len(self._handshakes) > HANDSHAKES_MAX:
            ((busiest, _),) = Counter(self._handshakes.values()).most_common(1)
            oldest = next(each for each, address in self._handshakes.items() if address == busiest)
            del self._handshakes[oldest]
            oldest.transport.abort()

    def _context(self, peer: Cell, *, server: bool) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=peer.ca)
        security = self._agent.config.security
        context.load_cert_chain(security.certificate, security.key)
        if server:
            context.num_tickets = 0
        return context

    async def _encrypt(self, writer: asyncio.StreamWriter, peer: Cell, *, server: bool) -> ByteStream:
        context = self._context(peer, server=server)
        connection = writer.get_extra_info("socket")
        keep_alive(connection, idle_s=20, interval_s=_PROBE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES_MAX)
        # A new reader: bytes that the first reader has buffered are not authenticated.
        loop, secure = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = _TlsProtocol(secure)
        transport = await loop.start_tls(writer.transport, protocol, context, server_side=server)
        if transport is None:
            raise ConnectionResetError("it hung up")
        protocol.connection_made(transport)
        return _TlsStream(secure, asyncio.StreamWriter(transport, protocol, secure, loop), writer)


class _TlsProtocol(asyncio.StreamReaderProtocol):
    def eof_received(self) -> None:
        """A peer may close before `connection_made`. The base then asks to stay open, and asyncio warns."""
        super().eof_received()


class _TlsStream(SocketStream):
    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, plain: asyncio.StreamWriter
    ) -> None:
        super().__init__(reader, writer)
        self._plain = plain  # a writer that is garbage collected closes its socket
        self.ends = _ends(plain)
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


class _InnerTls:
    """TLS between the two ends of a spliced connection."""

    def __init__(self, carrier: ByteStream, context: ssl.SSLContext) -> None:
        self._carrier, self._incoming, self._outgoing = carrier, ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)

    async def shake_hands(self) -> ByteStream:
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                if not await self._fill():
                    raise ConnectionResetError("it hung up") from None
            else:
                await self._flush()
                return self

    async def read(self) -> bytes:
        while True:
            try:
                return self._tls.read(READ_BYTES)
            except ssl.SSLWantReadError:
                if not await self._fill():
                    return b""

    async def write(self, data: bytes) -> None:
        self._tls.write(data)
        await self._flush()

    async def finish(self) -> None:
        """TLS has no half-close."""

    async def close(self) -> None:
        await self._carrier.close()

    async def _fill(self) -> int:
        return self._incoming.write(await self._carrier.read())

    async def _flush(self) -> None:
        # One frame at a time, so that concurrent writers keep the order of the records.
        while data := self._outgoing.read(FRAME_BYTES_MAX * 3 // 4):
            await self._carrier.write(data)


def _ends(writer: asyncio.StreamWriter) -> Ends:
    return Ends(*((writer.get_extra_info(end) or ("",))[0] for end in ("sockname", "peername")))
