"""Tokens, passwords and sessions sign, and the registry holds nothing that can sign."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from base64 import b64decode, b64encode

import msgspec
import pytest
from msgspec.structs import replace

from lucos.access import sessions, site_login
from lucos.access.records import read_records
from lucos.access.signatures import token_signer, verify
from lucos.agent.catalog import TABLE
from lucos.api import passwords, requests
from lucos.api.auth.signing import Proof, Signer
from lucos.api.web import Role
from lucos.common.errors import Refused, Unauthenticated

PASSWORD = "seven green bottles"


@pytest.fixture(autouse=True)
def webca_signs(monkeypatch):
    async def sign(context, _request):
        return msgspec.json.encode(site_login.signer_of(context).sign("test", b"text")).decode()

    monkeypatch.setitem(TABLE, requests.WebCa, dataclasses.replace(TABLE[requests.WebCa], handler=sign))


def proof_of(luc, secret=""):
    text = luc.http(secret, "/v1/webca").body["result"] if secret else luc.root.call(requests.WebCa())
    return msgspec.json.decode(text, type=Proof)


def run(luc, work):
    return asyncio.run_coroutine_threadsafe(work, luc._loop).result()


def access_of(luc):
    return run(luc, read_records(luc)).access


def signatory(luc, proof, later_s=0):
    return verify(access_of(luc), proof, "test", b"text", time.time() + later_s)


def test_a_token_signs_one_payload_for_one_purpose(luc, govern):
    proof, access, now_s = proof_of(luc, govern), access_of(luc), time.time()
    assert signatory(luc, proof) == ("token:governor", "govern", "governor")
    for purpose, payload in (("other", b"text"), ("test", b"other"), ("testt", b"ext")):
        with pytest.raises(Unauthenticated, match="wrong"):
            verify(access, proof, purpose, payload, now_s)
    with pytest.raises(Unauthenticated, match="expired"):
        signatory(luc, proof, 91 * 86_400)
    with pytest.raises(Unauthenticated, match="predates"):
        verify(replace(access, token_keys={}), proof, "test", b"text", now_s)


def test_root_signs_only_while_logged_in(luc):
    secret, signer = run(luc, site_login.first_admin_token(luc))
    with pytest.raises(Refused, match="unknown"):
        luc.root.call(requests.SiteLogin(secret[:-1]))
    assert luc.root.call(requests.SiteLogin(secret)).user == "token:sites-admin"
    proof = proof_of(luc)
    assert signatory(luc, proof).role == "govern"
    assert b64encode(signer.seed) not in (luc.folder / "agent.sock.login").read_bytes()
    with pytest.raises(Unauthenticated, match="ended"):
        signatory(luc, proof, sessions.VALID_S)
    with pytest.raises(Unauthenticated, match="wrong"):
        signatory(luc, replace(proof, delegation=replace(proof.delegation, expires_s=2**40)))

    luc.root.call(requests.SiteLogout())
    with pytest.raises(Refused, match="not logged in"):
        proof_of(luc)
    luc.root.call(requests.RemoveToken("sites-admin"))
    assert token_signer(secret).token_digest not in access_of(luc).token_keys
    with pytest.raises(Unauthenticated, match="revoked"):
        signatory(luc, proof)


@pytest.mark.slow
def test_a_session_signs_until_its_password_changes(luc):
    def session(**more):
        answer = luc.http("", "/auth/login", {"user": "anna", "password": PASSWORD, **more})
        return proof_of(luc, answer.body["result"]["secret"])

    luc.user("anna", Role.GOVERN, PASSWORD)
    with pytest.raises(Unauthenticated, match="no signing key"):
        signatory(luc, session())
    luc.root.call(requests.SetPassword("anna", *passwords.verifiers(PASSWORD)))
    first = session()
    assert signatory(luc, first) == ("anna", "govern", "")
    assert signatory(luc, session(new_password=PASSWORD)).name == "anna"
    stored_hash = b64decode(access_of(luc).users["anna"].password_hash[-43:] + "=")
    for proof in (first, Signer(stored_hash, "anna").sign("test", b"text")):
        with pytest.raises(Unauthenticated, match="wrong"):
            signatory(luc, proof)

    seed = passwords.signing_seed(PASSWORD, luc.root.call(requests.PasswordSalt("Anna")))
    luc.root.call(requests.SiteLogin(name="Anna", seed=seed))
    assert signatory(luc, proof_of(luc)).name == "anna"
