"""A simulated cluster whose host `h1` runs the real HTTPS server, as a process on loopback."""

from __future__ import annotations

import asyncio
import http.client
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from email.message import Message as Headers
from pathlib import Path
from typing import Any, NamedTuple

from lucos.access.messages import WEB
from lucos.actors import Message, address
from lucos.agent.web.service import offers
from lucos.api import Client, passwords, requests
from lucos.api.web import Role, ServerTask
from lucos.common.errors import Unreachable
from lucos.control.config import AgentConfig
from lucos.control.event_log import EVENTS, EventLog, Events
from lucos.lab.processes import PATIENCE_S
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator.agent import create_keys, with_files
from lucos.web.app import make_app
from lucos.web.listener import Listener
from support.ports import free_port
from support.simulated_agent import SimulatedAgent

LOOPBACK = "127.0.0.1"


class Answer(NamedTuple):
    status: int
    headers: Headers
    body: Any


class WebLuc(SimulatedAgent):
    """The port `web` of `h2` is silent. Both hosts have real event logs, which only tests write."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        super().__init__(folder / "agent.sock", SchedulerSettings())
        self.ca, self.root = Path(self.config.security.ca), Client(self.config.agent.socket)
        self.tls = ssl.create_default_context(cafile=self.ca)
        self.logs = {
            host: EventLog(host, folder / f"{host}.events", self._answer, self._loop.time)
            for host in ("h1", "h2")
        }
        self.events, self.ports = self.logs["h1"], self.runtime.direct_ports
        self.ports[address("h1", WEB)] = self.web.receive
        self.ports.update({address(host, EVENTS): log.receive for host, log in self.logs.items()})
        self._loop.call_soon_threadsafe(self.controllers.start, self.web)

    def configure(self, config: AgentConfig) -> AgentConfig:
        return with_files(config, self.folder, create_keys(self.folder, "h1", LOOPBACK), listen=LOOPBACK)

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
        if to.endswith((WEB, EVENTS)) and to not in self.ports:
            raise Unreachable(f"{to} did not answer")
        return await super().ask(to, question, timeout_s)

    def _answer(self, to: str, message: Message) -> None:
        if isinstance(message, Events):
            self.runtime.deliver(to, message, EVENTS)
