"""Frames between hosts that keep or share chunks: a header of fixed size, a key, then a payload.

A client sends requests, and gets one answer to each, in order. An answer is `OK` with what was asked for, or
one of the others with a message as payload.
"""

from __future__ import annotations

import math
import os
import select
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from lucos.common.connections import tcp_info
from lucos.common.errors import InputError
from lucos.common.housekeeping import IdlePool
from lucos.images.stores.base import Data, NoObject, StoreAway, StoreFailed, StoreFull
from lucos.images.stores.outages import attempt

_HEADER = struct.Struct(">BHQQQ")
RETRY_FACTOR = 3
"""How much longer the timeouts of a retry are. No other host can step in, and the link may be congested."""
JOINED_BYTES = 16 * 1024
"""Payloads up to this size are copied behind their header, to leave in one packet with it."""
PIECE_BYTES = 1024 * 1024
"""Files are sent in pieces of this size."""
UNSEEN_BYTES = 8 * 1024 * 1024
"""Limit on the memory allocated for a payload before any of it has arrived."""
FRAME_BYTES_MAX = 1024 * 1024 * 1024
"""The size limit of a frame. Only the first version of a full 4 TiB image comes near it."""
ROUTE, ROUTED = struct.Struct(">BQ"), 255
"""A connection may begin, before TLS, with `ROUTED` and a number that names the process to serve it."""


class Op(IntEnum):
    PUT = 1
    PUT_END = 2
    CREATE = 3
    GET = 4
    HAS = 5
    LIST = 6
    DELETE = 7
    RENAME = 8
    FREE = 9
    PEER_READ = 20
    PEER_NEWS = 21
    DISK_EXPECT = 30
    DISK_CANCEL = 31
    DISK_READ = 32
    DISK_FREEZE = 33
    DISK_RELEASE = 34
    DISK_RENAME = 35
    DISK_THAW = 36
    DISK_LEND = 37
    DISK_LAYERS = 38
    SEAL_READ = 39
    LIBVIRT = 40
    MEMORY = 41
    DISK_BITMAPS = 42
    JOURNAL_READ = 52
    REPLICA_OPEN = 60
    REPLICA_WRITE = 61
    REPLICA_DIGESTS = 62
    REPLICA_PROBE = 63
    REPLICA_PROMOTE = 64
    REPLICA_COMMIT = 65
    REPLICA_DROP = 66
    REPLICA_READ = 67
    REPLICA_SCRUB = 70


class Answer(IntEnum):
    OK = 0
    ABSENT = 1
    FAILED = 2
    ELSEWHERE = 3


FULL, AWAY = 1, 2
"""The `offset` of a `FAILED` answer for `StoreFull` or `StoreAway`. Earlier releases ignore it."""


class Frame(NamedTuple):
    code: int
    key: str
    offset: int
    size_bytes: int
    payload_bytes: int


class Certificates(msgspec.Struct, frozen=True):
    """PEM files for mutual TLS: the cluster's CA, and this host's certificate and key."""

    ca: Path
    certificate: Path
    key: Path

    def context(self, purpose: ssl.Purpose) -> ssl.SSLContext:
        """`Purpose.SERVER_AUTH` for clients, `CLIENT_AUTH` for servers, as in `ssl`.

        Each new connection uses the files as they are then.
        """
        return _Reloading(self, purpose)

    def texts(self) -> list[bytes]:
        texts = []
        for path, what in (
            (self.ca, "the CA certificate"),
            (self.certificate, "this host's certificate"),
            (self.key, "this host's key"),
        ):
            try:
                texts.append(path.read_bytes())
            except OSError as error:
                hint = "luc cluster create and luc cluster join make certificates and keys"
                raise InputError(f"cannot read {what}: {error.strerror}", file=str(path), hint=hint) from None
        return texts

    def load(self, purpose: ssl.Purpose) -> ssl.SSLContext:
        """A context with the files as they are now."""
        try:
            context = ssl.create_default_context(purpose, cafile=str(self.ca))
            context.load_cert_chain(self.certificate, self.key)
        except OSError as error:  # ssl's errors too
            raise InputError(
                f"the certificates of this host cannot be used: {error}", file=str(self.certificate)
            ) from None
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        # Allow half-closed connections. The framing detects truncation.
        context.options |= ssl.OP_IGNORE_UNEXPECTED_EOF
        return context


