"""Raw terminal input, and its connection to a VM's serial console."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from lucos.cli.output.render import say
from lucos.cli.streams import READ_BYTES, pump, write_all

DETACH = b"\x1d"  # ctrl-]


def attach(line: socket.socket, buffered: bytes, vm: str) -> None:
    """Relay the console until ctrl-] or a disconnect. Without a terminal, EOF on stdin does not detach."""
    keyboard, screen = sys.stdin.fileno(), sys.stdout.fileno()
    interactive = sys.stdin.isatty()
    if interactive:
        say(f"console of {vm}; ctrl-] leaves")

    def typed() -> Iterator[bytes]:
        while keys := os.read(keyboard, READ_BYTES):
            kept, detach, _ = keys.partition(DETACH) if interactive else (keys, b"", b"")
            yield kept
            if detach:
                line.shutdown(socket.SHUT_RDWR)
                return

    # Treat a reset connection as closed.
    with key_by_key(raw=True), suppress(ConnectionResetError):
        pump(line, buffered, typed(), partial(write_all, screen), half_close=False)
    if interactive:
        say(f"\nleft the console of {vm}; it runs on")


@contextmanager
def key_by_key(*, raw: bool) -> Iterator[bool]:
    """Read keys unbuffered and without echo; ctrl-C too if `raw`. Yields whether stdin is a terminal."""
    import termios
    import tty

    if not sys.stdin.isatty():
        yield False
        return
    before = termios.tcgetattr(sys.stdin)
    try:
        (tty.setraw if raw else tty.setcbreak)(sys.stdin)
        yield True
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
