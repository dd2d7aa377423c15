"""Logins at a provider that says what a test likes. `tests/integrations` has a real one."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest
from joserfc.jwk import ECKey, OctKey
from msgspec.structs import replace

from lucos.api import passwords, requests
from lucos.api.web import Role
from lucos.common.errors import LucError, Refused
from support.web.oidc_provider import SECRET, Provider, enabled_provider
from support.web_luc import LOOPBACK, WebLuc


@pytest.fixture
def provider(luc: WebLuc) -> Iterator[Provider]:
    with enabled_provider(luc) as made:
        yield made


def test_a_user_in_too_many_groups_is_told_so(provider: Provider, monkeypatch) -> None:
    monkeypatch.setitem(provider.documents, "/userinfo_endpoint", {"sub": "1"})
    answer = provider.log_in(groups=None, _claim_names={"groups": "src1"})
    assert "above 200 groups" in str(answer.body["error"])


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
    with pytest.raises(Refused, match="comes from the OpenID Connect provider"):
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
