"""A provider of OpenID Connect on loopback, which says what a test likes."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from joserfc import jwt
from joserfc.jwk import ECKey

from lucos.api import requests
from lucos.api.tls import server_context
from lucos.api.web import Role
from support.web_luc import LOOPBACK, Answer, WebLuc

KEY, SECRET = ECKey.generate_key(), "the secret of the client, and long"
SOURCES = (f"127.0.5.{number}" for number in count(1))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(self.server.documents[self.path]).encode())

    do_POST = do_GET  # noqa: N815


class Provider(HTTPServer):
    def __init__(self, luc: WebLuc) -> None:
        super().__init__((LOOPBACK, 0), Handler)
        tls = server_context(luc.config.security.certificate, luc.config.security.key)
        self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.luc, self.url = luc, f"https://{LOOPBACK}:{self.server_port}"
        places = ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint")
        self.documents: dict[str, Any] = {
            "/.well-known/openid-configuration": {"issuer": self.url}
            | {it: f"{self.url}/{it}" for it in places},
            "/jwks_uri": {"keys": [KEY.as_dict(private=False)]},
            "/userinfo_endpoint": {"sub": "another", "groups": ["admins"]},
        }
        roles = {"admins": Role.GOVERN, "staff": Role.OPERATE}
        self.enable = requests.EnableOidc(self.url, "luc", roles, SECRET, ca=luc.ca.read_text())

    def log_in(self, key: Any = KEY, alg: str = "ES256", state: str = "", **changed: object) -> Answer:
        form, now_s = {"redirect_uri": f"{self.luc.url}/"}, int(time.time())
        begun = self.luc.http("", "/auth/oidc/start", form).body["result"]
        query = dict(parse_qsl(urlsplit(begun["url"]).query))
        claims = {"iss": self.url, "aud": "luc", "sub": "1", "iat": now_s, "exp": now_s + 3600}
        claims |= {"nonce": query["nonce"], "groups": ["staff"], "preferred_username": "anna"} | changed
        given = {name: value for name, value in claims.items() if value is not None}
        self.documents["/token_endpoint"] = {"id_token": jwt.encode({"alg": alg}, given, key)}
        form |= {"verifier": begun["verifier"], "code": "code", "state": state or query["state"]}
        return self.luc.http("", "/auth/oidc/finish", form, source=next(SOURCES))


@contextmanager
def enabled_provider(luc: WebLuc) -> Iterator[Provider]:
    with Provider(luc) as made:
        threading.Thread(target=made.serve_forever, args=(0.05,)).start()
        try:
            luc.root.call(made.enable, answer_timeout_s=None)
            yield made
        finally:
            made.shutdown()
