"""Chromium trusts the cluster's authority, and its user logs in to the page at a real provider."""

from __future__ import annotations

import os
import shutil
import socket
import sys
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from playwright.sync_api import Error, sync_playwright
from programs import run, running

from lucos.api import requests
from lucos.lab.processes import PATIENCE_S
from support.ports import free_port
from support.web_luc import LOOPBACK, WebLuc

SECRET = "a secret: with +, % and &"
FLAGS = ["--no-proxy-server", f"--host-resolver-rules=MAP h1 {LOOPBACK}, MAP * ~NOTFOUND, EXCLUDE {LOOPBACK}"]


@pytest.fixture
def luc(tmp_path):
    with closing(WebLuc(tmp_path)) as made:
        made.enable()
        yield made


@pytest.fixture
def issuer(luc):
    port, keys, script = free_port(), luc.config.security, Path(__file__).with_name("oidc-provider.mjs")
    with running("node", script, port, keys.certificate, keys.key, f"{luc.url}/", SECRET) as provider:
        until_s = time.monotonic() + PATIENCE_S
        while provider.poll() is None and time.monotonic() < until_s:
            with suppress(OSError), socket.create_connection((LOOPBACK, port)):
                break
            time.sleep(0.1)
        yield f"https://{LOOPBACK}:{port}"


@contextmanager
def chromium(luc, *, trusting):
    home = luc.folder / f"home-{trusting}"
    (store := home / ".pki/nssdb").mkdir(parents=True)
    run("certutil", "-d", f"sql:{store}", "-N", "--empty-password")
    if trusting:
        (web_ca := home / "web-ca.pem").write_text(luc.root.call(requests.WebCa()))
        run("certutil", "-d", f"sql:{store}", "-A", "-t", "C,,", "-n", "LUC", "-i", web_ca)
    options = {"executable_path": shutil.which("chromium"), "env": os.environ | {"HOME": str(home)}}
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(args=FLAGS, **options)) as browser,
    ):
        yield browser


def new_page(browser):
    page = browser.new_page()
    page.set_default_timeout(PATIENCE_S * 1000)
    return page


def test_chromium_accepts_a_host_once_it_trusts_the_authority(luc):
    with chromium(luc, trusting=False) as browser, pytest.raises(Error, match="ERR_CERT_AUTHORITY_INVALID"):
        new_page(browser).goto(luc.url)
    with chromium(luc, trusting=True) as browser:
        page = new_page(browser)
        assert page.goto(f"https://h1:{luc.port}").ok
        ask = "async ([url, Authorization]) => (await fetch(url, {headers: {Authorization}})).status"
        assert page.evaluate(ask, [f"{luc.url}/v1/whoami", f"Bearer {luc.token('visitor')}"]) == 200


def test_members_of_a_group_log_in_and_others_are_told_why_not(luc, issuer):
    def enable(*client):
        words = (
            f"web oidc enable {issuer} --group staff=operate --scope groups --ca-file {luc.ca} --client-id"
        )
        told = run(
            Path(sys.executable).with_name("luc"),
            *words.split(),
            *client,
            "--socket",
            luc.root.path,
            input=SECRET,
        )
        assert f"redirect URI: {luc.url}/" in told

    def sign_on(name, shown):
        with closing(new_page(browser)) as page:
            page.goto(luc.url)
            page.get_by_role("button", name=LOOPBACK).click()
            page.locator("[name=login]").fill(name)
            page.locator("[name=password]").fill("any")
            page.get_by_role("button", name="Sign-in").click()
            with page.expect_request("**/auth/oidc/finish") as finish:
                page.get_by_role("button", name="Continue").click()
            assert shown in page.locator(".shell, .door [role=alert]").first.inner_text()
            assert "code=" not in page.url
            return finish.value.post_data_json

    with chromium(luc, trusting=True) as browser:
        enable("secret")
        used = sign_on("anna", "anna-")
        assert "invalid_grant" in luc.http("", "/auth/oidc/finish", used).body["error"]["message"]
        enable("public", "--public")
        sign_on("bob", "the claim groups has guests")
    assert [(row.name[:5], row.role, row.login) for row in luc.root.call(requests.Users())] == [
        ("anna-", "operate", "oidc")
    ]
