"""Relays bytes between two sockets until both directions are closed.

The pump of `cli/streams.py` cannot do this. It reads and writes a socket from two threads at once, which
OpenSSL forbids, and it returns when one direction has ended.
"""

from __future__ import annotations

import select
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Lock, Thread

DRAIN_TIMEOUT_S = 10.0
"""Idle timeout of the remaining direction after one direction has closed."""
BUFFER_BYTES = 512 * 1024
SILENT_S = 20
"""Time without any packet, even an ACK, after which the other host counts as dead."""


def relay(near: socket.socket, far: socket.socket) -> None:
    """Relay in both directions until both have ended, then close the sockets. `far` is the remote one."""
    _watch(far)
    near.setblocking(True)
    end = _LockedTlsSocket(far) if isinstance(far, ssl.SSLSocket) else far
    ended = Event()
    there, back = _Way(near, end, ended), _Way(end, near, ended)
    ended.wait()
    for way in (there, back):
        way.finish()
    near.close()
    far.close()


class _LockedTlsSocket:
    """A TLS socket for one thread that reads and one that writes: OpenSSL takes only one call at a time."""

    def __init__(self, sock: ssl.SSLSocket) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._lock = Lock()

    def recv_into(self, buffer: memoryview) -> int:
        """Receive all available data, at least one byte. Returns 0 at EOF."""
        got = self._call(self._sock.recv_into, buffer)
        # A call brings a piece of TLS, which is small.
        with suppress(ssl.SSLWantReadError), self._lock:
            while got and (came := self._sock.recv_into(buffer[got:])):
                got += came
        return got

    def sendall(self, data: memoryview) -> None:
        while data:
            data = data[self._call(self._sock.send, data) :]

    def shutdown(self, how: int) -> None:
        # Bypass `ssl`, which would discard the keys while the other direction is still open.
        socket.socket.shutdown(self._sock, how)

    def _call(self, call: Callable[[memoryview], int], data: memoryview) -> int:
        while True:
            try:
                with self._lock:
                    return call(data)
            except ssl.SSLWantReadError:
                event = select.POLLIN
            except ssl.SSLWantWriteError:
                event = select.POLLOUT
            poll = select.poll()
            poll.register(self._sock, event)
            poll.poll()


class _Way(Thread):
    """Copies one direction, from `source` to `sink`. Sets `ended` at EOF or on an error."""

    def __init__(
        self, source: socket.socket | _LockedTlsSocket, sink: socket.socket | _LockedTlsSocket, ended: Event
    ) -> None:
        super().__init__(name="stream", daemon=True)
        self._source = source
        self._sink = sink
        self._ended = ended
        self._moved = 0
        self.start()

    def run(self) -> None:
        buffer = memoryview(bytearray(BUFFER_BYTES))
        try:
            while came := self._source.recv_into(buffer):
                self._sink.sendall(buffer[:came])
                self._moved += 1
            self._sink.shutdown(socket.SHUT_WR)
        except OSError:
            self._hang_up()
        self._ended.set()

    def finish(self) -> None:
        """Wait for this direction to end, and shut it down if it stays idle."""
        moved = -1
        while self.is_alive() and moved != self._moved:
            moved = self._moved
            self.join(DRAIN_TIMEOUT_S)
        if self.is_alive():
            self._hang_up()
            self.join()

    def _hang_up(self) -> None:
        for end in (self._source, self._sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def _watch(sock: socket.socket) -> None:
    """Have the kernel end a connection to a host that is gone."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, SILENT_S // 4),
        (socket.TCP_KEEPINTVL, SILENT_S // 4),
        (socket.TCP_KEEPCNT, 3),
        (socket.TCP_USER_TIMEOUT, SILENT_S * 1000),
    ):
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
