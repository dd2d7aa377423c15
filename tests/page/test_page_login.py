"""Ways into the web UI, and out of it."""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest
from joserfc import jwt
from page_lab import PageLab
from playwright.sync_api import Page, expect
from visitor import Visitor, button, check

from lucos.api import passwords, requests
from lucos.api.web import Role
from lucos.web import app
from support.web.oidc_provider import KEY, enabled_provider
from support.web_luc import WebLuc

PASSWORD = "twelve letters or more"


def type_token(page: Page, token: str) -> None:
    button(page, "Use a token").click()
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")


def test_a_password_opens_the_view_of_the_address(lab: PageLab, visit: Visitor) -> None:
    lab.call(requests.AddUser("petra", Role.LOOK))
    lab.call(requests.SetPassword("petra", passwords.hashed(PASSWORD)))
    page = visit(lab, "#/hosts", token="")
    expect(page.get_by_label("User")).to_be_focused()
    page.keyboard.type("petra")
    page.get_by_label("Password").press_sequentially("wrong\n")
    expect(page.get_by_role("alert")).to_contain_text("password")
    check(page, "login")
    page.get_by_label("Password").fill(PASSWORD)
    button(page, "Log in").click()
    expect(page.get_by_role("heading")).to_have_text("Hosts")

    other_tab = page.context.new_page()
    other_tab.goto(lab.url)
    button(other_tab, "Log out").click()
    expect(page.get_by_role("dialog", name="Your login has ended")).to_be_visible()
    assert page.evaluate("localStorage.length + sessionStorage.length") == 0
    lab.call(requests.RemoveUser("petra"))


def test_single_sign_on_comes_back_to_the_view(simulated: WebLuc, visit: Visitor) -> None:
    with enabled_provider(simulated) as provider:
        visit.servers.add(urlsplit(provider.url).netloc)
        page = visit(simulated, "#/ves", token="")
        page.route(f"{provider.url}/**", lambda route: route.fulfill(body="the provider's form"))
        page.get_by_role("button", name="Sign on with").click()
        page.wait_for_url(f"{provider.url}/**")
        asked, now_s = dict(parse_qsl(urlsplit(page.url).query)), int(time.time())
        claims = {"iss": provider.url, "aud": "luc", "sub": "1", "iat": now_s, "exp": now_s + 3600}
        claims |= {"nonce": asked["nonce"], "groups": ["staff"]}
        provider.documents["/token_endpoint"] = {"id_token": jwt.encode({"alg": "ES256"}, claims, KEY)}
        back = f"{asked['redirect_uri']}?code=code&state={asked['state']}"
        page.goto(back)
        expect(page.get_by_role("heading")).to_have_text("VEs")
        assert page.url == f"{simulated.url}/#/ves"
        page.goto(back)
        expect(page.get_by_role("alert")).to_contain_text("not started in this tab")


def test_what_was_typed_outlives_a_login(simulated: WebLuc, visit: Visitor) -> None:
    simulated.root.call(requests.AddUser("anna", Role.GOVERN))
    page = visit(simulated, "#/storage?tab=disks", token="")
    type_token(page, simulated.token("first", user="anna"))
    button(page, "New disk").click()
    page.keyboard.type("sh")
    simulated.root.call(requests.RemoveToken("first"))
    type_token(page, simulated.token("second", user="anna"))
    expect(page.get_by_text("Your login has ended")).to_be_hidden()
    page.keyboard.type("op")
    expect(page.get_by_label("Name", exact=True)).to_have_value("shop")


def test_without_libraries_the_page_names_the_command(
    simulated: WebLuc, visit: Visitor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bare = shutil.copytree(app.FOLDER, tmp_path / "static", ignore=shutil.ignore_patterns("vendor"))
    monkeypatch.setattr(app, "FOLDER", bare)
    with simulated.server_in_thread():
        page = visit(simulated, token="")
        expect(page.get_by_text("make setup")).to_be_visible()
        page.context.close()
    visit.faults[:] = [fault for fault in visit.faults if "/static/vendor/" not in fault]
