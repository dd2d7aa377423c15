"""A user with a browser, and what must hold of every view."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from page_lab import PageLab
from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, Playwright, expect

from lucos.api import requests
from lucos.api.web import Role
from lucos.lab.processes import PATIENCE_S
from support.command_lines import accepted

PATIENCE_MS = float(os.environ.get("PAGE_PATIENCE_S", PATIENCE_S)) * 1000
DESKTOP, PHONE = {"width": 1280, "height": 800}, {"width": 375, "height": 740}
_AXE = Path(__file__).parents[2] / "packaging/page/node_modules/axe-core/axe.min.js"
_FLAGS = [
    "--disable-background-networking",
    "--disable-gpu",
    "--disable-smooth-scrolling",  # Chromium drops an animated scroll if its first frame stalls
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*, EXCLUDE 10.77.*",
]
_FAULTS = """async (options) => (await axe.run({...options, preload: false, resultTypes: ["violations"]}))
    .violations.filter((each) => ["serious", "critical"].includes(each.impact))
    .map((each) => `${each.id}: ${each.nodes[0].html}: ${each.nodes[0].failureSummary}`)"""
_DISMISS = "document.querySelectorAll('[aria-label=Dismiss]').forEach((button) => button.click())"
_numbers = itertools.count(1)


class Visitor:
    """`faults` has errors of the browser's console, and requests to others than `servers`."""

    def __init__(self, playwright: Playwright, folder: Path) -> None:
        self._playwright, self._folder = playwright, folder
        self._browser: Browser | None = None
        self.faults: list[str] = []
        self.servers: set[str] = set()

    def __call__(
        self, luc: Any, address: str = "", role: str = "govern", token: str | None = None, host: str = ""
    ) -> Page:
        """Opens the web UI, logged in unless `token` is empty."""
        if token is None:
            name = f"{role}{next(_numbers)}"
            if role == "operate":
                luc.root.call(requests.AddUser(name, Role(role)), answer_timeout_s=None)
                luc.root.call(requests.SetQuota(name), answer_timeout_s=None)
            token = luc.token(name, Role(role), user=name if role == "operate" else "")
        page = self.blank(luc)
        url = luc.urls[host] if host else luc.url
        page.goto(f"{url}/#token={token}" if token else f"{url}/{address}")
        if token:
            expect(page.locator(".shell")).to_be_visible()
            go(page, address)
        return page

    def blank(self, luc: Any, *, trusting: bool = True) -> Page:
        urls = luc.urls.values() if isinstance(luc, PageLab) else [luc.url]
        self.servers |= {urlsplit(url).netloc for url in urls}
        self._browser = self._browser or self._launch(luc)
        context = self._browser.new_context(ignore_https_errors=trusting, viewport=DESKTOP)
        context.set_default_timeout(PATIENCE_MS)
        context.on("console", self._logged)
        context.on("weberror", lambda thrown: self.faults.append(str(thrown.error.stack or thrown.error)))
        context.on("request", lambda request: self._asked(request.url))
        page = context.new_page()
        page.on("websocket", lambda socket: self._asked(socket.url))
        return page

    def close(self) -> None:
        if self._browser:
            self._browser.close()

    def _launch(self, luc: Any) -> Browser:
        chromium = shutil.which("chromium")
        assert chromium, "chromium is not on PATH: make test-page installs it"
        words = [*luc.inside("switch"), chromium] if isinstance(luc, PageLab) else [chromium]
        program = self._folder / "chromium"
        program.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        program.chmod(0o755)
        return self._playwright.chromium.launch(executable_path=program, args=_FLAGS)

    def _logged(self, message: ConsoleMessage) -> None:
        """Chromium logs each refusal of the API, which the web UI handles."""
        url = message.location["url"]
        refusal = message.text.startswith("Failed to load") and urlsplit(url).path.startswith(
            ("/v1/", "/sites/", "/auth/")
        )
        if message.type == "error" and not refusal and not message.text.startswith("WebSocket connection to"):
            self.faults.append(f"{url}: {message.text}")

    def _asked(self, url: str) -> None:
        if url.startswith(("http", "ws")) and urlsplit(url).netloc not in self.servers:
            self.faults.append(f"a request left the LUC: {url}")


