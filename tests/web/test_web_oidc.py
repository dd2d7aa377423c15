"""Logins at a provider that says what a test likes. `tests/integrations` has a real one."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey, OctKey
from msgspec.structs import replace

from lucos.api import passwords, requests
from lucos.api.tls import server_context
from lucos.api.web import Role
from lucos.errors import LucError, Refused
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


@pytest.fixture
def provider(luc: WebLuc) -> Iterator[Provider]:
    with Provider(luc) as made:
        threading.Thread(target=made.serve_forever, args=(0.05,)).start()
        try:
            luc.root.call(made.enable, answer_timeout_s=None)
            yield made
        finally:
            made.shutdown()


def test_what_is_refused(luc: WebLuc, provider: Provider) -> None:
    since_s, users = time.time(), luc.root.call(requests.Users())
    faults: list[dict[str, Any]] = [
        {"state": "of another tab"},
        {"key": ECKey.generate_key()},
        {"key": OctKey.import_key(SECRET), "alg": "HS256"},
        {"exp": 1},
        {"sub": ""},
        *({claim: "other"} for claim in ("iss", "aud", "azp", "nonce")),
        *({claim: None} for claim in ("nonce", "exp", "groups")),
    ]
    for fault in faults:
        assert provider.log_in(**fault).status == 401, fault
    assert provider.log_in(groups="no-admins").status == 403
    assert [row.op for row in luc.root.call(requests.Audit(since_s))] == ["oidclogin"] * (len(faults) + 1)
    assert luc.root.call(requests.Users()) == users
    assert luc.http("", "/auth/oidc/start", {"redirect_uri": f"{provider.url}/"}).status == 422
    assert provider.log_in(aud=["luc", "other"], azp="luc").status == 200


def test_a_user_is_known_by_the_subject_and_never_by_the_name(luc: WebLuc, provider: Provider) -> None:
    luc.root.call(requests.AddUser("anna", Role.GOVERN))
    first = provider.log_in().body["result"]
    assert (first["user"][:5], first["role"]) == ("anna-", "operate")
    for name in ("anna", first["user"]):
        assert provider.log_in(sub=name, preferred_username=name).body["result"]["user"] != first["user"]
    renamed = provider.log_in(preferred_username="<b>", groups=["staff", "admins"]).body["result"]
    assert (renamed["user"], renamed["role"]) == (first["user"], "govern")
    with pytest.raises(Refused, match="comes from the provider"):
        luc.root.call(requests.SetPassword(first["user"], passwords.hashed("a way round the provider")))

    assert provider.log_in(groups=[]).status == 403
    assert luc.http(renamed["secret"], "/v1/whoami").status == 401
    luc.root.call(requests.RemoveUser(first["user"]))
    luc.root.call(requests.AddUser(first["user"], Role.GOVERN))
    assert provider.log_in().status == 409


def test_wrong_settings_change_nothing_and_disabling_ends_sessions(luc: WebLuc, provider: Provider) -> None:
    secret = provider.log_in(groups=["admins"]).body["result"]["secret"]
    for why, change in {
        "is not trusted": {"ca": ""},
        "calls itself": {"issuer": f"{provider.url}/"},
        "is no address": {"issuer": provider.url.replace("https", "http")},
    }.items():
        with pytest.raises(LucError, match=why):
            luc.root.call(replace(provider.enable, **change), answer_timeout_s=None)
    for op in ("showoidc", "operations", "audit"):
        assert SECRET not in str(luc.http(secret, f"/v1/{op}").body["result"])
    assert luc.http("", "/auth/methods").body["result"] == {"oidc": LOOPBACK}
    luc.root.call(requests.DisableOidc())
    assert luc.http(secret, "/v1/whoami").status == 401
    assert luc.http("", "/auth/methods").body["result"] == {"oidc": ""}
