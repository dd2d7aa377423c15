"""Keeps a migration's tunnel open during an outage, as long as its guest does not suffer from that."""

from __future__ import annotations

import socket
import struct
from threading import Lock
from time import monotonic

from lucos.disks.service.streams import SILENT_S

OVERRIDE_S = 15.0
"""Less than `SILENT_S`, so a guest that pauses as an outage starts waits no longer than that."""
_LENGTH_BYTES = 4
# libvirt's RPC header: length, program, version, procedure, type, serial and status.
PING, PONG = (struct.pack(">I4s5I", 28, b"keep", 1, procedure, 2, 0, 0) for procedure in (1, 2))


class TunnelTimeout:
    """How long the other host may be silent. The agent's override lapses unless it is renewed."""

    def __init__(self, default_s: float) -> None:
        self._default_s = default_s
        self._override = default_s, 0.0

    def override(self, timeout_s: float) -> None:
        self._override = timeout_s, monotonic() + OVERRIDE_S

    def __call__(self) -> float:
        timeout_s, until_s = self._override
        return timeout_s if monotonic() < until_s else self._default_s


class LibvirtSocket:
    """A connection to the local libvirtd, which would hang up after 30 s without an answer to its pings.

    While the tunnel's timeout is long, they are answered here. All other bytes pass unchanged.
    """

    def __init__(self, sock: socket.socket, timeout: TunnelTimeout) -> None:
        self._sock, self._timeout = sock, timeout
        self._sending = Lock()
        self._length, self._body_bytes = b"", 0  # of a message that libvirtd has got in part

    def recv_into(self, buffer: memoryview) -> int:
        while True:
            size_bytes = self._sock.recv_into(buffer)
            # Only an idle connection is pinged, so a ping comes alone.
            if buffer[:size_bytes] != PING or self._timeout() <= SILENT_S:
                return size_bytes
            with self._sending:
                if self._length or self._body_bytes:
                    return size_bytes
                self._sock.sendall(PONG)

    def sendall(self, data: memoryview) -> None:
        with self._sending:
            self._sock.sendall(data)
            while data:
                if used := min(self._body_bytes, len(data)):
                    self._body_bytes -= used
                else:
                    used = _LENGTH_BYTES - len(self._length)
                    self._length += data[:used]
                if len(self._length) == _LENGTH_BYTES:
                    self._length, self._body_bytes = b"", max(int.from_bytes(self._length) - _LENGTH_BYTES, 0)
                data = data[used:]

    def shutdown(self, how: int) -> None:
        self._sock.shutdown(how)
