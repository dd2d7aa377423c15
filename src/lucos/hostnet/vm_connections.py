"""Connects from a host to VMs through its own address in their network, and finds local listeners."""

from __future__ import annotations

import asyncio
import re
import socket
import struct
from collections.abc import Collection
from contextlib import suppress

from lucos.hostnet.checksum import checksum

CONNECT_S = 1.0
_LINE_BYTES_MAX = 4096
_ECHO_REQUEST, _ECHO_REPLY = 8, 0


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


def http_request(address: str, path: str) -> bytes:
    return f"GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n".encode()


def is_http_success(status_line: bytes) -> bool:
    return re.fullmatch(rb"HTTP/1\.[01] [23]\d\d( .*)?", status_line) is not None


async def answers(device: str, address: str, port: int, path: str = "") -> bool:
    """Whether the port accepts connections and, with a `path`, answers a GET with 2xx or 3xx."""
    try:
        reader, writer = await connect(device, address, port)
    except OSError:
        return False
    try:
        if not path:
            return True
        writer.write(http_request(address, path))
        async with asyncio.timeout(CONNECT_S):
            status = (await reader.read(_LINE_BYTES_MAX)).partition(b"\r\n")[0]
        return is_http_success(status)
    except OSError:
        return False
    finally:
        writer.close()


async def takes_udp(device: str, address: str, port: int) -> bool:
    """UDP health check: the VM answers an empty packet, or does not reject it and answers a ping.

    The ping is needed because many servers ignore unknown packets, and a hung guest is silent too.
    """
    loop = asyncio.get_running_loop()
    try:
        with (
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
            socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as icmp,
        ):
            for wire in (udp, icmp):
                wire.setblocking(False)
                wire.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
                wire.connect((address, port))
            udp.send(b"")
            mark = struct.pack("!HH", udp.getsockname()[1], port)
            head = bytes([_ECHO_REQUEST, 0])
            icmp.send(head + checksum(head + bytes(2) + mark) + mark)
            pinged = False
            with suppress(TimeoutError):
                async with asyncio.timeout(CONNECT_S):
                    while not pinged:
                        reply = (await loop.sock_recv(icmp, _LINE_BYTES_MAX))[-8:]
                        pinged = reply[0] == _ECHO_REPLY and reply[4:] == mark
            try:
                udp.recv(1)
            except BlockingIOError:
                return pinged
            return True
    except OSError:
        return False


def listeners(output: str, ports: Collection[int]) -> dict[int, str]:
    """Parse the output of `ss -ltnp` or `ss -lunp` into port -> program. Skip listeners on loopback."""
    found: dict[int, str] = {}
    for line in output.splitlines():
        place = line.split()[3] if line.count(" ") > 3 else ""
        address, _, port = place.rpartition(":")
        if not port.isdecimal() or int(port) not in ports or address.startswith(("127.", "[::1]")):
            continue
        program = re.search(r'users:\(\("([^"]+)"', line)
        found.setdefault(int(port), program[1] if program else "a program")
    return found
