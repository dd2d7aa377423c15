"""Clients that send too much, too often or too slowly. The server runs in this process, with short times."""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse

import pytest

from lucos.agent.web import gate
from lucos.api.login import SavedLogin
from lucos.api.protocol import REQUEST_BYTES_MAX
from lucos.api.remote import open_remote
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.web import limits, listener
from support.web_luc import LOOPBACK, WebLuc


@pytest.fixture
def port(luc: WebLuc) -> Iterator[int]:
    with luc.server_in_thread():
        yield luc.port


def plain(port: int, source: str = LOOPBACK) -> socket.socket:
    return socket.create_connection((LOOPBACK, port), PATIENCE_S, (source, 0))


def answer_to(luc: WebLuc, sent: bytes) -> bytes:
    """All that the server says until it closes."""
    said = b""
    with luc.tls.wrap_socket(plain(luc.port), server_hostname=LOOPBACK) as line, suppress(ConnectionError):
        line.sendall(sent)
        while data := line.recv(65536):
            said += data
    return said


def post(token: str, *headers: str) -> bytes:
    lines = ("POST /v1/kill HTTP/1.1", "Host: h1", f"Authorization: Bearer {token}", *headers, "", "")
    return "\r\n".join(lines).encode()


def test_slow_clients_are_dropped(
    luc: WebLuc, port: int, govern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "BODY_S", 0.1)
    assert answer_to(luc, post(govern, "Content-Length: 10") + b"{").startswith(b"HTTP/1.1 408")
    monkeypatch.setattr(limits, "HEAD_S", 1.0)
    with plain(port) as without_handshake, suppress(ConnectionError, ssl.SSLEOFError):
        assert answer_to(luc, b"GET /v1/ps HTTP/1.1\r\nHo") == b""
        assert without_handshake.recv(1) == b""


def test_an_answer_outlasts_the_closing_of_its_connection(
    luc: WebLuc, look: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Small buffers and a reader that stalls stand in for a slow link."""
    accepted = []

    def shrink(connection: socket.socket, **_: int) -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        accepted.append(connection)

    monkeypatch.setattr(listener, "keep_alive", shrink)
    monkeypatch.setattr("asyncio.constants.SSL_SHUTDOWN_TIMEOUT", 0.05)
    monkeypatch.setattr(limits, "CLOSE_S", 0.05)
    with luc.server_in_thread(), socket.socket() as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        raw.settimeout(PATIENCE_S)
        raw.connect((LOOPBACK, luc.port))
        with luc.tls.wrap_socket(raw, server_hostname=LOOPBACK) as line, HTTPResponse(line) as answer:
            head = f"GET /openapi.json HTTP/1.1\r\nHost: h1\r\nAuthorization: Bearer {look}"
            line.sendall(f"{head}\r\nConnection: close\r\n\r\n".encode())
            answer.begin()
            time.sleep(1.0)  # the stall
            assert "/v1/ps" in json.load(answer)["paths"]
            wait_until(lambda: accepted[0].fileno() < 0, PATIENCE_S, "the close without the client's reply")


def test_large_requests_are_refused_unread(luc: WebLuc, govern: str) -> None:
    too_much = REQUEST_BYTES_MAX + 1
    assert answer_to(luc, post(govern, f"Content-Length: {too_much}")).startswith(b"HTTP/1.1 413")
    chunk = f"{too_much:x}\r\n".encode() + b" " * too_much
    assert answer_to(luc, post(govern, "Transfer-Encoding: chunked") + chunk).startswith(b"HTTP/1.1 413")
    assert answer_to(luc, post(govern, "More: " + "x" * limits.HEAD_BYTES_MAX))[9:12] in (b"400", b"431")


def test_bad_tokens_use_up_the_rate_of_their_address(
    luc: WebLuc, port: int, look: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REQUESTS_PER_S", 0.0)
    assert [luc.http("wrong", "/v1/ps").status for _ in range(11)] == [401] * 10 + [429]
    assert luc.http(look, "/v1/ping").headers["Retry-After"] == "1"
    assert luc.http(look, "/v1/ping", source="127.0.0.2").status == 200


def test_a_rate_recovers_and_the_clients_are_bounded() -> None:
    rates = limits.Rates()
    assert sum(rates.allows("a", 0.0) for _ in range(1000)) == limits.BURST
    assert sum(rates.allows("a", 1.0) for _ in range(1000)) == limits.REQUESTS_PER_S
    for client in range(limits.CLIENTS_MAX + 5):
        rates.allows(str(client), 1.0)
    assert len(rates._buckets) == limits.CLIENTS_MAX
    assert (
        limits.client_of("2001:db8::1") == limits.client_of("2001:db8::2") != limits.client_of("2001:db9::1")
    )


def test_one_address_cannot_take_all_connections(
    luc: WebLuc, port: int, look: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CONNECTIONS_OF_ONE_MAX", 3)
    monkeypatch.setattr(limits, "HEAD_S", 2 * PATIENCE_S)
    with ExitStack() as held:
        *_, fourth = (held.enter_context(plain(port, "127.0.0.3")) for _ in range(4))
        assert fourth.recv(1) == b""
        assert luc.http(look, "/v1/ping").status == 200


def test_one_token_cannot_take_all_connections(
    luc: WebLuc, look: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "OPEN_MAX", 1)
    greedy = luc.token("greedy")
    with closing(open_remote(SavedLogin(luc.url, greedy, luc.ca.read_text()))):
        assert luc.http(greedy, "/v1/ping").status == 429
        assert luc.http(look, "/v1/ping").status == 200
