"""Connects from a host to VMs through its own address in their network, and finds local listeners."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Collection

CONNECT_S = 1.0
_LINE_BYTES_MAX = 4096


async def connect(
    device: str, address: str, port: int, timeout_s: float = CONNECT_S
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a TCP connection to a VM. Raises `OSError`.

    Networks of VEs may use the same addresses, so `device` selects the network.
    """
    connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(connection, (address, port))
        return await asyncio.open_connection(sock=connection)
    except BaseException:
        connection.close()
        raise


async def answers(device: str, address: str, port: int, path: str = "") -> bool:
    """Whether the port accepts connections and, with a `path`, answers a GET with 2xx or 3xx."""
    try:
        reader, writer = await connect(device, address, port)
    except OSError:
        return False
    try:
        if not path:
            return True
        writer.write(f"GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n".encode())
        async with asyncio.timeout(CONNECT_S):
            status = (await reader.read(_LINE_BYTES_MAX)).partition(b"\r\n")[0]
        return re.fullmatch(rb"HTTP/1\.[01] [23]\d\d( .*)?", status) is not None
    except OSError:
        return False
    finally:
        writer.close()


def listeners(said: str, ports: Collection[int]) -> dict[int, str]:
    """Parse the output of `ss -ltnp` into port -> program. Skip listeners on loopback."""
    found: dict[int, str] = {}
    for line in said.splitlines():
        place = line.split()[3] if line.count(" ") > 3 else ""
        address, _, port = place.rpartition(":")
        if not port.isdecimal() or int(port) not in ports or address.startswith(("127.", "[::1]")):
            continue
        program = re.search(r'users:\(\("([^"]+)"', line)
        found.setdefault(int(port), program[1] if program else "a program")
    return found
