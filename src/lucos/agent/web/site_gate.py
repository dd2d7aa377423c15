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
from lucos.access.records import (
    Records,
    SessionRecord,
    amend_access,
    amend_sessions,
    digest,
    new_stamp,
    session_name,
)
from lucos.access.sessions import VALID_S, with_oidc_user, with_session
from lucos.access.signatures import Signatory, verify
from lucos.access.trail import note_refusal
from lucos.agent.web.gate import PERMISSIONS, Gate, described
from lucos.api.auth.sessions import SignOn
from lucos.api.protocol import OUTAGE_S, REQUEST_BYTES_MAX
from lucos.common.clock import unix_s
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


def _session_key(sign_on: SignOn) -> str:
    """No secret has this digest, so the session works only with signatures."""
    return f"sign-on:{digest(sign_on.public_key.hex())}"


def _signed_on(records: Records, sign_on: SignOn, at_s: float) -> Signatory:
    session = records.sessions.get(_session_key(sign_on))
    if not session or session.expires_s <= at_s or not records.access.honours(session):
        raise Unauthenticated("this session has ended", hint="log in again")
    return Signatory(session.user, records.access.users[session.user].role)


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
            if handshake.hello.sign_on:
                await self._open_session(handshake, handshake.hello.sign_on)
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

    def _signed_bytes(self, handshake: _Handshake) -> bytes:
        origin, nonce, hello = handshake
        return protocol.signed_bytes(
            origin, self._agent.sites.name, nonce, hello.client, hello.request_sha256
        )

    async def _open_session(self, handshake: _Handshake, sign_on: SignOn) -> None:
        """Check the request's signature, and at the session's first request also the ID token."""
        from lucos.web.logins.code_flow import verify_sign_on

        agent, proof, key = self._agent, handshake.hello.proof, _session_key(sign_on)
        records, is_primary = await self.known.fresh(), handshake.origin == agent.sites.primary
        try:
            is_signed = proof.matches(sign_on.public_key, protocol.PURPOSE, self._signed_bytes(handshake))
            if not (is_signed and is_primary and (client := records.access.oidc)):
                why = "this is no single sign-on of the primary site"
                raise Unauthenticated(why, hint=f"log in again in {agent.sites.primary}")
            if key in records.sessions:
                return
            name = proof.user.rpartition("-")[0]  # the rest of the name comes from the verified subject
            proved, expires_s = await asyncio.to_thread(
                verify_sign_on, client.settings, sign_on, name, VALID_S
            )
            if expires_s <= unix_s():
                raise Unauthenticated("this session has ended", hint="log in again")
        except Unauthenticated as error:
            await note_refusal(agent, Caller("", address=handshake.address), "oidclogin", "", error)
            raise
        access = await amend_access(agent, lambda old: with_oidc_user(old, proved, new_stamp())[0])
        if user := access.users.get(name := with_oidc_user(access, proved, "")[1]):
            session = SessionRecord(name, user.stamp, expires_s)
            await amend_sessions(agent, lambda old: with_session(old, access, key, session, unix_s()))

    def _identify(self, handshake: _Handshake, records: Records, at_s: float) -> Caller:
        origin, _, hello = handshake
        if hello.sign_on:
            name, role, token = _signed_on(records, hello.sign_on, at_s)
        else:
            signed = self._signed_bytes(handshake)
            name, role, token = verify(records.access, hello.proof, protocol.PURPOSE, signed, at_s)
        permissions = PERMISSIONS.get(role, frozenset())
        token = token or session_name(origin)
        return described(
            Caller(name, None, permissions, token, handshake.address, None, origin), records.access
        )
