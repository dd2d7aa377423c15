"""Passwords and sessions, and what the gate does while the registry elects a leader."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

import pytest

from lucos.access import sessions
from lucos.access.cache import Cache
from lucos.access.records import Access, SessionRecord, User
from lucos.agent.web import gate
from lucos.api import passwords, requests
from lucos.api.web import Role, TokenRow
from lucos.common.errors import Busy, InputError
from lucos.lab.processes import PATIENCE_S
from lucos.web import limits
from support.web_luc import Answer, WebLuc

OLD, NEW = "seven green bottles", "hanging on the wall"


def log_in(luc: WebLuc, user: str, password: str, source: str = "127.0.3.1", **more: str) -> Answer:
    return luc.http("", "/auth/login", {"user": user, "password": password, **more}, source=source)


def works(luc: WebLuc, *secrets: str) -> list[bool]:
    return [{200: True, 401: False}[luc.http(each, "/v1/whoami").status] for each in secrets]


def test_how_sessions_end(
    luc: WebLuc, govern: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def session(password: str, **more: str) -> str:
        return log_in(luc, "anna", password, **more).body["result"]["secret"]

    caplog.set_level("INFO")
    luc.user("anna", Role.OPERATE, OLD)
    desk, phone = session(OLD), session(OLD)
    assert luc.http(desk, "/v1/whoami").body["result"]["permissions"] == ["look", "operate"]
    assert luc.http(desk, "/auth/password", {"user": "anna", "password": NEW}).status == 403
    assert log_in(luc, "anna", OLD, new_password="short").status == 422
    for secret in (desk, govern):
        assert luc.http(secret, "/auth/logout", {}).status == 200
    assert works(luc, desk, phone, govern) == [False, True, True]

    changed = session(OLD, new_password=NEW)
    assert works(luc, phone, changed) == [False, True]
    assert luc.http(govern, "/auth/password", {"user": "anna", "password": OLD}).status == 200
    last = session(OLD)
    monkeypatch.setattr(sessions, "VALID_S", 0.0)
    assert works(luc, changed, last, session(OLD)) == [False, True, False]

    kept = b"".join(record.value for record in luc.luc.registry.records.values())
    logged = b"".join(path.read_bytes() for path in luc.folder.glob("audit*")) + caplog.text.encode()
    assert not any(secret.encode() in kept + logged for secret in (OLD, NEW, last[-40:]))
    assert (kept.count(b"argon2id"), logged.count(b"argon2id")) == (1, 0)
    done = [row.op for row in luc.root.call(requests.Audit(caller="anna")) if row.result == "done"]
    assert done == ["login", "login", "logout", "setpassword", "login", "login"]

    luc.root.call(requests.RemoveUser("anna"))
    luc.root.call(requests.AddUser("anna"))
    assert works(luc, last) == [False]


def test_wrong_passwords_cost_time_and_lock_nobody_out(luc: WebLuc, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "GUESSES_BURST", 1.0)
    monkeypatch.setattr(limits, "GUESS_S", 1e6)
    luc.user("bob", Role.LOOK, OLD)
    since_s, told = time.time(), []
    with luc.server_in_thread():
        for user in ("bob", "nobody"):
            began_s = time.monotonic()
            answers = [log_in(luc, user, password) for password in (NEW, OLD)]
            assert time.monotonic() - began_s >= limits.WRONG_PASSWORD_S
            assert [answer.status for answer in answers] == [401, 429]
            told.append([answer.body for answer in answers])
        assert [log_in(luc, "bob", OLD, "127.0.3.2").status for _ in range(2)] == [200, 200]
    assert told[0] == told[1]
    assert [row.subject for row in luc.root.call(requests.Audit(since_s)) if not row.caller] == ["bob", ""]


def test_many_logins_wait_for_few_hashes_or_are_refused(
    luc: WebLuc, look: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def matches(*_: str) -> bool:
        hashing.add(threading.get_ident())
        return not go.wait(PATIENCE_S)

    hashing, go = set[int](), threading.Event()
    monkeypatch.setattr(passwords, "matches", matches)
    monkeypatch.setattr(limits, "LOGINS_MAX", 5)
    monkeypatch.setattr(limits, "WRONG_PASSWORD_S", 0.0)
    with luc.server_in_thread(), ThreadPoolExecutor(8) as people:
        ended = as_completed([people.submit(log_in, luc, "carl", OLD, f"127.0.4.{n}") for n in range(1, 9)])
        assert [next(ended).result().status for _ in range(3)] == [429] * 3
        assert works(luc, look) == [True]
        go.set()
        assert [each.result().status for each in ended] == [401] * 5
    assert len(hashing) <= limits.HASHES_MAX


def test_no_hash_may_take_more_memory(luc: WebLuc) -> None:
    with pytest.raises(InputError, match="password_hash"):
        luc.root.call(requests.SetPassword("dora", passwords.hashed(OLD).replace("65536", "6553600")))


def test_sessions_are_bounded_and_push_out_only_their_users_own(monkeypatch: pytest.MonkeyPatch) -> None:
    def opened(user: str, now_s: int) -> Any:
        new = SessionRecord(user, "", now_s + 100)
        return sessions.with_session(known, Access({user: User("look")}), f"{user}{now_s}", new, now_s)

    monkeypatch.setattr(sessions, "SESSIONS_OF_ONE_MAX", 2)
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 4)
    known: Any = {}
    for now_s, user in enumerate("abbbcc"):
        known = opened(user, now_s)
    assert [*known] == ["a0", "b2", "b3", "c5"]
    with pytest.raises(Busy):
        opened("d", 6)
    assert [*opened("d", 103)] == ["c5", "d103"]


def test_no_token_sees_or_does_more_than_its_user() -> None:
    def role(of_user: Role, of_token: Role) -> str:
        return Access({"anna": User(of_user)}).in_force(TokenRow("t", of_token, "anna", "", 0, 0)).role

    assert [[role(of_user, of_token) for of_token in Role] for of_user in Role] == [
        ["look", "none", "look"],
        ["none", "operate", "operate"],
        ["look", "operate", "govern"],
    ]


def test_during_an_election_one_may_look_and_changes_wait(
    luc: WebLuc, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def without_tokens_after_election(agent: Any) -> Any:
        await elected.wait()
        return (await read(agent))._replace(access=Access())

    token, elected, read = luc.token("elector", Role.GOVERN), asyncio.Event(), gate.read_records
    luc._in_loop(luc.web._gate.known.fresh())
    monkeypatch.setattr(gate, "BRIDGED_S", PATIENCE_S)
    monkeypatch.setattr(gate, "read_records", without_tokens_after_election)
    with ThreadPoolExecutor() as threads:
        change = threads.submit(luc.http, token, "/v1/adduser", {"name": "late"})
        assert works(luc, token, token) == [True, True]
        luc._loop.call_soon_threadsafe(elected.set)
        assert change.result().status in (401, 503)  # 503: its connection was ended first
    assert "late" not in [row.name for row in luc.root.call(requests.Users())]


def test_what_is_known_to_have_changed_bridges_nothing() -> None:
    cache = Cache(lambda: asyncio.sleep(0, "tokens"))
    assert asyncio.run(cache.fresh()) == cache.recent(PATIENCE_S) == "tokens"
    cache.note_change()
    assert cache.recent(PATIENCE_S) is None
