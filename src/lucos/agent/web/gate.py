"""The agent's socket for its HTTPS server. Each connection starts with a token, which the agent checks.

It is separate from the local socket, so remote clients cannot exhaust the local connections. Also, a server
never reaches an agent of an earlier release, which would treat every client as root.
"""

from __future__ import annotations

import asyncio
import dataclasses
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path

import msgspec

from lucos.access.cache import Cache
from lucos.access.dispatch import check_permission
from lucos.access.records import Access, Records, digest, read_records, session_name
from lucos.access.signatures import token_signer
from lucos.access.trail import audited, note_refusal
from lucos.agent.api_server import Api
from lucos.agent.catalog import TABLE
from lucos.api.auth.signing import Signer, seed_of
from lucos.api.protocol import OUTAGE_S
from lucos.api.requests import Request
from lucos.api.web import Credentials, Role
from lucos.common.errors import Busy, Forbidden, InputError, Unauthenticated, Unreachable
from lucos.common.jsonlines import encode_line
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, Permission
from lucos.control.journal import Run

PERMISSIONS: dict[str, frozenset[Permission]] = {
    Role.LOOK: frozenset({Permission.LOOK}),
    Role.OPERATE: frozenset({Permission.LOOK, Permission.OPERATE}),
    Role.GOVERN: frozenset(Permission),
}
OPEN_MAX = 64
"""Maximum number of connections of one token, or of all sessions of one user."""
BRIDGED_S = 45.0
"""While the registry is slow, a token that was valid within this time keeps viewer access."""
RECHECK_S = 5.0
_NEW_TOKEN = "an admin can create another: luc token create"

Identify = Callable[[Records, float], Caller]
"""The caller at a Unix time. Raises `Unauthenticated`."""


@dataclasses.dataclass
class _Login:
    """The login of one connection. `confirmed`: fresh records have admitted it.

    `admitted_s` is set for a request that ends by itself. Expiry is then judged at that time.
    """

    identify: Identify
    confirmed: bool
    admitted_s: float | None = None

    def caller(self, known: Records) -> Caller:
        return self.identify(known, self.admitted_s or time.time())


