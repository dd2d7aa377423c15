"""Owners by HTTPS: their operations, keys and events, the web UI's data, and the commands of a governor."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Any

import pytest
from typer.testing import CliRunner

from lucos.api import requests
from lucos.api.login import SavedLogin
from lucos.api.remote import open_remote
from lucos.api.web import Role
from lucos.cli.main import app
from lucos.common.jsonlines import LineReader, encode_line
from lucos.lab.processes import PATIENCE_S
from lucos.model import Event
from support.web.owners import add_image
from support.web_luc import WebLuc


def typed(luc: WebLuc, line: str) -> str:
    return (
        CliRunner()
        .invoke(app, [*line.split(), "--socket", str(luc.root.path)], catch_exceptions=False)
        .output
    )


def launch(luc: WebLuc, token: str, name: str, key: str = "first") -> Any:
    return luc.http(
        token, "/v1/launch", {"image": "mini", "name": name}, Prefer="wait=60", Idempotency_Key=key
    )


@pytest.fixture(scope="module")
def tokens(luc: WebLuc) -> dict[str, str]:
    add_image(luc.config, "mini", tags=["shared"])
    found = {}
    for owner, ve in (("anna", "shop"), ("bob", "vault"), ("carl", "blog")):
        luc.root.call(requests.AddUser(owner, Role.OPERATE), answer_timeout_s=None)
        typed(luc, f"quota set {owner} --cpus 2 --uplink")
        found[owner] = luc.token(owner, user=owner)
        assert launch(luc, found[owner], ve).body["result"]["owner"] == owner
    return found


def test_operations_and_the_data_of_the_page_are_each_owners_own(luc: WebLuc, tokens: dict[str, str]) -> None:
    anna, bob = tokens["anna"], tokens["bob"]
    (row,) = luc.http(bob, "/v1/operations").body["result"]
    assert launch(luc, bob, "vault").body["operation"] == row["id"]
    for path in (
        f"showoperation?id={row['id']}",
        f"waitoperation?id={row['id']}",
        "loadhistory?vm=vault.vault",
    ):
        assert luc.http(anna, f"/v1/{path}").status == 404
    assert luc.http(anna, "/v1/canceloperation", {"id": row["id"]}).status == 404
    deadline_s = time.monotonic() + PATIENCE_S
    while not luc.http(bob, "/v1/vmwindow?fresh=true").body["result"]["rows"]:
        assert time.monotonic() < deadline_s
    for path in (
        "v1/overview",
        "v1/vmwindow",
        "v1/hostwindow",
        "v1/operations",
        "v1/info?name=VAULT",
        "metrics",
    ):
        assert "vault" not in str(luc.http(anna, f"/{path}").body), path
    for path in ("loadhistory", "loadhistory?node=h1"):
        assert luc.http(anna, f"/v1/{path}").status == 403


def test_an_owner_gets_the_events_of_its_own_ves(luc: WebLuc, tokens: dict[str, str]) -> None:
    async def record() -> None:
        for age_s, kind, subject, text in (
            (3600, "vm.boot", "shop.shop", "of an earlier VE"),
            (0, "migration.start", "shop.shop", "makes room for vault.vault"),
            (0, "vm.boot", "vault.shop", "of bob"),
            (0, "node.joined", "shop", "a host"),
        ):
            luc.logs["h1"].record(Event(time.time() - age_s, "h1", kind, subject, text))

    luc._in_loop(record())
    events = luc.http(tokens["anna"], "/v1/readevents").body["result"]["events"]
    assert [event["text"] for event in events] == ["makes room for another-vm"]
    for args in ({"limit": 1}, {"follow": True}):
        with closing(open_remote(SavedLogin(luc.url, tokens["anna"], luc.ca.read_text()))) as line:
            line.settimeout(PATIENCE_S)
            line.sendall(encode_line({"op": "events", "args": args}))
            assert b"makes room for another-vm" in LineReader(line).read()


def test_a_governor_ends_a_quota_and_gives_the_ve_away(luc: WebLuc, tokens: dict[str, str]) -> None:
    carl = tokens["carl"]
    typed(luc, "quota rm carl")
    assert luc.http(carl, "/v1/vmwindow?fresh=true").body["result"]["rows"] == []
    assert launch(luc, carl, "blog").status == 404  # the key's result is not this user's any more
    assert "belongs to anna" in typed(luc, "give blog anna")
    assert "2 of 2" in typed(luc, "quota ls")
    assert launch(luc, tokens["anna"], "third", key="second").status == 409
    assert typed(luc, "usage --csv").startswith('"month","owner","ve"')
