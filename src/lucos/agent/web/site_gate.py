"""Serves the requests that other sites forward, with this site's users, roles and audit trail."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from lucos.access.forwarding import protocol
from lucos.access.records import Records, session_name
from lucos.access.signatures import verify
from lucos.agent.web.gate import PERMISSIONS, Gate, described
from lucos.api.protocol import OUTAGE_S, REQUEST_BYTES_MAX
from lucos.common.errors import Forbidden, Unauthenticated
from lucos.common.plain import one_line
from lucos.common.streams import ByteStream, RawStream, relay
from lucos.control.components import AgentComponents
from lucos.control.context import Caller
from lucos.control.federation.link import decode, tolerate_outage


class _Handshake(NamedTuple):
    origin: str
    nonce: bytes
    hello: protocol.Hello

    @property
    def address(self) -> str:
        return one_line(f"{self.origin}/{self.hello.client}")


class SiteGate(Gate):
    """Serves each stream through a socket pair, because image workers need a file descriptor."""

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__(agent, None)
        self._handshakes: dict[asyncio.StreamReader, _Handshake] = {}

    async def serve(self, origin: str, stream: ByteStream) -> None:
        nonce = secrets.token_bytes(protocol.NONCE_BYTES)
        async with asyncio.timeout(protocol.HANDSHAKE_S):
            await stream.write(nonce)
            hello = decode(await stream.read(), protocol.Hello)
        tolerate_outage(stream, OUTAGE_S)
        outer, inner = socket.socketpair()
        with outer:
            reader, writer = await asyncio.open_unix_connection(sock=inner, limit=REQUEST_BYTES_MAX)
            self._handshakes[reader] = _Handshake(origin, nonce, hello)
            answering = asyncio.create_task(self._connected(reader, writer))
            answering.add_done_callback(lambda _: self._handshakes.pop(reader))
            await relay(stream, RawStream(outer))

    @asynccontextmanager
    async def admitted(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> AsyncIterator[Caller]:
        handshake = self._handshakes[reader]
        try:
            async with self._authenticated(
                partial(self._identify, handshake), handshake.address, writer
            ) as caller:
                yield caller
        except Unauthenticated as error:  # the login is still valid at the origin
            why = f"the site {self._agent.sites.name} refuses the login: {error.message}"
            raise Forbidden(why, hint=error.hint) from None

    async def request_line(self, reader: asyncio.StreamReader) -> bytes:
        line = await super().request_line(reader)
        if sha256(line).digest() != self._handshakes[reader].hello.request_sha256:
            raise Unauthenticated("the signature is for another request")
        return line

    def _identify(self, handshake: _Handshake, records: Records, at_s: float) -> Caller:
        origin, nonce, hello = handshake
        signed = protocol.signed_bytes(
            origin, self._agent.sites.name, nonce, hello.client, hello.request_sha256
        )
        name, role, token = verify(records.access, hello.proof, protocol.PURPOSE, signed, at_s)
        permissions = PERMISSIONS.get(role, frozenset())
        token = token or session_name(origin)
        return described(
            Caller(name, None, permissions, token, handshake.address, None, origin), records.access
        )
