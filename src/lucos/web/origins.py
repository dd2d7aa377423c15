"""CORS and CSP: the origins that may call this host, and the hosts that its web UI may call."""

from __future__ import annotations

import re
import time

import msgspec
from starlette.requests import HTTPConnection

from lucos.api.auth.sessions import AskOrigin, AskUrls
from lucos.web.agent_link import ask_without_token

KEPT_S = 60.0
PREFLIGHT = {
    "Access-Control-Allow-Methods": "GET, POST",
    "Access-Control-Allow-Headers": (
        "Authorization, Content-Type, Idempotency-Key, If-Match, Luc-Owner, Prefer"
    ),
    "Access-Control-Max-Age": "7200",
}
# xterm.js writes style elements, and noVNC draws images and cursors from data.
_PAGE_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; "
    "font-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; connect-src 'self'"
)


class Origins:
    def __init__(self, socket: str) -> None:
        self._socket = socket
        self._until_s: dict[str, float] = {}

    def is_known(self, http: HTTPConnection, origin: str) -> bool:
        """Whether the origin is this host's, or is cached as allowed. Does not ask the agent."""
        same = origin == f"https://{http.headers.get('Host')}"
        return same or self._until_s.get(origin, 0.0) > time.monotonic()

    async def is_own(self, http: HTTPConnection, origin: str) -> bool:
        if self.is_known(http, origin):
            return True
        if own := msgspec.json.decode(await ask_without_token(self._socket, AskOrigin(origin)), type=bool):
            now_s = time.monotonic()
            self._until_s = {each: until_s for each, until_s in self._until_s.items() if until_s > now_s}
            self._until_s[origin] = now_s + KEPT_S
        return own

    async def page_policy(self) -> str:
        """The web UI's Content-Security-Policy. CSP cannot name IPv6 addresses, so these become `*:PORT`."""
        urls = msgspec.json.decode(await ask_without_token(self._socket, AskUrls()), type=list[str])
        hosts = dict.fromkeys(re.sub(r"\[.*\]", "*", url.removeprefix("https://")) for url in urls)
        return _PAGE_POLICY + "".join(f" https://{host} wss://{host}" for host in hosts)
