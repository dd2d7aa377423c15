"""A guest's memory in the tunnel: frames that are compressed while the link is the limit.

QEMU's own zstd is chosen before the link's rate is known, and works neither with post-copy nor with
libvirt 9. It also compares dirtied bytes with compressed ones, and so throttles guests needlessly.
"""

from __future__ import annotations

import socket
from threading import Lock
from time import monotonic, sleep

from lucos.common import syscalls
from lucos.common.connections import tcp_info
from lucos.common.errors import Refused
from lucos.common.frames import FrameTooLong
from lucos.disks.migration.frames import FRAMES, content, frame
from lucos.disks.mirrors.transfer import Throttle

LAN_ROUND_TRIP_US = 5000
ZSTD_BYTES_S = 300 * 2**20
"""About what one core compresses. It would slow a faster stream down."""
UNSENT_BYTES = 128 * 1024
"""Limits the kernel's queue: QEMU counts that as sent, so it prolongs the guest's pause."""
SAMPLE_S = 0.5
_HEADER_BYTES = FRAMES.header.size


class LinkMeter:
    """Measures what a link carries for all streams of a migration. 0 until it has been the limit."""

    def __init__(self) -> None:
        self.rate_bytes_s = 0.0
        self._lock = Lock()
        self._since_s: float | None = None
        self._sent_bytes = self._delayed_bytes = 0

    def count(self, now_s: float, size_bytes: int, *, delayed: bool) -> None:
        """Count a frame. `delayed`: it had to wait for the link."""
        with self._lock:
            if self._since_s is None:
                self._since_s = now_s if delayed else None  # the first frames only fill buffers
                return
            self._sent_bytes += size_bytes
            self._delayed_bytes += size_bytes if delayed else 0
            if now_s - self._since_s < SAMPLE_S:
                return
            rate_bytes_s = self._sent_bytes / (now_s - self._since_s)
            if 2 * self._delayed_bytes > self._sent_bytes or 0 < self.rate_bytes_s < rate_bytes_s:
                self.rate_bytes_s = rate_bytes_s
            self._since_s, self._sent_bytes, self._delayed_bytes = now_s, 0, 0


class Uplink:
    """What the outgoing streams of one migration share."""

    def __init__(self) -> None:
        self.throttle, self.meter = Throttle(0.0), LinkMeter()


class Encoder:
    """The socket of the source's QEMU, read as frames for the connection `far`."""

    def __init__(self, qemu: socket.socket, far: socket.socket, uplink: Uplink) -> None:
        far.setsockopt(socket.IPPROTO_TCP, syscalls.TCP_NOTSENT_LOWAT, UNSENT_BYTES)
        self._qemu, self._far, self._uplink = qemu, far, uplink
        self._due_s = 0.0
        self.sendall, self.shutdown = qemu.sendall, qemu.shutdown

    def recv_into(self, buffer: memoryview) -> int:
        if not (read_bytes := self._qemu.recv_into(buffer[_HEADER_BYTES:])):
            return 0
        size_bytes = _HEADER_BYTES + read_bytes
        if delayed := self._due_s > monotonic() or _is_congested(self._far):
            encoded = frame(buffer[_HEADER_BYTES:size_bytes])
            size_bytes = len(encoded)
            buffer[:size_bytes] = encoded
        else:
            FRAMES.header.pack_into(buffer, 0, False, read_bytes)
        if (early_s := self._due_s - monotonic()) > 0:
            sleep(early_s)
        self._due_s = self._uplink.throttle.due_s(size_bytes)
        self._uplink.meter.count(monotonic(), size_bytes, delayed=delayed)
        return size_bytes


def _is_congested(connection: socket.socket) -> bool:
    """Whether data waits for a slow network. On a LAN, a full window means that the receiver lacks CPU."""
    info = tcp_info(connection)
    window_full = (info.unacked_segments + 1) * info.segment_bytes > info.window_bytes
    if window_full and info.round_trip_min_us < LAN_ROUND_TRIP_US:
        return False
    return info.unsent_bytes > 0 and info.delivery_bytes_s < ZSTD_BYTES_S


class Decoder:
    """The socket of the destination's QEMU, written as frames. Uncompressed ones pass without a copy."""

    def __init__(self, qemu: socket.socket) -> None:
        self._qemu = qemu
        self._pending = bytearray()  # a part of a header, or of a compressed body
        self._body_bytes, self._compressed = 0, False
        self.recv_into, self.shutdown = qemu.recv_into, qemu.shutdown

    def sendall(self, data: memoryview) -> None:
        try:
            while data:
                data = self._take_body(data) if self._body_bytes else self._take_header(data)
        except (FrameTooLong, Refused) as error:
            raise ConnectionError("an invalid frame") from error

    def _take_header(self, data: memoryview) -> memoryview:
        missing_bytes = _HEADER_BYTES - len(self._pending)
        self._pending += data[:missing_bytes]
        if len(self._pending) == _HEADER_BYTES:
            self._body_bytes, self._compressed = FRAMES.decode_header(self._pending)
            self._pending.clear()
        return data[missing_bytes:]

    def _take_body(self, data: memoryview) -> memoryview:
        part = data[: self._body_bytes]
        self._body_bytes -= len(part)
        if self._compressed:
            self._pending += part
            if not self._body_bytes:
                self._qemu.sendall(content(self._pending, compressed=True))
                self._pending.clear()
        else:
            self._qemu.sendall(part)
        return data[len(part) :]
