"""A TCP connection that agents carry to a VM ends as one without them does."""

from __future__ import annotations

import asyncio
import socket

import pytest

from lucos.agent.guests.port_forward import SILENCE_S
from lucos.common.streams import SocketStream, pump


async def _pair() -> tuple[SocketStream, socket.socket]:
    """What the agent holds of a connection, and its other end."""
    near, far = socket.socketpair()
    return SocketStream(*await asyncio.open_connection(sock=near)), far


def test_who_has_said_all_still_gets_his_answer() -> None:
    async def tell() -> bytes:
        (caller, client), (vm, server) = await _pair(), await _pair()
        carrying = asyncio.create_task(pump(caller, vm, SILENCE_S))

        def serve() -> None:
            with server, server.makefile("rb") as request:
                server.sendall(b"heard " + request.read())

        def ask() -> bytes:
            client.sendall(b"question")
            client.shutdown(socket.SHUT_WR)
            return client.recv(100)

        _, answer = await asyncio.gather(asyncio.to_thread(serve), asyncio.to_thread(ask))
        await carrying
        await caller.close()
        client.close()
        return answer

    assert asyncio.run(tell()) == b"heard question"


@pytest.mark.parametrize("linger_s", [0.0, 0.01])
def test_a_silent_guest_is_let_go_after_its_client(linger_s: float) -> None:
    async def tell() -> bytes:
        (caller, client), (vm, server) = await _pair(), await _pair()
        with client, server, server.makefile("rb") as heard:
            client.sendall(b"last words")
            client.shutdown(socket.SHUT_WR)
            await pump(caller, vm, linger_s)
            await caller.close()
            return await asyncio.to_thread(heard.read)

    assert asyncio.run(tell()) == b"last words"
