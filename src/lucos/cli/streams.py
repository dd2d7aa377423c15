"""Carries raw bytes between the user and a VM's console or port.

`common/streams.py` has the agent's half.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from threading import Thread

READ_BYTES = 65536


def pump(
    line: socket.socket,
    buffered: bytes,
    source: Iterable[bytes],
    write: Callable[[bytes], object],
    *,
    half_close: bool,
) -> None:
    """Send `source` to the socket `line`, and `write` all received data until the peer closes.

    `buffered` is data that was already received. With `half_close`, the peer gets EOF at the end of `source`.
    """

    def send() -> None:
        with suppress(OSError):  # the peer may still send data
            for data in source:
                line.sendall(data)
            if half_close:
                line.shutdown(socket.SHUT_WR)

    Thread(target=send, daemon=True).start()
    write(buffered)
    while data := line.recv(READ_BYTES):
        write(data)


def write_all(file: int, data: bytes) -> None:
    while data:
        data = data[os.write(file, data) :]
