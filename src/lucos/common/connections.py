"""TCP connections to peers that may stall."""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

_TCP_INFO = struct.Struct("=2xBB12xI4xI16xI4xII60xQ16xII8xQ60xI")


class TcpInfo(NamedTuple):
    """Fields of Linux's `struct tcp_info`. Each `last` time is the age of the last such packet."""

    retransmits: int
    probes: int
    segment_bytes: int
    unacked_segments: int
    last_data_sent_ms: int
    last_data_recv_ms: int
    last_ack_recv_ms: int
    acked_bytes: int
    unsent_bytes: int
    round_trip_min_us: int
    delivery_bytes_s: int
    window_bytes: int


def tcp_info(connection: socket.socket) -> TcpInfo:
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    return TcpInfo(*_TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0")))  # shorter before Linux 5.4


def keep_alive(connection: socket.socket, *, idle_s: int, interval_s: int, timeout_s: int = 0) -> None:
    """Have the kernel probe an idle connection, and end it after `timeout_s` of silence (0: its default)."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1000)


@contextmanager
def connection_with_deadline(
    server: tuple[str, int], limit_s: float, late: threading.Event
) -> Iterator[socket.socket]:
    """A connection with a total deadline of `limit_s`. A socket timeout would restart with each byte."""
    opened: list[socket.socket] = []

    def cut() -> None:
        late.set()
        for each in opened:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    timer = threading.Timer(limit_s, cut)
    timer.daemon = True
    timer.start()
    try:
        # Each address of the server gets a part of the time. TLS takes `line` over, so `cut` has a copy.
        with socket.create_connection(server, limit_s / 3) as line, line.dup() as copy:
            line.settimeout(limit_s)
            opened.append(copy)
            if late.is_set():
                raise TimeoutError
            yield line
    finally:
        timer.cancel()