def go(page: Page, address: str) -> None:
    page.evaluate("(address) => { location.hash = address }", address)


def button(within: Page | Locator, label: str) -> Locator:
    return within.get_by_role("button", name=label, exact=True)


def follow(page: Page, link: str) -> None:
    page.get_by_role("main").get_by_role("link", name=link, exact=True).first.click()


def fill(field: Locator, value: str | bool) -> None:
    if isinstance(value, bool):
        field.set_checked(value)
    elif field.evaluate("(field) => field.tagName") == "SELECT":
        field.select_option(value)
    else:
        field.fill(value)


def act(within: Page | Locator, label: str, confirm: str = "", fields: dict[str, Any] | None = None) -> str:
    """Clicks an action through, until the cluster has taken it. Returns the command that it showed."""
    button(within, label).click()
    dialog = (within if isinstance(within, Page) else within.page).get_by_role("dialog")
    for name, value in (fields or {}).items():
        fill(dialog.get_by_label(name, exact=True), value)
    if confirm:
        dialog.get_by_label(f"Type {confirm} to confirm").fill(confirm)
    command = dialog.locator(".command code").inner_text()
    accepted(command.replace(" &&\n", "\n"))
    submit, alert = dialog.locator("[type=submit]"), dialog.get_by_role("alert")
    if submit.inner_text() == "Plan":
        if dialog.locator(".fields").count():
            submit.click()
        expect(button(dialog, "Apply").or_(alert)).to_be_visible()
        assert not (errors := alert.all_inner_texts()), errors
    _photograph_dialog(dialog, "dialog")
    submit.click()
    expect(dialog.locator("form:not(:has([role=alert]))")).to_be_hidden()
    assert not (errors := alert.all_inner_texts()), errors
    return command


def done(within: Page | Locator, label: str, **answers: Any) -> str:
    """As `act`, until it has ended well."""
    page = within if isinstance(within, Page) else within.page
    page.evaluate(_DISMISS)
    command = act(within, label, **answers)
    expect(page.locator(".task .busy")).to_have_count(0, timeout=5 * PATIENCE_MS)
    assert not (errors := page.locator(".task [role=alert]").all_inner_texts()), errors
    return command


def outcome(page: Page) -> list[str]:
    """Closes the dialog that follows an action. Returns its commands and notes."""
    dialog = page.get_by_role("dialog")
    expect(button(dialog, "Close")).to_be_visible()
    _photograph_dialog(dialog, "outcome")
    lines = dialog.locator(".command code, li").all_inner_texts()
    button(dialog, "Close").click()
    return lines


def more(page: Page) -> Page:
    page.get_by_text("More", exact=True).click()
    return page


def check(page: Page, name: str) -> None:
    """axe-core finds no serious fault in light or dark, and a phone need not scroll sideways."""
    expect(page.locator("[aria-busy=true]")).to_have_count(0)
    if not page.evaluate("'axe' in window"):
        page.evaluate(_AXE.read_text())
    for scheme, options in (("dark", {"runOnly": ["color-contrast"]}), ("light", {})):
        page.emulate_media(color_scheme=scheme)
        _photograph(page, f"{name}-{scheme}")
        faults = page.evaluate(_FAULTS, options)
        assert not faults, f"{name}, {scheme}: {faults}"
    page.set_viewport_size(PHONE)
    page.evaluate("new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)))")
    _photograph(page, f"{name}-phone")
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], f"{name} is too wide"
    page.set_viewport_size(DESKTOP)


def _photograph_dialog(dialog: Locator, kind: str) -> None:
    if os.environ.get("SHOTS"):
        _photograph(dialog, re.sub(r"\W+", "-", f"{kind} {dialog.get_attribute('aria-label')}".lower()))


def _photograph(page: Page | Locator, name: str) -> None:
    if folder := os.environ.get("SHOTS"):
        page.screenshot(path=Path(folder, f"{name}.png"))
