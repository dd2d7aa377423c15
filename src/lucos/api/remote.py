"""Reaches an agent by HTTPS. The client gets a plain socket, whose bytes go over a WebSocket."""

from __future__ import annotations

import asyncio
import http.client
import logging
import re
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from threading import Thread
from typing import TypeVar
from urllib.parse import urlsplit

import msgspec
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException

from lucos.api.auth.sessions import Form, PasswordLogin, Session
from lucos.api.login import SCHEME, SavedLogin, update_login
from lucos.api.protocol import OUTAGE_S
from lucos.api.web import END, TOKEN_PREFIX, WEB_PORT, authority_mark
from lucos.common.backoff import Backoff
from lucos.common.errors import ErrorKind, InputError, LucError, Unreachable
from lucos.common.jsonlines import Failure
from lucos.common.retries import Attempts
from lucos.model.host_port import at_port

OPEN_S = 20.0
FAILOVER_S = 8.0
"""Replaces `OPEN_S` while another host is left to try."""
LOGIN_S = 60.0
READ_BYTES = 256 * 1024
PEM_BYTES_MAX = 64 * 1024
_TOKEN = re.compile(rf"{TOKEN_PREFIX}([0-9a-f]{{32}})_[0-9a-f]{{40}}")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)

T = TypeVar("T")


class Untrusted(Unreachable):
    """The server's certificate is not one that the login trusts."""


class _LoginAnswer(msgspec.Struct):
    result: Session | None = None
    error: Failure | None = None


def url_of(typed: str) -> str:
    """Normalise a user's input to `https://HOST:PORT`."""
    with suppress(ValueError):
        parts = urlsplit(typed.strip() if "://" in typed else SCHEME + typed.strip())
        if parts.scheme == "https" and parts.hostname and "@" not in parts.netloc and parts.path in ("", "/"):
            return SCHEME + at_port(parts.hostname, parts.port or WEB_PORT)
    raise InputError(f"{typed!r} is not the address of a host", hint=f"write https://HOST:{WEB_PORT}")


def log_in(url: str, token: str, authority: str = "", fingerprint: str = "") -> SavedLogin:
    """Return a login that the host accepts. The token is sent only after the server is authenticated.

    Without an `authority`, trust the cluster CA whose fingerprint is in the token, or else the system's CAs.
    """
    if not (found := _TOKEN.fullmatch(token)):
        raise InputError("this is not a token", hint=f"copy all of it, from {TOKEN_PREFIX} on")
    if fingerprint:
        open_remote(login := with_fingerprint(SavedLogin(url, token), fingerprint)).close()
        return login
    if not authority and (own := _authority_of(url, found[1])):
        with suppress(Untrusted):
            open_remote(login := SavedLogin(url, token, own, of_luc=True)).close()
            return login
    open_remote(login := SavedLogin(url, token, authority)).close()
    return login


def with_fingerprint(login: SavedLogin, fingerprint: str) -> SavedLogin:
    """The login, trusting only the cluster CA that has this fingerprint. Sends no secret."""
    if not (authority := _authority_of(login.url, fingerprint.strip().lower())):
        hint = "luc keys show, on a host, prints the current fingerprint"
        raise Untrusted(f"{login.url} has no CA with the fingerprint {fingerprint}", hint=hint)
    check_server(trusted := msgspec.structs.replace(login, authority=authority, of_luc=True))
    return trusted


def open_session(
    trusted: SavedLogin, form: PasswordLogin, warn: Callable[[str], object] = lambda _: None
) -> SavedLogin:
    """Log in with a password, which is sent only after the server is authenticated."""
    answer = _post(trusted, "/auth/login", form)
    if answer.result is None:
        error = (failure := answer.error or Failure()).error()
        error.cause = failure.cause or error.cause
        raise error
    if answer.result.warning:
        warn(answer.result.warning)
    return msgspec.structs.replace(trusted, token=answer.result.secret, is_session=True)


def end_session(login: SavedLogin) -> None:
    error = _post(login, "/auth/logout", Form(), Authorization=f"Bearer {login.token}").error
    if error and error.cause != ErrorKind.UNAUTHENTICATED:
        raise error.error()


def check_server(login: SavedLogin) -> None:
    """Raises `Unreachable` unless the server has a trusted certificate."""
    with _server(login):
        pass


def _post(login: SavedLogin, path: str, form: Form, **headers: str) -> _LoginAnswer:
    with _server(login) as server:
        server.request("POST", path, msgspec.json.encode(form), headers)
        with server.getresponse() as answer:
            return msgspec.json.decode(answer.read(READ_BYTES), type=_LoginAnswer)


@contextmanager
def _server(login: SavedLogin) -> Iterator[http.client.HTTPSConnection]:
    with closing(_at_any_host(login, _open_https)) as server, _explained(login):
        server.sock.settimeout(LOGIN_S)
        yield server


def _open_https(login: SavedLogin, timeout_s: float) -> http.client.HTTPSConnection:
    place, context = login.url.removeprefix(SCHEME), _context(login)
    with _explained(login):
        server = http.client.HTTPSConnection(place, timeout=timeout_s, context=context)
        server.connect()
        return server


