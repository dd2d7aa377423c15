"""Requests to an OpenID Connect provider. They block, follow no redirection, and use no proxy."""

from __future__ import annotations

import http.client
import ssl
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any, TypeVar
from urllib.parse import SplitResult, urlencode, urlsplit

import msgspec

import lucos
from lucos.api.auth.sessions import OidcSettings
from lucos.common.errors import InputError, Unauthenticated, Unreachable
from lucos.model.ready import ready

ANSWER_S = 10.0
ANSWER_BYTES_MAX = 1024 * 1024
_REFUSALS = {
    "invalid_grant": "log in again",
    "invalid_client": "luc web oidc enable needs this cluster's client ID and secret at the provider",
    "unauthorized_client": "the provider must allow this client the flow with an authorization code",
}

T = TypeVar("T")


@ready
class Provider(msgspec.Struct, frozen=True):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


def discover(settings: OidcSettings) -> Provider:
    _split(settings.issuer)
    found = fetch(settings, f"{settings.issuer.rstrip('/')}/.well-known/openid-configuration", Provider)
    if found.issuer != settings.issuer:
        why = f"the provider at {settings.issuer} calls itself {found.issuer[:200]!r}"
        raise InputError(why, hint="give luc web oidc enable exactly that")
    for url in (found.authorization_endpoint, found.token_endpoint, found.jwks_uri):
        _split(url)
    return found


def fetch(
    settings: OidcSettings,
    url: str,
    kind: type[T],
    authorization: str = "",
    form: Mapping[str, str] | None = None,
) -> T:
    """Fetch JSON from the provider. Errors never quote the response, which may contain a secret."""
    parts, until_s, body = _split(url), time.monotonic() + ANSWER_S, b""
    headers = {"Accept": "application/json", "User-Agent": f"luc/{lucos.__version__}"}
    headers |= {"Authorization": authorization} if authorization else {}
    headers |= {"Content-Type": "application/x-www-form-urlencoded"} if form else {}
    try:
        server = http.client.HTTPSConnection(parts.netloc, timeout=ANSWER_S, context=_trust(settings.ca))
        with closing(server):
            path = f"{parts.path or '/'}?{parts.query}".removesuffix("?")
            server.request("POST" if form else "GET", path, urlencode(form) if form else None, headers)
            with server.getresponse() as answer:
                while piece := answer.read1(ANSWER_BYTES_MAX):
                    if len(body := body + piece) > ANSWER_BYTES_MAX or time.monotonic() > until_s:
                        raise _failed(url, "its answer is too long or too slow")
        if answer.status == 200:
            return msgspec.json.decode(body, type=kind)
    except ssl.SSLCertVerificationError as error:
        why = f"its certificate is not trusted ({error.verify_message})"
        raise _failed(url, why, "luc web oidc enable --ca-file names its CA") from None
    except OSError as error:
        raise _failed(url, error.strerror or "it does not answer") from None
    except (ValueError, RecursionError, http.client.HTTPException):
        raise _failed(url, "its answer is not that of OpenID Connect") from None
    with suppress(ValueError, KeyError, RecursionError):
        code = str(msgspec.json.decode(body, type=dict[str, Any])["error"])
        raise Unauthenticated(f"the provider refuses the login: {code}", hint=_REFUSALS[code])
    raise _failed(url, f"it answers {answer.status}")


def _split(url: str) -> SplitResult:
    with suppress(ValueError):
        parts = urlsplit(url)
        if url.startswith("https://") and parts.hostname and "@" not in parts.netloc and parts.port != 0:
            return parts
    raise InputError(f"{url[:200]!r} is no address for a provider", hint="it has the form https://HOST/PATH")


def _trust(ca: str) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cadata=ca or None)
    except (ssl.SSLError, TypeError):
        raise InputError("the provider's CA is not a certificate as PEM text") from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # hosts with Python 3.11 and 3.13 must agree
    return context


def _failed(
    url: str, why: str, hint: str = "each host must reach it; passwords work without it"
) -> Unreachable:
    return Unreachable(f"the provider at {url[:200]}: {why}", hint=hint)
