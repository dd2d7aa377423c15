"""A simulated cluster whose host `h1` runs the real HTTPS server, as a process on loopback."""

from __future__ import annotations

import asyncio
import http.client
import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from email.message import Message as Headers
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from lucos.access.messages import WEB
from lucos.actors import Message, address
from lucos.agent.web.service import WebService, offers
from lucos.api import Client, passwords, requests
from lucos.api.web import Role, ServerTask
from lucos.cluster import pki
from lucos.common.errors import Unreachable
from lucos.control.config import Security
from lucos.control.event_log import EVENTS, EventLog
from lucos.lab.processes import PATIENCE_S
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.web.app import make_app
from lucos.web.listener import Listener
from support.simulated_agent import SimulatedAgent

LOOPBACK = "127.0.0.1"
_ASKER = "asker"


class Answer(NamedTuple):
    status: int
    headers: Headers
    body: Any


class WebLuc(SimulatedAgent):
    """The port `web` of `h2` is silent. Both hosts have real event logs, which only tests write."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "agent.sock", SchedulerSettings())
        self.folder, self.port = folder, free_port()
        self.ca = pki.create_authority(folder)[0]
        certificate, key = pki.issue_certificate(folder, "h1", [LOOPBACK])
        me = replace(
            self.config.agent, listen=LOOPBACK, state_dir=str(folder), socket=str(folder / "agent.sock")
        )
        security = Security(str(self.ca), str(certificate), str(key), str(folder / "keyring"))
        self.config = replace(self.config, agent=me, security=security)
        self.root = Client(me.socket)
        self.tls = ssl.create_default_context(cafile=self.ca)
        self.web = WebService(self)
        self.logs = {
            host: EventLog(host, folder / f"{host}.events", self._answered, self._loop.time)
            for host in ("h1", "h2")
        }
        self.events = self.logs["h1"]
        self.ports: dict[str, Callable[[Message, str], None]] = {
            address("h1", WEB): self.web.receive,
            **{address(host, EVENTS): log.receive for host, log in self.logs.items()},
        }
        self._asked: dict[int, asyncio.Future[Message]] = {}
        self._loop.call_soon_threadsafe(self.controllers.start, self.web)

    @property
    def url(self) -> str:
        return f"https://{LOOPBACK}:{self.port}"

    def close(self) -> None:
        self._in_loop(self.web.close())
        self._in_loop(self.overview.close())
        self._in_loop(self._loop.shutdown_default_executor())
        super().close()

    def enable(self) -> None:
        state = self.root.call(requests.EnableWeb(self.port), answer_timeout_s=None)
        assert state.hosts[0].url == self.url, state

    @contextmanager
    def server_in_thread(self) -> Iterator[None]:
        """Meanwhile `port` is that of a second server, which sees the limits that a test has changed."""
        keys, first, port = self.config.security, self.port, free_port()
        task = ServerTask(
            f"{self.root.path}.web", LOOPBACK, port, keys.certificate, keys.key, keys.ca, offers()
        )
        listener, ended, loop = Listener(task, make_app(task)), asyncio.Event(), asyncio.new_event_loop()

        async def serve() -> None:
            await listener.serve(ended)
            while any(connection.fileno() >= 0 for connection in listener._open):
                await asyncio.sleep(0.01)

        def run() -> None:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.run(serve())

        thread, self.port = threading.Thread(target=run), port
        thread.start()
        try:
            yield
        finally:
            self.port = first
            loop.call_soon_threadsafe(ended.set)
            thread.join(PATIENCE_S)

    def token(self, name: str, role: Role | None = None, **more: Any) -> str:
        return self.root.call(requests.CreateToken(name, role, **more), answer_timeout_s=None).secret

    def user(self, name: str, role: Role, password: str) -> None:
        self.root.call(requests.AddUser(name, role), answer_timeout_s=None)
        self.root.call(requests.SetPassword(name, passwords.hashed(password)), answer_timeout_s=None)

    def connect(self, source: str = LOOPBACK) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(
            LOOPBACK, self.port, context=self.tls, timeout=PATIENCE_S, source_address=(source, 0)
        )

    def http(
        self,
        token: str,
        path: str,
        body: Any = None,
        *,
        method: str = "",
        source: str = LOOPBACK,
        **headers: str,
    ) -> Answer:
        """It posts if there is a `body`. `If_Match` is the header If-Match."""
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        sent |= {"Authorization": f"Bearer {token}"} if token else {}
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        with closing(self.connect(source)) as server:
            server.request(method or ("GET" if body is None else "POST"), path, data, sent)
            with server.getresponse() as answer:
                is_json = answer.headers.get_content_type() == "application/json"
                return Answer(answer.status, answer.headers, json.load(answer) if is_json else answer.read())

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Any:
        if not to.endswith((WEB, EVENTS)):
            return await super().ask(to, question, timeout_s)
        if to not in self.ports:
            raise Unreachable(f"{to} did not answer")
        call = next(self._calls)
        answer = self._asked[call] = self._loop.create_future()
        self.ports[to](question(call), _ASKER)
        return await answer

    def deliver(self, to: str, message: Message, sender: str) -> None:
        if to == _ASKER:
            self._answered(to, message)
        elif to == address("h1", WEB):
            self.web.receive(message, sender)
        else:
            super().deliver(to, message, sender)

    def _answered(self, to: str, message: Any) -> None:
        if to == _ASKER and not (answer := self._asked.pop(message.call_id)).done():
            answer.set_result(message)


def free_port() -> int:
    with socket.create_server((LOOPBACK, 0)) as listening:
        return int(listening.getsockname()[1])
