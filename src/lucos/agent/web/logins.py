"""The agent's socket for what its HTTPS server asks without a token. It opens and ends sessions."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec
from msgspec.structs import replace

from lucos.access import audit, records, sessions, urls
from lucos.access.cache import Cache
from lucos.access.forwarding.sign_ons import ID_TOKEN_BYTES_MAX, keep_sign_on
from lucos.access.records import NO_ROLE, Access, Records, SessionRecord, User, digest, session_name
from lucos.access.second_factor import use_code
from lucos.access.trail import note_refusal, noted
from lucos.agent.api_server import Api
from lucos.agent.web.gate import BRIDGED_S
from lucos.api.auth import sessions as api
from lucos.api.auth.signing import Signer, public_key_of, seed_of
from lucos.api.web import Credentials, WebSettings
from lucos.common.errors import Forbidden, LucError, Refused, Unauthenticated, Unreachable
from lucos.common.jsonlines import Failure, encode_line
from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Caller
from lucos.sites.shared.changes import change_own_password

ADDRESSES_AGE_S = 2.0


class Logins(Api):
    def __init__(
        self, agent: AgentComponents, gate: str, settings: WebSettings, known: Cache[Records]
    ) -> None:
        super().__init__(agent, api.login_socket(gate))
        self._settings, self._known = settings, known
        self._addresses = Cache(partial(urls.read_addresses, agent))
        self._noted = partial(noted, agent, audit.LOGINS)
        self._writing = asyncio.Lock()

    async def stop(self) -> None:
        await super().stop()
        await self._addresses.close()

    async def addresses(self) -> dict[str, str]:
        """The hosts' addresses; the last known ones if the registry is unreachable."""
        with suppress(Unreachable):
            read = self._addresses.unless_slow if self._addresses.last else self._addresses.fresh
            await read(ADDRESSES_AGE_S)
        return self._addresses.last or urls.own_address(self._agent)

    async def spares(self) -> dict[str, str]:
        return dict(islice((await self.addresses()).items(), urls.SPARES_MAX))

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            line = await asyncio.wait_for(reader.readline(), self.request_s)
            question = msgspec.json.decode(line, type=api.Question)
        except (ValueError, TimeoutError):
            return
        try:
            writer.write(encode_line({"ok": True, "result": await self._result(question)}))
        except LucError as error:
            writer.write(encode_line({"ok": False, "error": Failure.of(error)}))
        await writer.drain()

    async def _result(self, question: api.Question) -> object:
        match question:
            case api.AskUrls():
                return [host.url for host in urls.hosts_of(self._settings, await self.spares())]
            case api.AskOrigin(origin):
                known = urls.origins_of(self._settings, self._addresses.recent(BRIDGED_S) or {})
                return origin in known or origin in urls.origins_of(self._settings, await self.addresses())
            case api.AskOidc():
                return (await self._known.fresh()).access.oidc
            case api.AskHash(name):
                user = (await self._known.fresh()).access.users.get(name)
                return user.argon2_hash if user else ""
            case api.PasswordProved():
                return await self._by_password(question)
            case api.OidcProved():
                return await self._by_oidc(question)
            case api.LoginFailed(address, op, name):
                # Do not log an unknown user name: it may be a password in the wrong field.
                name = name if self._known.last and name in self._known.last.access.users else ""
                await note_refusal(self._agent, Caller("", address=address), op, name, Unauthenticated(""))
            case api.EndSession(credentials):
                await self._end(credentials)
        return None

    async def _by_password(self, proved: api.PasswordProved) -> api.Session:
        def user_in(access: Access) -> User:
            user = access.users.get(proved.user)
            if user is None or user.argon2_hash != proved.password_hash:
                raise Unauthenticated("the password has changed meanwhile", hint="log in again")
            return user

        def change(access: Access) -> Access:
            user = user_in(access)  # a new second factor comes with a new hash
            if proved.new_hash:
                user = user.with_password(proved.new_hash, public_key_of(proved.new_seed), proved.new_totp)
            return access.with_user(proved.user, user)

        op = "setpassword" if proved.new_hash else "login"
        if proved.new_totp is not None:
            op = "addtotp" if proved.new_totp else "removetotp"
        try:
            await self._check_code(user_in((await self._known.fresh()).access), proved)
        except LucError as error:
            await note_refusal(self._agent, Caller("", address=proved.address), op, proved.user, error)
            raise
        secret, behind = records.new_secret(self._agent), list[str]()
        async with self._noted(_caller(proved.user, Credentials(secret, proved.address)), op, proved.user):
            if proved.new_hash:
                access, behind = await change_own_password(
                    self._agent, Signer(proved.seed, proved.user), change
                )
            else:
                access = await records.amend_access(self._agent, change)
            try:
                session = await self._open_session(
                    access, proved.user, secret, proved.new_seed or proved.seed
                )
            except LucError as error:
                if proved.new_hash:
                    error.hint = "the change was made nevertheless: log in again"
                raise
        warning = f"the earlier login may work in {listed(behind, 10)}, until that site is reachable"
        return replace(session, warning=warning) if behind else session

    async def _check_code(self, user: User, proved: api.PasswordProved) -> None:
        if proved.new_totp and user.has_totp:
            raise Refused(
                f"{proved.user} already has a second factor", hint="luc user totp --remove removes it"
            )
        if user.has_totp or proved.new_totp:
            secret = proved.new_totp or user.totp_secret or ""
            await use_code(self._agent, Signer(proved.seed, proved.user), secret, proved.code)

    async def _by_oidc(self, proved: api.OidcProved) -> api.Session:
        name, secret = "", records.new_secret(self._agent)

        def change(access: Access) -> Access:
            nonlocal name
            access, name = sessions.with_oidc_user(access, proved, records.new_stamp())
            return access

        try:
            foreseen = change((await self._known.fresh()).access)
            if name not in foreseen.users or foreseen.users[name].role == NO_ROLE:
                await records.amend_access(self._agent, change)
                claim, groups = proved.settings.groups_claim, listed(proved.groups, 5)[:300] or "none"
                why = f"no group of {name} has a role here; the claim {claim} has {groups}"
                raise Forbidden(why, hint="ask an admin; luc web oidc show lists the groups")
        except LucError as error:
            await note_refusal(self._agent, Caller("", address=proved.address), "oidclogin", name, error)
            raise
        caller = _caller(name, Credentials(secret, proved.address))
        async with self._noted(caller, "oidclogin", f"{name} as {foreseen.users[name].role}"):
            async with self._writing:
                access = await records.amend_access(self._agent, change)
            sites = self._agent.sites
            if not (
                sites.federated
                and sites.name == sites.primary
                and 0 < len(proved.id_token) <= ID_TOKEN_BYTES_MAX
            ):
                return await self._open_session(access, name, secret)
            session = await self._open_session(access, name, secret, proved.seed)
            sign_on = api.SignOn(proved.id_token, public_key_of(proved.seed))
            await keep_sign_on(self._agent, public_key_of(seed_of(secret)), sign_on)
            return session

    async def _open_session(self, access: Access, name: str, secret: str, seed: bytes = b"") -> api.Session:
        user, now_s = access.users[name], time.time()
        new = SessionRecord(name, user.stamp, now_s + sessions.VALID_S)
        if seed:
            new = replace(
                new, delegation=Signer(seed, name).delegate(seed_of(secret), new.expires_s).delegation
            )
        async with self._writing:
            await records.amend_sessions(
                self._agent, lambda old: sessions.with_session(old, access, digest(secret), new, now_s)
            )
        return api.Session(secret, name, user.role, new.expires_s)

    async def _end(self, credentials: Credentials) -> None:
        key = digest(credentials.token)
        if session := (await self._known.fresh()).sessions.get(key):
            caller = _caller(session.user, credentials)
            async with self._noted(caller, "logout", session.user, always=True), self._writing:
                await records.amend_sessions(
                    self._agent, lambda old: {each: it for each, it in old.items() if each != key}
                )


def _caller(user: str, credentials: Credentials) -> Caller:
    return Caller(user, token=session_name(digest(credentials.token)), address=credentials.address)
