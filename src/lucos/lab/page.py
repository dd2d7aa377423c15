"""Forwards a lab's web UI to the loopback interface, without adding a link or route into the lab."""

from __future__ import annotations

import asyncio
import secrets
import signal
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from lucos.api import Client, requests
from lucos.api.overview import login_link
from lucos.api.web import Role, require_web_ui
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.streams import SocketStream, pump
from lucos.common.syscalls import call_libc
from lucos.lab.network import holder_pid
from lucos.lab.record import Host, read_record
from lucos.lab.requirements import require_root
from lucos.simulator.served.server import listen_on_loopback

CONNECT_S = 1.0
TOKEN_S = 86400.0
T = TypeVar("T")


def serve_page(lab: str, port: int, tell: Callable[[str], None]) -> None:
    """Forward the web UI until a signal arrives. `tell` gets the login link. `port` 0 picks a free port."""
    require_root()
    require_web_ui()
    hosts = read_record(lab).cells[0]
    with listen_on_loopback(port) as listening:
        state = _call(hosts, requests.WebStatus())
        state = state if state.settings else _call(hosts, requests.EnableWeb())
        if not (state.settings and any(host.url for host in state.hosts)):
            raise Refused(f"no host serves the web UI: {state.hosts[0].trouble}", hint="see luc web show")
        name = f"lab-{secrets.token_hex(4)}"
        token = _call(hosts, requests.CreateToken(name, Role.GOVERN, valid_s=TOKEN_S))
        link = login_link("https://{}:{}".format(*listening.getsockname()), token.secret)
        try:
            asyncio.run(_relay(listening, hosts, state.settings.port, lambda: tell(link)))
        finally:
            with suppress(LucError):  # the lab is down
                _call(hosts, requests.RemoveToken(name))


def _call(hosts: Sequence[Host], request: requests.Request[T]) -> T:
    for host in hosts[:-1]:
        with suppress(Unreachable):
            return Client(str(host.agent_socket)).call(request, answer_timeout_s=None)
    return Client(str(hosts[-1].agent_socket)).call(request, answer_timeout_s=None)


async def _relay(
    listening: socket.socket, hosts: Sequence[Host], port: int, ready: Callable[[], None]
) -> None:
    loop, ended = asyncio.get_running_loop(), asyncio.Event()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, LucError, asyncio.CancelledError):
            inside = await loop.run_in_executor(thread, _connect, hosts, port)
            await pump(
                SocketStream(reader, writer), SocketStream(*await asyncio.open_connection(sock=inside))
            )
        writer.close()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, ended.set)
    with ThreadPoolExecutor(1) as thread:
        server = await asyncio.start_server(connected, sock=listening)
        ready()
        await ended.wait()
        server.close()


def _connect(hosts: Sequence[Host], port: int) -> socket.socket:
    """Connect to the first host that serves the web UI, from its network namespace. Run this in a thread."""
    with Path("/proc/self/ns/net").open("rb") as here:
        for host in hosts:
            with (
                suppress(OSError, LucError),
                Path(f"/proc/{holder_pid(host.lab, host.name)}/ns/net").open("rb") as there,
            ):
                _enter(there.fileno())
                try:
                    return socket.create_connection((host.address, port), CONNECT_S)
                finally:
                    _enter(here.fileno())
    raise Unreachable("no host of the lab serves the web UI")


def _enter(namespace: int) -> None:
    call_libc("setns", namespace, 0)  # Python 3.11 has no os.setns
