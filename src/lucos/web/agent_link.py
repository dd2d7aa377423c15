"""One connection to the agent, for one request of a client."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

import msgspec

from lucos.api.auth.sessions import Question, login_socket
from lucos.api.protocol import API_VERSION, REQUEST_BYTES_MAX, op_at
from lucos.api.requests import Request
from lucos.api.web import Credentials
from lucos.common.errors import Unreachable
from lucos.common.jsonlines import LINE_BYTES_MAX, Failure, encode_line
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.web.problems import Problem

WARNINGS_MAX = 100
READ_BYTES = 256 * 1024


class _Line(msgspec.Struct):
    item: Event | None = None
    operation: str = ""
    site: str = ""
    ok: bool | None = None
    result: msgspec.Raw = msgspec.Raw(b"null")
    error: Failure = Failure()


class AgentLink:
    """`operation` is the id of the request's operation, once the agent has told it.

    `site` is the other site in which the agent has found the request's name.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._pending = bytearray()
        self.operation = self.site = ""
        self.begun = asyncio.Event()
        self.warnings: list[str] = []

    async def ask(self, request: Request[Any], key: str = "", site: str = "", owner: str = "") -> msgspec.Raw:
        """The result, as JSON. Raises `Problem`. An operation with an id continues if the link closes."""
        envelope = {"v": API_VERSION, "op": op_at(site, request.op, owner), "args": request.args}
        line = encode_line(envelope | {"key": key, "tell_id": True, "detach": True})
        if len(line) > REQUEST_BYTES_MAX:
            raise Problem.too_large()
        await self.write(line)
        return await self.answer()

    async def answer(self) -> msgspec.Raw:
        while (line := await self._line()).ok is None:
            self.site = self.site or line.site
            if line.operation:
                self.operation = op_at(self.site, line.operation)
                self.begun.set()
            if line.item and line.item.kind == EventKind.WARNING and len(self.warnings) < WARNINGS_MAX:
                self.warnings.append(line.item.text)
        if not line.ok:
            raise Problem.of(line.error, self.operation)
        return line.result

    async def read(self) -> bytes:
        """Empty when the agent has closed."""
        if self._pending:
            data, self._pending = bytes(self._pending), bytearray()
            return data
        return await self._receive()

    async def write(self, data: bytes) -> bool:
        """Returns False if the agent has closed. Its last line can still be read, and says why."""
        try:
            await asyncio.get_running_loop().sock_sendall(self._socket, data)
        except OSError:
            return False
        return True

    def finish(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    async def _receive(self) -> bytes:
        await asyncio.sleep(0)  # a disk transfer must not starve other clients
        with suppress(OSError):
            return await asyncio.get_running_loop().sock_recv(self._socket, READ_BYTES)
        return b""

    async def _line(self) -> _Line:
        searched = 0
        while (end := self._pending.find(b"\n", searched)) < 0:
            if (searched := len(self._pending)) > LINE_BYTES_MAX or not (data := await self._receive()):
                raise _ended(self.operation)
            self._pending += data
        line = bytes(self._pending[:end])
        del self._pending[: end + 1]
        return msgspec.json.decode(line, type=_Line)


@asynccontextmanager
async def linked(path: str, credentials: Credentials) -> AsyncIterator[AgentLink]:
    """A link on which the agent has accepted the token. Raises `Problem`."""
    with _connected(path) as link:
        await link.write(encode_line(credentials))
        await link.answer()
        yield link


async def ask_without_token(path: str, question: Question) -> msgspec.Raw:
    """Raises `Problem`."""
    with _connected(str(login_socket(path))) as link:
        await link.write(encode_line(question))
        return await link.answer()


@contextmanager
def _connected(path: str) -> Iterator[AgentLink]:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)
        if connection.connect_ex(path):
            raise _ended("")
        yield AgentLink(connection)


def _ended(operation: str) -> Problem:
    error = Unreachable("the agent of this host did not answer to the end", hint="ask another host")
    return Problem.of(Failure.of(error), operation)