class Gate(Api):
    connections_max = 512
    request_s = OUTAGE_S

    def __init__(self, agent: AgentComponents, path: Path | None) -> None:
        super().__init__(agent, path)
        self._held = Counter[str]()
        self.known = Cache(self._read)
        self._logins: dict[object, _Login] = {}

    async def stop(self) -> None:
        await super().stop()
        await self.known.close()

    @asynccontextmanager
    async def admitted(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> AsyncIterator[Caller]:
        try:
            credentials = msgspec.json.decode(
                await asyncio.wait_for(reader.readline(), 10.0), type=Credentials
            )
        except (ValueError, TimeoutError):
            raise InputError("the connection did not begin with a token") from None
        async with self._authenticated(
            lambda known, at_s: described(_caller(known, credentials, at_s), known.access),
            credentials.address,
            writer,
        ) as caller:
            writer.write(encode_line({"ok": True, "result": None}))
            yield caller

    @asynccontextmanager
    async def _authenticated(
        self, identify: Identify, address: str, writer: asyncio.StreamWriter
    ) -> AsyncIterator[Caller]:
        try:
            known, confirmed = await self._records_for(identify)
            caller = identify(known, time.time())
        except Unauthenticated as error:
            await note_refusal(self._agent, Caller("", address=address), "", "", error)
            raise
        holder = (
            f"the user {caller.name}"
            if caller.token.startswith(session_name(""))
            else f"the token {caller.token}"
        )
        if self._held[holder] >= OPEN_MAX:
            why = f"{holder} already has {OPEN_MAX} connections to {self._agent.node}"
            raise Busy(why, hint="close some, or ask another host")
        self._held[holder] += 1
        login = self._logins[asyncio.current_task()] = _Login(identify, confirmed)
        watching = asyncio.create_task(self._close_when_revoked(login, known, writer))
        try:
            yield caller
        finally:
            watching.cancel()
            self._held -= Counter([holder])
            del self._logins[asyncio.current_task()]

    def received(self, request: Request[object]) -> None:
        if not request.endless:
            self._logins[asyncio.current_task()].admitted_s = time.time()

    def started(self, run: Run, caller: Caller) -> None:
        watching = asyncio.create_task(self._cancel_when_removed(run, caller))
        run.work.add_done_callback(lambda _: watching.cancel())

    async def _cancel_when_removed(self, run: Run, caller: Caller) -> None:
        """A queued operation must not start after its token or user was removed. A logout cancels nothing."""
        is_session = caller.token.startswith(session_name(""))
        while not run.cancellation.why:
            await asyncio.sleep(RECHECK_S)
            with suppress(Unreachable):
                access = (await self.known.fresh(RECHECK_S / 2)).access
                tokens = {token.name for token in access.tokens.values()}
                if not (caller.name in access.users if is_session else caller.token in tokens):
                    run.cancel("its token or user was removed")

    @asynccontextmanager
    async def watched(self, context: Context, request: Request[object]) -> AsyncIterator[Context]:
        entry, login = TABLE[type(request)], self._logins[asyncio.current_task()]
        if entry.needs is not Permission.LOOK and not login.confirmed:
            context = dataclasses.replace(context, caller=login.caller(await self.known.fresh()))
        try:
            check_permission(context, request)
        except Forbidden as error:
            await note_refusal(context.agent, context.caller, request.op, request.subject, error)
            raise
        async with nullcontext(context) if entry.reads else audited(context, request) as audited_context:
            yield audited_context

    async def _records_for(self, identify: Identify) -> tuple[Records, bool]:
        """Return the access records, and whether they are fresh.

        Cached records can admit, but never refuse.
        """
        began_s = time.monotonic()
        if records := await self.known.unless_slow():
            return records, True
        if records := self.known.recent(BRIDGED_S):
            with suppress(Unauthenticated):
                identify(records, time.time())
                return records, False
        return await self.known.fresh(time.monotonic() - began_s), True

    async def _read(self) -> Records:
        try:
            return await read_records(self._agent)
        except Unreachable as error:
            why = f"{self._agent.node} cannot check tokens: {error.message}"
            raise Unreachable(why, hint="ask another host; luc doctor on a host says more") from None

    async def _close_when_revoked(self, login: _Login, known: Records, writer: asyncio.StreamWriter) -> None:
        """Disconnect when the token becomes invalid or its rights change.

        Without the registry, a revocation is not seen.
        """
        with suppress(Unauthenticated):
            caller = login.caller(known)
            while login.caller(known) == caller:
                await asyncio.sleep(RECHECK_S / 2)
                with suppress(Unreachable):
                    known = _with_expired_sessions(await self.known.fresh(RECHECK_S / 2), known, caller)
        with suppress(OSError):  # not `close`: a worker may have the connection, too
            writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)


def _with_expired_sessions(fresh: Records, earlier: Records, caller: Caller) -> Records:
    """Any login deletes the expired sessions. That is no logout."""
    now_s = time.time()
    expired = {key: it for key, it in earlier.sessions.items() if it.expires_s <= now_s}
    own = {key: it for key, it in expired.items() if session_name(key) == caller.token}
    return fresh._replace(sessions=own | fresh.sessions) if own else fresh


def described(caller: Caller, access: Access) -> Caller:
    user = access.users.get(caller.name)
    totp = user.has_totp if user and user.password_hash else None
    return dataclasses.replace(caller, groups=access.groups_of(caller.name), totp=totp)


def _caller(records: Records, credentials: Credentials, at_s: float) -> Caller:
    if records.settings is None:
        raise Unauthenticated("the HTTPS API of this cluster is disabled", hint="luc web enable, on a host")
    if session := records.sessions.get(key := digest(credentials.token)):
        if session.expires_s <= at_s or not records.access.honours(session):
            raise Unauthenticated("this session has ended", hint="log in again")
        permissions = PERMISSIONS.get(records.access.users[session.user].role, frozenset())
        signer = (
            Signer(seed_of(credentials.token), session.user, "", session.delegation)
            if session.delegation
            else None
        )
        return Caller(session.user, None, permissions, session_name(key), credentials.address, signer)
    if (token := records.access.tokens.get(key)) is None:
        raise Unauthenticated(
            "this token is not one of this cluster, or was revoked", hint=f"log in again, or {_NEW_TOKEN}"
        )
    if token.expires_s <= at_s:
        raise Unauthenticated(f"the token {token.name} has expired", hint=_NEW_TOKEN)
    permissions = PERMISSIONS.get(records.access.in_force(token).role, frozenset())
    # No user of a host or of the cluster has a colon in the name.
    name = token.user or f"token:{token.name}"
    return Caller(name, None, permissions, token.name, credentials.address, token_signer(credentials.token))
