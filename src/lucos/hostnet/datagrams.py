"""A connected UDP socket that reads in batches."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

BATCH_MAX = 40
_DATAGRAM_BYTES_MAX = 2**16 - 1


class UdpSocket:
    """Only opening raises `OSError`. Later errors are lost datagrams."""

    def __init__(self, address: str, port: int) -> None:
        self._socket = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            self._socket.connect((address, port))
        except OSError:
            self._socket.close()
            raise
        self.port: int = self._socket.getsockname()[1]

    async def receive(self) -> list[bytes]:
        batch: list[bytes] = []
        while not batch:
            await asyncio.sleep(0)  # a flood must not starve other tasks
            with suppress(OSError):
                batch.append(await asyncio.get_running_loop().sock_recv(self._socket, _DATAGRAM_BYTES_MAX))
                while len(batch) < BATCH_MAX:
                    batch.append(self._socket.recv(_DATAGRAM_BYTES_MAX))
        return batch

    def send(self, datagram: bytes) -> None:
        with suppress(OSError):
            self._socket.send(datagram)

    def close(self) -> None:
        self._socket.close()
