"""Connects sushy to one BMC, with a pinned certificate, a total deadline and bounded replies; blocks."""

from __future__ import annotations

import hashlib
import http.client
import io
import logging
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlsplit

from requests import PreparedRequest, Response
from requests.adapters import BaseAdapter
from sushy.connector import Connector

from lucos.common.connections import connection_with_deadline
from lucos.common.errors import Refused
from lucos.power.bmc.records import Bmc

TIMEOUT_S = 20.0
REPLY_BYTES_MAX = 1 << 20
REDIRECTS_MAX = 2

# sushy logs the BMC's own words, which may echo the password.
logging.getLogger("sushy").setLevel(logging.CRITICAL)


class PinnedConnector(Connector):  # type: ignore[misc]  # sushy has no type annotations
    """Basic authentication leaves no sessions behind."""

    def __init__(self, bmc: Bmc) -> None:
        url = f"https://{urlsplit(bmc.address).netloc}"
        super().__init__(url, server_side_retries=1, server_side_retries_delay=1)
        self._session.trust_env, self._session.max_redirects = False, REDIRECTS_MAX
        for scheme in ("https://", "http://"):
            self._session.mount(scheme, _Adapter(bmc))
        self.set_http_basic_auth(bmc.user.encode(), bmc.password.encode())


class _Adapter(BaseAdapter):
    def __init__(self, bmc: Bmc) -> None:
        self._bmc = bmc

    def send(self, request: PreparedRequest, *_: Any, **__: Any) -> Response:
        response = Response()
        response.request, response.url = request, request.url or ""
        response.status_code, moved, body = exchange(self._bmc, request)
        if response.status_code == http.client.UNAUTHORIZED:
            raise self._bmc.rejection()
        if response.status_code in (301, 302, 307, 308) and (path := urlsplit(moved).path):
            # Never to another server, and a POST stays a POST.
            response.status_code = http.client.TEMPORARY_REDIRECT
            response.headers["Location"] = "/" + path.lstrip("/")
        response.raw = io.BytesIO(body)
        return response

    def close(self) -> None:
        """Each request has its own connection."""


def exchange(bmc: Bmc, request: PreparedRequest) -> tuple[int, str, bytes]:
    """The status, `Location` and body of the reply. The request goes to the BMC, whatever its URL names."""
    with connection(bmc) as (web, presented):
        if presented != bmc.certificate:
            raise Refused(
                f"{bmc} presents an untrusted certificate, with SHA-256 {presented}",
                hint=f"if that is its certificate: {bmc.set_command} --fingerprint {presented}",
            )
        assert isinstance(request.body, bytes | None)
        web.request(request.method or "GET", request.path_url, request.body, dict(request.headers))
        with web.getresponse() as reply:
            return reply.status, reply.getheader("Location", ""), reply.read(REPLY_BYTES_MAX)


@contextmanager
def connection(bmc: Bmc) -> Iterator[tuple[http.client.HTTPConnection, str]]:
    """A connection, and the SHA-256 of the certificate that the BMC presents."""
    context, late = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), threading.Event()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # `exchange` checks the pin
    try:
        with (
            connection_with_deadline(bmc.server, TIMEOUT_S, late) as line,
            closing(http.client.HTTPSConnection(*bmc.server, context=context)) as web,
        ):
            web.sock = tls = context.wrap_socket(line, server_hostname=bmc.server[0])
            yield web, hashlib.sha256(tls.getpeercert(binary_form=True) or b"").hexdigest()
    except (OSError, ValueError, http.client.HTTPException) as error:
        if late.is_set() or isinstance(error, TimeoutError):
            raise bmc.silence("timed out") from None
        raise bmc.silence(getattr(error, "strerror", "") or "its reply is not Redfish") from None
