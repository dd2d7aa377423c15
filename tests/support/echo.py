"""A client of the echo service in guests."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

# More than one packet, so that a wrong MTU shows.
_CLIENT = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=float(sys.argv[3])) as peer:
    peer.sendall(b"?" * 5000)
    assert peer.makefile("rb").read(5000) == b"?" * 5000
"""


def is_echoed(outside: Callable[..., list[str]], address: str, port: int, timeout_s: float) -> bool:
    """Whether a client gets back what it sends there. `outside` makes a command run in its network."""
    command = outside(sys.executable, "-c", _CLIENT, address, str(port), str(timeout_s))
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