class _Reloading(ssl.SSLContext):
    """Delegates each socket to a context with the current files, since a context cannot forget a CA."""

    def __new__(cls, _files: Certificates, _purpose: ssl.Purpose) -> _Reloading:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, files: Certificates, purpose: ssl.Purpose) -> None:
        self._files, self._purpose = files, purpose
        self._loaded = files.texts(), files.load(purpose)

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        return self._present().wrap_socket(*arguments, **options)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """asyncio uses this."""
        return self._present().wrap_bio(*arguments, **options)

    def _present(self) -> ssl.SSLContext:
        with suppress(InputError):  # the files are changing; the next connection tries again
            if (texts := self._files.texts()) != self._loaded[0]:
                self._loaded = texts, self._files.load(self._purpose)
        return self._loaded[1]


class Connection:
    """One end of a connection. Failures raise `OSError`, and leave the connection unusable."""

    def __init__(self, sock: socket.socket, timeout_s: float | None) -> None:
        """See `set_timeout`."""
        sock.settimeout(timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock
        self._tls = isinstance(sock, ssl.SSLSocket)
        self.used_s = time.monotonic()

    def set_timeout(self, timeout_s: float | None) -> None:
        """Set the idle timeout; None disables it."""
        self.sock.settimeout(timeout_s)

    def send(
        self,
        code: int,
        key: str = "",
        offset: int = 0,
        size_bytes: int = 0,
        payload: Data = b"",
        shortcut: Callable[[Connection, memoryview], int] = lambda *_: 0,
    ) -> None:
        """`shortcut` may send the beginning of a long payload, and returns how much that was."""
        name = key.encode()
        head = _HEADER.pack(code, len(name), offset, size_bytes, len(payload)) + name
        if len(payload) <= JOINED_BYTES:
            self._send(head + payload)
            return
        # Else each TLS record is a packet, and wakes the other end.
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, True)
        self._send(head)
        whole = memoryview(payload)
        self._send(whole[shortcut(self, whole) :])
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, False)

    def send_file(self, file: int, offset: int, size_bytes: int) -> None:
        """An `OK` whose payload is a part of a file, which must be that long."""
        self._send(_HEADER.pack(Answer.OK, 0, 0, 0, size_bytes))
        end = offset + size_bytes
        while offset < end:
            piece = min(end - offset, PIECE_BYTES)
            if self._tls:
                data = os.pread(file, piece, offset)
                self._send(data)
                sent = len(data)
            else:
                sent = self._send_piece(file, offset, piece)
            if not sent:
                raise ConnectionError("the file is shorter than it was")
            offset += sent

    def receive(self) -> Frame | None:
        """The next frame without its payload, which must be read next; None when the other end has left."""
        head = bytearray(_HEADER.size)
        came = self._unless_silent(self.sock.recv_into, memoryview(head))
        if not came:
            return None
        self.read_into(memoryview(head)[came:])
        code, key_bytes, offset, size_bytes, payload_bytes = _HEADER.unpack(head)
        if payload_bytes > FRAME_BYTES_MAX:
            raise ConnectionError(f"a frame of {payload_bytes} bytes")
        key = self.read(key_bytes).decode(errors="replace")
        return Frame(code, key, offset, size_bytes, payload_bytes)

    def answer(self) -> bytearray:
        return self.read(self.begin_answer())

    def begin_answer(self) -> int:
        """Read an answer's header, and return its payload size. Also raises `NoObject` and `StoreFailed`."""
        frame = self.receive()
        if frame is None:
            raise ConnectionError("the other end left")
        if frame.code == Answer.OK:
            return frame.payload_bytes
        message = self.read(frame.payload_bytes).decode(errors="replace")
        if frame.code == Answer.ABSENT:
            raise NoObject(message)
        message, _, hint = message.partition("\n")
        raise {FULL: StoreFull, AWAY: StoreAway}.get(frame.offset, StoreFailed)(message, hint=hint)

    def read(self, size_bytes: int) -> bytearray:
        """Read exactly `size_bytes`. A large buffer grows as data arrives, not on the header's claim."""
        data = bytearray(min(size_bytes, UNSEEN_BYTES))
        self.read_into(memoryview(data))
        while (had := len(data)) < size_bytes:
            data += bytes(min(size_bytes - had, had))
            with memoryview(data) as whole:
                self.read_into(whole[had:])
        return data

    def read_into(self, buffer: memoryview, until_s: float = math.inf) -> None:
        """Fill `buffer`, by `until_s` on the monotonic clock."""
        while buffer:
            came = self.sock.recv_into(buffer)
            if not came:
                raise ConnectionError("the other end left in the middle")
            if time.monotonic() > until_s:
                raise TimeoutError("too slow")
            buffer = buffer[came:]

    def idle(self) -> bool:
        """Whether the connection is still open, and has no unread data."""
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return not poll.poll(0)

    def is_connected(self) -> bool:
        """False once the kernel has given the connection up."""
        try:
            return bool(self.sock.getpeername())
        except OSError:
            return False

    def watch(self, on: bool, dead_s: float = 0.0) -> None:
        """Switch TCP keepalive probes, one per second, on or off.

        `dead_s`, the time until a silent host counts as dead, needs to be set only once.
        """
        if dead_s:
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(dead_s * 1000))
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, on)

    def close(self) -> None:
        self.sock.close()

    def _send(self, data: Data) -> None:
        rest = memoryview(data)  # the timeout of `sendall` would limit the whole call
        while rest:
            rest = rest[self._unless_silent(self.sock.send, rest) :]

    def _unless_silent(self, call: Callable[[memoryview], int], data: memoryview) -> int:
        """Repeat a call that times out while the kernel still delivers what was sent before."""
        while True:
            try:
                return call(data)
            except TimeoutError as error:
                if error.errno or not self._delivers():
                    raise

    def _delivers(self) -> bool:
        """Whether data went out and the peer sent an ACK, both in the second half of the timeout."""
        info = tcp_info(self.sock)
        return max(info.last_data_sent_ms, info.last_ack_recv_ms) / 1000 < (self.sock.gettimeout() or 0.0) / 2

    def _send_piece(self, file: int, offset: int, size_bytes: int) -> int:
        while True:
            try:
                return os.sendfile(self.sock.fileno(), file, offset, size_bytes)
            except BlockingIOError:
                poll = select.poll()
                poll.register(self.sock, select.POLLOUT)
                timeout_s = self.sock.gettimeout()
                if not poll.poll(None if timeout_s is None else timeout_s * 1000):
                    raise TimeoutError("timed out") from None