def _at_any_host(login: SavedLogin, open_at: Callable[[SavedLogin, float], T]) -> T:
    """Connect to the first host that answers. No request has been sent yet, so none is ever repeated."""
    urls, failures = [*dict.fromkeys((login.active or login.url, login.url, *login.spares))], []
    for url in urls:
        try:
            opened = open_at(
                msgspec.structs.replace(login, url=url), OPEN_S if url == urls[-1] else FAILOVER_S
            )
        except Unreachable as error:
            failures.append(error)
            continue
        if failures:
            logging.getLogger("lucos.login").warning("%s; using %s", failures[0].message, url)
            update_login(login, active=url)
        return opened
    failure = next((each for each in failures if isinstance(each, Untrusted)), failures[0])
    if len(urls) > 1:
        failure.message += "; the cluster's other hosts failed too"
    raise failure


@contextmanager
def _explained(login: SavedLogin) -> Iterator[None]:
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise _untrusted(login.url, error) from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise _silent(login.url, error) from None


def open_remote(login: SavedLogin, patience_s: float = 0.0) -> socket.socket:
    """A connection that works like one to the agent's socket. Raises `LucError`."""
    for _ in Attempts(Backoff(1.0, 10.0), patience_s):
        try:
            return _at_any_host(login, _open_socket)
        except Unreachable as error:
            if isinstance(failure := error, Untrusted) or not patience_s:
                raise
            logging.getLogger("lucos.login").warning("%s; retrying", error.message)
    raise failure


def _open_socket(login: SavedLogin, timeout_s: float) -> socket.socket:
    opened: Future[socket.socket] = Future()
    Thread(target=lambda: asyncio.run(_serve(login, opened, timeout_s)), daemon=True).start()
    return opened.result()


async def _serve(login: SavedLogin, opened: Future[socket.socket], timeout_s: float) -> None:
    """Relay a WebSocket with asyncio. The threaded client can deadlock: a blocked send stops receives."""
    try:
        remote = await _connect(login, timeout_s)
    except Exception as error:
        opened.set_exception(error)
        return
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    far.setblocking(False)

    async def send() -> None:
        with suppress(ConnectionClosed):
            with suppress(ConnectionResetError):  # the client has closed, and left bytes unread
                while data := await loop.sock_recv(far, READ_BYTES):
                    await remote.send(data)
                    await asyncio.sleep(0)
            await remote.send(END)

    with far:
        sending = asyncio.create_task(send())
        opened.set_result(near)
        with suppress(ConnectionClosed, OSError):
            while True:
                await loop.sock_sendall(far, await remote.recv(decode=False))
        sending.cancel()
        await asyncio.wait([sending])
    remote.transport.abort()
    await remote.wait_closed()


async def _connect(login: SavedLogin, timeout_s: float) -> ClientConnection:
    try:
        remote = await connect(
            f"wss://{login.url.removeprefix(SCHEME)}/v1/socket",
            ssl=_context(login),
            additional_headers={"Authorization": f"Bearer {login.token}"},
            compression=None,
            proxy=None,
            open_timeout=timeout_s,
            ping_interval=None,  # pongs would queue behind disk data
        )
    except ssl.SSLCertVerificationError as error:
        raise _untrusted(login.url, error) from None
    except InvalidStatus as error:
        raise _refusal(login.url, error) from None
    except (OSError, WebSocketException) as error:
        raise _silent(login.url, error) from None
    with suppress(OSError, AttributeError):  # already closed, or this system has no such option
        line = remote.transport.get_extra_info("socket")
        line.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", OUTAGE_S // 10), ("TCP_KEEPIDLE", 30)):
            line.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    return remote


def _context(login: SavedLogin) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cadata=login.authority or None)
    except (ssl.SSLError, TypeError):
        raise InputError("the CA is not a certificate as PEM text") from None
    # The cluster CA certifies only cluster hosts, and does not know the names that clients use for them.
    context.check_hostname = not login.of_luc
    return context


def _authority_of(url: str, mark: str) -> str:
    """Fetch the CA with the fingerprint `mark` from a server that is not trusted yet; "" if it has none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        server = http.client.HTTPSConnection(url.removeprefix(SCHEME), timeout=OPEN_S, context=context)
        with closing(server):
            server.request("GET", "/ca.pem")
            with server.getresponse() as answer:
                text = answer.read(PEM_BYTES_MAX).decode("ascii", "replace")
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise _silent(url, error) from None
    for pem in _CERTIFICATE.findall(text):
        with suppress(ValueError):
            # Only the bytes that were checked: the text may hide more.
            if authority_mark(der := ssl.PEM_cert_to_DER_cert(pem)) == mark:
                return ssl.DER_cert_to_PEM_cert(der)
    return ""


def _refusal(url: str, error: InvalidStatus) -> LucError:
    with suppress(ValueError, KeyError):
        return msgspec.json.decode(error.response.body, type=dict[str, Failure])["error"].error()
    return _silent(url, error)


def _untrusted(url: str, error: ssl.SSLCertVerificationError) -> Untrusted:
    hint = (
        "luc login --fingerprint FINGERPRINT trusts the cluster's current CA; luc keys show, on a host, "
        "prints the fingerprint. For a certificate of your own, use luc login --ca"
    )
    return Untrusted(f"the certificate of {url} is not trusted: {error.verify_message}", hint=hint)


def _silent(url: str, error: Exception) -> Unreachable:
    why = getattr(error, "strerror", "") or str(error) or "it is silent"
    hint = "luc login takes the address of another host; luc web show, on a host, lists them"
    return Unreachable(f"no cluster answers at {url}: {why}", hint=hint)
