"""Requests to the members of an etcd cluster, through the JSON gateway that each of them has.

Source: https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/
"""

from __future__ import annotations

import itertools
import select
import ssl
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from threading import Thread
from typing import TypeVar
from urllib.parse import urlsplit

import msgspec

from lucos.actors.real.addresses import is_own_address
from lucos.model.ready import ready

ROUND_PAUSE_S = 0.1
# How often a client probes the members that are nearer than its current one, and the timeout for each.
RETURN_S, PROBE_S = 30.0, 2.0
# gRPC codes after which another member may succeed: cancelled, unknown (as for "raft proposal dropped"),
# deadline exceeded, unavailable.
_MEMBER_AT_FAULT = (1, 2, 4, 14)
# A learner refuses a request before it acts on it (etcd's `v3rpc/interceptor.go`), so a retry is safe.
_LEARNER = "etcdserver: rpc not supported for learner"
_NO_LEASE = "etcdserver: requested lease not found"

T = TypeVar("T")


class EtcdFailed(Exception):
    """No member answered in time, or etcd refused: the message says which."""


class LeaseUnknown(EtcdFailed):
    """The request names an etcd lease that does not exist. It has had no effect."""


class _MemberFailed(Exception):
    """One member failed. With `sent`, the request may still have taken effect."""

    def __init__(self, reason: object, *, sent: bool) -> None:
        super().__init__(reason)
        self.sent = sent
        self.timed_out = isinstance(reason, TimeoutError)


@ready
class _Refusal(msgspec.Struct):
    message: str
    code: int = 0


class EtcdClient:
    """Asks one member until it fails, then the next one. For one thread.

    `endpoints` are URLs, the nearest first, and may change. The client returns to a nearer member once a
    background probe has found that it works. For https, `tls` checks the members' certificates and presents
    this host's.
    """

    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext | None) -> None:
        self._endpoints = endpoints
        self._tls = tls
        self._current = self._nearer = ""
        self._probed_s = time.monotonic()
        self._connected_to = ""
        self._connection: HTTPConnection | None = None

    def ask(self, path: str, body: object, answer: type[T], until_s: float, *, again: bool) -> T:
        """Return etcd's answer by `until_s` of the monotonic clock, or raise `EtcdFailed`.

        With `again`, retry on the next member even if the failed request may have taken effect.
        """
        late: list[HTTPConnection] = []
        try:
            data = self._ask_in_turn(path, msgspec.json.encode(body), until_s, again, late)
            return msgspec.json.decode(data, type=answer, strict=False)
        except msgspec.MsgspecError as error:
            raise EtcdFailed(f"{self._connected_to} does not answer as etcd: {error}") from None
        finally:
            for connection in late:
                connection.close()

    def _ask_in_turn(
        self, path: str, content: bytes, until_s: float, again: bool, late: list[HTTPConnection]
    ) -> bytes:
        """Try the members in turn.

        `late` collects the connections that timed out. With a slow drive, their reply may still arrive first.
        """
        endpoints = tuple(dict.fromkeys(self._endpoints))
        # Each member gets its share of the time, so that one that hangs does not use it all.
        share_s = (until_s - time.monotonic()) / len(endpoints)
        why, sent = "", False
        self._choose(endpoints)
        for number in itertools.count(1):
            endpoint = self._current
            share_until_s = min(time.monotonic() + share_s, until_s)
            try:
                self._connect(endpoint, share_until_s)
                return self._exchange(path, content, share_until_s if again else until_s)
            except LeaseUnknown as error:
                raise (EtcdFailed(error) if sent else error) from None
            except _MemberFailed as failure:
                if failure.sent and failure.timed_out and self._connection:
                    late.append(self._connection)
                    self._connection = None
                self.close()
                self._current = endpoints[(endpoints.index(endpoint) + 1) % len(endpoints)]
                sent = sent or failure.sent
                # Prefer an earlier error to a timeout, as the last try may just have had no time left.
                if not (why and failure.timed_out):
                    why = f"{endpoint}: {failure}"
            for connection in late:
                with suppress(_MemberFailed, EtcdFailed):
                    return _answer(connection, 0.0)
            if (sent and not again) or time.monotonic() + ROUND_PAUSE_S > until_s:
                raise EtcdFailed(why)
            if number % len(endpoints) == 0:
                time.sleep(ROUND_PAUSE_S)
        raise AssertionError

    def _choose(self, endpoints: tuple[str, ...]) -> None:
        wanted, self._nearer = self._nearer or self._current, ""
        self._current = wanted if wanted in endpoints else endpoints[0]
        nearer = endpoints[: endpoints.index(self._current)]
        if nearer and time.monotonic() > self._probed_s + RETURN_S:
            self._probed_s = time.monotonic()
            Thread(target=self._probe, args=(nearer,), name="registry-probe", daemon=True).start()

    def _probe(self, endpoints: tuple[str, ...]) -> None:
        """Find the first member that answers a linearizable read, and so reaches a quorum."""
        for endpoint in endpoints:
            with closing(EtcdClient([endpoint], self._tls)) as client, suppress(EtcdFailed):
                client.ask("/v3/kv/range", {"key": b"\0"}, object, time.monotonic() + PROBE_S, again=False)
                self._nearer = endpoint
                return

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _connect(self, endpoint: str, until_s: float) -> None:
        """Connect to the endpoint, unless the last connection to it is still open."""
        if self._connection is not None and (self._connected_to != endpoint or _is_closed(self._connection)):
            self.close()
        if self._connection is None:
            url = urlsplit(endpoint)
            host, port, timeout_s = url.hostname or "", url.port, _left_s(until_s)
            self._connection = (
                HTTPSConnection(host, port, timeout=timeout_s, context=self._tls)
                if url.scheme == "https"
                else HTTPConnection(host, port, timeout=timeout_s)
            )
            try:
                self._connection.connect()
                self._connected_to = endpoint
            except (OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
                raise _MemberFailed(error, sent=False) from None

    def _exchange(self, path: str, content: bytes, until_s: float) -> bytes:
        connection = self._connection
        assert connection is not None
        connection.sock.settimeout(_left_s(until_s))
        try:
            connection.request("POST", path, content)
        except (OSError, HTTPException) as error:
            raise _MemberFailed(error, sent=True) from None
        return _answer(connection, until_s)


def _answer(connection: HTTPConnection, until_s: float) -> bytes:
    """The answer to the connection's request. It may be called again after a timeout."""
    if connection.sock is None:
        raise _MemberFailed("it has closed the connection", sent=True)
    try:
        connection.sock.settimeout(_left_s(until_s))
        response = connection.getresponse()
        data = response.read()
    except (OSError, HTTPException) as error:
        raise _MemberFailed(error, sent=True) from None
    if response.status == HTTPStatus.OK:
        return data
    refusal = msgspec.json.decode(data, type=_Refusal)
    if refusal.message == _LEARNER:
        raise _MemberFailed(refusal.message, sent=False)
    if refusal.code in _MEMBER_AT_FAULT:
        raise _MemberFailed(refusal.message, sent=True)
    raise (LeaseUnknown if refusal.message == _NO_LEASE else EtcdFailed)(refusal.message)


def _left_s(until_s: float) -> float:
    return max(until_s - time.monotonic(), 0.01)


def _is_closed(connection: HTTPConnection) -> bool:
    """Whether the member closed an idle connection. Found before sending, that makes a retry safe."""
    if connection.sock is None:
        return True
    if not is_own_address(connection.sock.getsockname()[0]):  # this host has been renumbered
        return True
    poll = select.poll()
    poll.register(connection.sock, select.POLLIN)
    return bool(poll.poll(0))
