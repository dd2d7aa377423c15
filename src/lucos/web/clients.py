"""Who has sent a request."""

from __future__ import annotations

from ipaddress import ip_address

from starlette.requests import HTTPConnection

from lucos.api.web import TOKEN_LENGTH_MAX, Credentials
from lucos.common.errors import Unauthenticated
from lucos.common.jsonlines import Failure
from lucos.web import limits
from lucos.web.problems import Problem

_BEARER = "bearer."


def address_of(http: HTTPConnection) -> str:
    found = ip_address(http.client.host if http.client else "::")
    return str(getattr(found, "ipv4_mapped", None) or found)


def client_of(http: HTTPConnection) -> str:
    return limits.client_of(address_of(http))


def subprotocols_of(http: HTTPConnection) -> list[str]:
    return [each.strip() for line in http.scope.get("subprotocols", ()) for each in line.split(",")]


def credentials_of(http: HTTPConnection) -> Credentials:
    """A browser cannot give a WebSocket a header, so it offers its token as a subprotocol."""
    scheme, _, token = http.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        token = next((it.removeprefix(_BEARER) for it in subprotocols_of(http) if it.startswith(_BEARER)), "")
    if not 0 < len(token := token.strip()) <= TOKEN_LENGTH_MAX:
        hint = 'send "Authorization: Bearer TOKEN"; luc token create makes one'
        raise Problem.of(Failure.of(Unauthenticated("the request has no token", hint=hint)))
    return Credentials(token, address_of(http))
