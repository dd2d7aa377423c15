"""Relays bytes between two sockets until both directions are closed.

The pump of `cli/streams.py` cannot do this. It reads and writes a socket from two threads at once, which
OpenSSL forbids, and it returns when one direction has ended.
"""

from __future__ import annotations

import select
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Lock, Thread
from typing import Protocol

from lucos.common.connections import keep_alive, tcp_info

DRAIN_TIMEOUT_S = 10.0
"""Idle timeout of the remaining direction after one direction has closed."""
BUFFER_BYTES = 512 * 1024
SILENT_S = 20
"""Time without any packet, even an ACK, after which the other host counts as dead."""
_CHECK_S, _KERNEL_TIMEOUT_S = 0.5, 900


class End(Protocol):
    def recv_into(self, buffer: memoryview, /) -> int: ...
    def sendall(self, data: memoryview, /) -> None: ...
    def shutdown(self, how: int, /) -> None: ...


def relay(near: End, far: socket.socket, timeout_s: Callable[[], float]) -> None:
    """Relay until both directions have ended, or the host at `far` has been silent for `timeout_s`.

    `near` must block. Closes `far`.
    """
    keep_alive(far, idle_s=1, interval_s=1, timeout_s=_KERNEL_TIMEOUT_S)
    end = _LockedTlsSocket(far) if isinstance(far, ssl.SSLSocket) else far
    ended = Event()
    there, back = _Way(near, end, ended), _Way(end, near, ended)
    while not ended.wait(_CHECK_S):
        info = tcp_info(far)
        if min(info.last_data_recv_ms, info.last_ack_recv_ms) / 1000 > timeout_s():
            # Discard what is unsent, or it would arrive after the outage.
            far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            there.hang_up()
    keep_alive(far, idle_s=1, interval_s=1, timeout_s=SILENT_S)
    for way in (there, back):
        way.finish()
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

    def __init__(self, source: End, sink: End, ended: Event) -> None:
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
            self.hang_up()
        self._ended.set()

    def finish(self) -> None:
        """Wait for this direction to end, and shut it down if it stays idle."""
        moved = -1
        while self.is_alive() and moved != self._moved:
            moved = self._moved
            self.join(DRAIN_TIMEOUT_S)
        if self.is_alive():
            self.hang_up()
            self.join()

    def hang_up(self) -> None:
        for end in (self._source, self._sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
