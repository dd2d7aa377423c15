"""Groups from OIDC claims, and the guards of second factors."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from lucos.agent.web import gate
from lucos.api import requests as r
from lucos.api.auth import totp
from lucos.api.login import SavedLogin
from lucos.api.remote import open_remote
from lucos.api.web import Role
from lucos.common.errors import InputError
from lucos.common.jsonlines import encode_line
from lucos.lab.processes import PATIENCE_S
from support.web.oidc_provider import enabled_provider
from support.web.owners import add_image

pytestmark = pytest.mark.slow


def test_claims_make_members_and_the_audit_log_names_them(luc, monkeypatch):
    def seen():
        return [row["id"] for row in luc.http(secret, "/v1/vmwindow?fresh=true").body["result"]["rows"]]

    monkeypatch.setattr(gate, "RECHECK_S", 0.1)
    add_image(luc.config, "mini", tags=["shared"])
    luc.root.call(r.AddGroup("web", oidc_groups=("Web Team",)))
    luc.root.call(r.SetQuota("group:web"))
    with enabled_provider(luc) as provider:
        session = provider.log_in(groups=["staff", "Web Team"]).body["result"]
        secret, user = session["secret"], session["user"]
        for owner, status in (("a/b", 400), ("root", 403), ("group:web", 200), ("group:web", 200)):
            headers = {"Luc_Owner": owner, "Prefer": "wait=60", "Idempotency_Key": "once"}
            assert (
                luc.http(secret, "/v1/launch", {"image": "mini", "name": "shop"}, **headers).status == status
            )
        assert seen() == ["shop.shop"]
        rows = [row for row in luc.root.call(r.Audit(caller=user)) if row.op == "launch"]
        assert [(row.owner, row.result) for row in rows[:2]] == [("", "Forbidden"), ("group:web", "done")]
        with pytest.raises(InputError, match="OIDC provider's claim"):
            luc.root.call(r.SetGroup("web", remove=(user,)))
        provider.log_in(groups=["staff"])
        assert not seen()

        provider.log_in(groups=["staff", "Web Team"])
        with closing(open_remote(SavedLogin(luc.url, secret, luc.ca.read_text()))) as following:
            following.settimeout(PATIENCE_S)
            following.sendall(encode_line({"op": "events", "args": {"follow": True}}))
            luc.root.call(r.SetGroup("web", oidc_groups=()))
            assert not seen()
            with suppress(ConnectionResetError):
                while following.recv(4096):
                    pass


def test_the_codes_are_those_of_rfc_6238():
    secret = "GEZDGNBVGY3TQOJQ" * 2
    assert [totp.step_of(secret, "287 082", now_s) for now_s in (59, 89, 90)] == [1, 1, None]


def test_a_code_opens_one_session(luc):
    def log_in(code, **more):
        return luc.http("", "/auth/login", {"user": "tom", "password": "x" * 12, "code": code, **more})

    luc.user("tom", Role.OPERATE, "x" * 12)
    secret, before = totp.new_secret(), log_in("").body["result"]["secret"]
    assert log_in(totp.code_at(secret, time.time()), new_totp=secret).status == 200
    assert luc.http(before, "/v1/whoami").status == 401
    assert log_in(totp.code_at(other := totp.new_secret(), time.time()), new_totp=other).status == 409
    with ThreadPoolExecutor() as threads:
        answers = threads.map(log_in, [totp.code_at(secret, time.time() + totp.STEP_S)] * 3)
    assert sorted(each.status for each in answers) == [200, 401, 401]
