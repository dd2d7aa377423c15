"""The handlers below `/auth/`. Their docstrings are in the OpenAPI document."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

import msgspec
from starlette.requests import Request as HttpRequest

from lucos.api import passwords
from lucos.api.auth import sessions as api
from lucos.api.auth import totp
from lucos.api.requests import SetPassword, WhoAmI
from lucos.api.web import Identity
from lucos.common.errors import Busy, Refused, Unauthenticated
from lucos.web import limits
from lucos.web.agent_link import AgentLink, ask_without_token
from lucos.web.clients import address_of, client_of, credentials_of
from lucos.web.origins import Origins
from lucos.web.problems import Problem

T = TypeVar("T")


class LoginRoute(NamedTuple):
    """The handler gets the request, the `form` of a POST, and a link to the agent if it `needs_token`."""

    path: str
    handler: Callable[..., Awaitable[object]]
    form: type[api.Form] | None
    result: Any
    needs_token: bool = False

    @property
    def method(self) -> str:
        return "POST" if self.form else "GET"


class Workers:
    """Threads for the costly steps of logins, with a bounded queue."""

    def __init__(self, count: int) -> None:
        self._threads = ThreadPoolExecutor(count)
        self._held = Counter[str]()

    async def run(self, client: str, work: Callable[[], T]) -> T:
        if self._held.total() >= limits.LOGINS_MAX or self._held[client] >= limits.LOGINS_OF_ONE_MAX:
            raise Busy("too many logins are under way on this host", hint="try again, or ask another host")
        self._held[client] += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        finally:
            self._held -= Counter([client])


class LoginRoutes:
    def __init__(self, socket: str, rates: limits.Rates, origins: Origins) -> None:
        self._ask, self._rates, self._origins = partial(ask_without_token, socket), rates, origins
        self._guesses = limits.Rates((1 / limits.GUESS_S, limits.GUESSES_BURST))
        self._hashing, self._fetching = Workers(limits.HASHES_MAX), Workers(limits.FETCHES_MAX)
        self.routes = [
            LoginRoute("/auth/methods", self.login_methods, None, api.LoginMethods),
            LoginRoute("/auth/login", self.log_in, api.PasswordLogin, api.Session),
            LoginRoute("/auth/logout", self.log_out, api.Form, None, needs_token=True),
            LoginRoute("/auth/password", self.give_password, api.NewPassword, None, needs_token=True),
            LoginRoute("/auth/totp", self.offer_totp, api.Form, api.TotpOffer, needs_token=True),
            LoginRoute("/auth/oidc/start", self.start_oidc, api.OidcStart, api.OidcRedirection),
            LoginRoute("/auth/oidc/finish", self.finish_oidc, api.OidcFinish, api.Session),
        ]

    async def login_methods(self, _http: HttpRequest) -> api.LoginMethods:
        """The login methods other than passwords."""
        client = msgspec.json.decode(await self._ask(api.AskOidc()), type=api.OidcClient | None)
        return api.LoginMethods((client and urlsplit(client.settings.issuer).hostname) or "")

    async def log_in(self, http: HttpRequest, form: api.PasswordLogin) -> msgspec.Raw:
        """Open a session with a password, and optionally change the password or its second factor."""
        user, new_hash, new_seed = form.user.strip().lower(), "", b""
        if form.new_password is not None:
            passwords.check_new(form.new_password)
        known = await self._proved_hash(http, user, form.password)
        if form.new_password is not None or form.new_totp is not None:
            # A new salt gives a new signing key, which ends each `luc site login` from before the change.
            new_hash = await self._hashed(http, new := form.new_password or form.password)
            new_seed = await self._seed(http, new, new_hash)
        seed = await self._seed(http, form.password, known)
        return await self._ask(
            api.PasswordProved(
                address_of(http), user, known, new_hash, seed, new_seed, form.code, form.new_totp
            )
        )

    async def offer_totp(self, http: HttpRequest, _form: api.Form, link: AgentLink) -> api.TotpOffer:
        """Make a secret for a second factor. Nothing changes until `/auth/login` confirms the secret."""
        import segno

        me, secret = msgspec.json.decode(await link.ask(WhoAmI()), type=Identity), totp.new_secret()
        code = segno.make_qr(totp.uri_of(secret, f"{me.name}@{http.url.hostname}"[:100]))
        return api.TotpOffer(secret, code.png_data_uri(scale=4))

    async def log_out(self, http: HttpRequest, _form: api.Form, _link: AgentLink) -> None:
        """End this session on all hosts. A token of `createtoken` stays."""
        await self._ask(api.EndSession(credentials_of(http)))

    async def give_password(self, http: HttpRequest, form: api.NewPassword, link: AgentLink) -> None:
        """As `setpassword`, for a client that cannot hash. It needs the admin role."""
        verifiers = await self._hashing.run(client_of(http), partial(passwords.verifiers, form.password))
        await link.ask(SetPassword(form.user, *verifiers))

    async def start_oidc(self, http: HttpRequest, form: api.OidcStart) -> api.OidcRedirection:
        """Start a login at the OpenID Connect provider."""
        from lucos.web.logins.code_flow import start

        client = await self._oidc_client(http, form)
        return await self._fetching.run(client_of(http), partial(start, client.settings, form.redirect_uri))

    async def finish_oidc(self, http: HttpRequest, form: api.OidcFinish) -> msgspec.Raw:
        """Open a session by the provider's code, on any host."""
        from lucos.web.logins.code_flow import finish

        client = await self._oidc_client(http, form)
        try:
            proved = await self._fetching.run(
                client_of(http), partial(finish, client, form, address_of(http))
            )
        except Unauthenticated:
            await self._note_failure(http, "oidclogin")
            raise
        return await self._ask(proved)

    async def _proved_hash(self, http: HttpRequest, user: str, password: str) -> str:
        """Verify a password, and return its hash. Guesses are limited per address, to prevent lockouts."""
        guesser, began_s, wrong = f"{client_of(http)} {user}", time.monotonic(), False
        if not self._guesses.allows(guesser, began_s):
            why = "too many wrong passwords for this user have come from this address"
            raise Busy(why, hint=f"wait {limits.GUESS_S:g} s")
        try:
            known = msgspec.json.decode(await self._ask(api.AskHash(user)), type=str)
            wrong = not await self._hashing.run(client_of(http), partial(passwords.matches, password, known))
        finally:
            if not wrong:
                self._guesses.charge(guesser, time.monotonic(), -1)
        if wrong:
            await self._note_failure(http, "login", user)
            await asyncio.sleep(began_s + limits.WRONG_PASSWORD_S - time.monotonic())
            hint = "an admin can set a new one: luc user password NAME"
            raise Unauthenticated("the user or the password is wrong", hint=hint)
        return known

    async def _hashed(self, http: HttpRequest, password: str) -> str:
        return await self._hashing.run(client_of(http), partial(passwords.hashed, password))

    async def _seed(self, http: HttpRequest, password: str, password_hash: str) -> bytes:
        derive = partial(passwords.signing_seed, password, api.salt_of(password_hash))
        return await self._hashing.run(client_of(http), derive)

    async def _note_failure(self, http: HttpRequest, op: str, user: str = "") -> None:
        self._rates.charge(client_of(http), time.monotonic(), limits.BAD_TOKEN_COST)
        await self._ask(api.LoginFailed(address_of(http), op, user))

    async def _oidc_client(self, http: HttpRequest, form: api.OidcStart) -> api.OidcClient:
        client: api.OidcClient | None
        if not (client := msgspec.json.decode(await self._ask(api.AskOidc()), type=api.OidcClient | None)):
            raise Refused("this cluster has no OpenID Connect provider", hint="luc web oidc enable names one")
        if not await self._origins.is_own(http, form.redirect_uri.removesuffix("/")):
            raise Problem.bad(
                "`redirect_uri` is not the web UI of this cluster", "send https://HOST:PORT/", 422
            )
        return client