class Timeouts(msgspec.Struct, frozen=True):
    """Timeouts for connecting, for a stalled transfer, and for small requests (`answer_s`).

    A host that sends no TCP ACK for `dead_s` counts as dead, however busy it is.
    """

    connect_s: float = 3.0
    stalled_s: float = 10.0
    answer_s: float = 5.0
    dead_s: float = 3.0


class Dialler:
    """A connection pool for one address."""

    IDLE_S = 60.0
    KEPT = 16

    def __init__(self, host: str, port: int, certificates: Certificates | None, timeouts: Timeouts) -> None:
        self._address = host, port
        self._context = certificates.context(ssl.Purpose.SERVER_AUTH) if certificates else None
        self._first = timeouts
        self._retry = Timeouts(*(RETRY_FACTOR * each_s for each_s in msgspec.structs.astuple(timeouts)))
        self._kept = IdlePool(self.KEPT, Connection.close, self.IDLE_S)

    @property
    def _timeouts(self) -> Timeouts:
        return self._retry if attempt() > 1 else self._first

    @contextmanager
    def connection(self, *, small: bool = False) -> Iterator[Connection]:
        """Borrow a connection. It returns to the pool after a complete answer, even an error answer."""
        connection, timeouts = self._take() or self.connect(), self._timeouts
        connection.set_timeout(min(timeouts.answer_s, timeouts.stalled_s) if small else timeouts.stalled_s)
        try:
            yield connection
        except (NoObject, StoreFailed):
            self._keep(connection)
            raise
        except BaseException:
            connection.close()
            raise
        self._keep(connection)

    def close(self) -> None:
        self._kept.clear()

    def _keep(self, connection: Connection) -> None:
        connection.watch(False)
        self._kept.put(connection)

    def _take(self) -> Connection | None:
        self._kept.sweep()  # commands have no housekeeping
        while connection := self._kept.take():
            if connection.idle():
                connection.watch(True, self._timeouts.dead_s)
                return connection
            connection.close()
        return None

    def connect(self, route: int = 0, handshake_s: float = 0.0) -> Connection:
        """Open a new connection, which the caller closes. Raises `OSError`.

        A `route` must come from the other host, as release 0.4.0 knows none.
        `handshake_s` extends the timeout once that host has accepted the connection.
        """
        sock = socket.create_connection(self._address, self._timeouts.connect_s)
        try:
            sock.settimeout(max(handshake_s, self._timeouts.connect_s))
            if route:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.sendall(ROUTE.pack(ROUTED, route))
            if self._context:
                sock = self._context.wrap_socket(sock, server_hostname=self._address[0])
            connection = Connection(sock, self._timeouts.stalled_s)
            connection.watch(True, self._timeouts.dead_s)
            return connection
        except BaseException:
            sock.close()
            raise
