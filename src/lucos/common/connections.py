"""TCP connections to servers that may stall."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress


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
