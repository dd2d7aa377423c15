"""Middleware: rate limits and origin checks for requests, and default headers for responses."""

from __future__ import annotations

import time
from email.utils import formatdate

from starlette.datastructures import MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from lucos.common.errors import Busy, Forbidden
from lucos.common.jsonlines import Failure
from lucos.web import limits
from lucos.web.clients import client_of
from lucos.web.origins import PREFLIGHT, Origins
from lucos.web.problems import Problem

_DEFAULTS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Referrer-Policy": "strict-origin",
}


def guarded(app: ASGIApp, rates: limits.Rates, origins: Origins) -> ASGIApp:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        http, answer = HTTPConnection(scope), app
        origin = http.headers.get("Origin", "")
        own = origins.is_known(http, origin)

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                _add_headers(MutableHeaders(scope=message), origin if own else "")
            await send(message)

        try:
            _check_limits(http, rates)
            if origin and not (own := await origins.is_own(http, origin)):
                why = f"a page of {origin[:200]} may not use this cluster"
                hint = "luc web enable --domain sets the hosts' domain for browsers"
                raise Problem.of(Failure.of(Forbidden(why, hint=hint)))
            if origin and scope.get("method") == "OPTIONS":
                answer = Response(status_code=204, headers=PREFLIGHT)
        except Problem as problem:
            answer = problem.response()
        await answer(scope, receive, send_with_headers)

    return serve


def _check_limits(http: HTTPConnection, rates: limits.Rates) -> None:
    if sum(len(name) + len(value) for name, value in http.scope["headers"]) > limits.HEAD_BYTES_MAX:
        why = f"the head of a request may have {limits.HEAD_BYTES_MAX >> 10} KiB"
        raise Problem.bad(why, "send fewer headers", 431)
    cost = limits.FILE_COST if http.scope["path"].startswith("/static/") else 1.0
    if not rates.allows(client_of(http), time.monotonic(), cost):
        why = "too many requests, or too many bad tokens, have come from this address"
        raise Problem.of(
            Failure.of(Busy(why, hint=f"send at most {limits.REQUESTS_PER_S:g} requests a second"))
        )


def _add_headers(headers: MutableHeaders, origin: str) -> None:
    for name, value in _DEFAULTS.items():
        headers.setdefault(name, value)
    headers["Date"] = formatdate(usegmt=True)
    headers.add_vary_header("Origin")
    if origin:
        headers["Access-Control-Allow-Origin"] = origin
        headers["Access-Control-Expose-Headers"] = "ETag, Location, Retry-After"
