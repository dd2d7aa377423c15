"""Ports for the servers that a test starts later.

A port that the kernel has picked is free only for a moment: any connection may get it as its source port.
These ports are below the kernel's range, and each test process has a block of its own.
"""

from __future__ import annotations

import atexit
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import cycle, islice

PORTS, BLOCK = range(21000, 32000), 250


@cache
def _own_ports() -> Iterator[int]:
    claim = socket.socket(socket.AF_UNIX)
    atexit.register(claim.close)
    for first in PORTS[::BLOCK]:
        with suppress(OSError):
            claim.bind(f"\0luc-test-ports-{first}")  # the kernel frees an abstract name with its process
            return cycle(range(first, first + BLOCK))
    raise RuntimeError(f"other test processes have claimed all ports from {PORTS.start}")


def free_port() -> int:
    for port in islice(_own_ports(), BLOCK):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise RuntimeError(f"all {BLOCK} ports of this test process are in use")
