"""The agent's socket for its HTTPS server. Each connection begins with a token, which the agent checks.

It is not the local socket: so remote clients cannot use that one up, and a server never reaches an agent
of an earlier release, which would take everybody for root.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import msgspec

from lucos.agent.api_server import Api
from lucos.agent.components import AgentComponents
from lucos.agent.operations import TABLE, Caller, Context, Permission
from lucos.agent.operations.web.trail import audited, note_refusal
from lucos.agent.web.records import Records, digest, read_records
from lucos.api.requests import Request
from lucos.api.web import Credentials, Role
from lucos.errors import Busy, InputError, Unauthenticated, Unreachable
from lucos.jsonlines import encode_line

PERMISSIONS: dict[str, frozenset[Permission]] = {
    Role.LOOK: frozenset({Permission.LOOK}),
    Role.OPERATE: frozenset({Permission.LOOK, Permission.OPERATE}),
    Role.GOVERN: frozenset(Permission),
}
OPEN_MAX = 64
"""Connections of one token."""
RECHECK_S = 5.0
_NEW_TOKEN = "whoever governs this LUC makes another: luc token create"


class Gate(Api):
    connections_max = 512
    request_s = 60.0

    def __init__(self, agent: AgentComponents, path: Path) -> None:
        super().__init__(agent, path)
        self._held = Counter[str]()
        self._reading = asyncio.Lock()
        self._read_s = float("-inf")
        self._read: Records | str = ""

    @asynccontextmanager
    async def admitted(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> AsyncIterator[Caller]:
        try:
            said = msgspec.json.decode(await asyncio.wait_for(reader.readline(), 10.0), type=Credentials)
        except (ValueError, TimeoutError):
            raise InputError("the connection did not begin with a token") from None
        try:
            known = await self._records(0.0)
            caller = _caller(known, said)
        except Unauthenticated as error:
            await note_refusal(self._agent, Caller("", address=said.address), "", "", error)
            raise
        if self._held[caller.token] >= OPEN_MAX:
            why = f"the token {caller.token} already has {OPEN_MAX} connections to {self._agent.node}"
            raise Busy(why, hint="close some, or ask another host")
        self._held[caller.token] += 1
        watching = asyncio.create_task(self._end_when_void(said, known, writer))
        try:
            writer.write(encode_line({"ok": True, "result": None}))
            yield caller
        finally:
            watching.cancel()
            self._held -= Counter([caller.token])

    def watched(self, context: Context, request: Request[object]) -> AbstractAsyncContextManager[Context]:
        return audited(context, request, TABLE[type(request)].reads)

    async def _records(self, age_max_s: float) -> Records:
        """As they were at most so long ago. All who wait meanwhile share the next read."""
        oldest_s = time.monotonic() - age_max_s
        async with self._reading:
            if self._read_s < oldest_s:
                began_s = time.monotonic()
                try:
                    self._read = await read_records(self._agent)
                except Unreachable as error:
                    self._read = error.message
                self._read_s = began_s
            if isinstance(self._read, str):
                why = f"{self._agent.node} cannot check tokens: {self._read}"
                raise Unreachable(why, hint="ask another host; luc doctor on a host says more")
            return self._read

    async def _end_when_void(self, said: Credentials, known: Records, writer: asyncio.StreamWriter) -> None:
        """Without the registry, the connection lasts until its token expires."""
        with suppress(Unauthenticated):
            caller = _caller(known, said)
            while _caller(known, said) == caller:
                await asyncio.sleep(RECHECK_S / 2)
                with suppress(Unreachable):
                    known = await self._records(RECHECK_S / 2)
        with suppress(OSError):  # not `close`: a worker may have the connection, too
            writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)


def _caller(records: Records, said: Credentials) -> Caller:
    if records.settings is None:
        raise Unauthenticated("the HTTPS API of this LUC is disabled", hint="luc web enable, on a host")
    if (token := records.access.tokens.get(digest(said.token))) is None:
        raise Unauthenticated("this token is not one of this LUC, or was withdrawn", hint=_NEW_TOKEN)
    if token.expires_s <= time.time():
        raise Unauthenticated(f"the token {token.name} has expired", hint=_NEW_TOKEN)
    permissions = PERMISSIONS.get(records.access.in_force(token).role, frozenset())
    # No user of a host or of the LUC has a colon in the name.
    return Caller(token.user or f"token:{token.name}", None, permissions, token.name, said.address)
