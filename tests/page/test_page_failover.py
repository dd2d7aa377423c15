"""The host that served the web UI dies."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
from page_lab import PageLab, figures
from playwright.sync_api import Page, expect
from power_cut import power_cut
from visitor import Visitor, button, check, go

from lucos.api import requests
from lucos.lab.processes import PATIENCE_S, wait_until

LEDGER = """
[ve]
name = "ledger"
image = "mini"

[[vm]]
name = "db"

[constraints]
plasma = "fence(db, @h1);"
"""
VIEWS_LOADED = """new Promise((loaded) =>
    new PerformanceObserver(() => loaded()).observe({type: "mark", buffered: true}))"""


@pytest.fixture(scope="module", autouse=True)
def ledger(lab: PageLab) -> Iterator[None]:
    with lab.running(LEDGER):
        yield


def about_to_checkpoint(lab: PageLab, visit: Visitor, host: str, note: str) -> Page:
    page = visit(lab, "#/ves/ledger?tab=checkpoints", host=host)
    for _ in range(5):
        button(page, "Take a checkpoint").click()
        page.get_by_label("Note").fill(note)
        page.evaluate(VIEWS_LOADED)
        if f"Connected to {host}" in page.locator(".connection").inner_text():
            return page
        page.reload()  # on a starved machine the page leaves a host that lives
    pytest.fail(f"the page does not stay with {host}")


@contextmanager
def killed(lab: PageLab, page: Page, host: str, *, silently: bool) -> Iterator[None]:
    """Begins when the web UI has an overview from another host."""
    with ExitStack() as stack:
        with page.expect_response(
            lambda it: it.ok and "/v1/overview" in it.url and not it.url.startswith(lab.urls[host])
        ) as answer:
            killed_s = time.time()
            stack.enter_context(power_cut(lab, host, silently=silently))
        timing = answer.value.request.timing
        took_s = (timing["startTime"] + timing["responseStart"]) / 1000 - killed_s
        how = "silently" if silently else "with a reset"
        figures.append(f"{host} killed {how}: the page went on after {took_s:.1f} s")
        yield
        page.close()


def notes(lab: PageLab) -> list[str]:
    return [row.note for row in lab.call(requests.Checkpoints("ledger"))]


def test_the_page_warns_until_the_browser_trusts_another_host(lab: PageLab, visit: Visitor) -> None:
    def accept_certificate(tab: Page) -> None:
        tab.locator("#details-button").click()
        tab.locator("#proceed-link").click()
        expect(tab.locator(".brand")).to_be_visible()

    page = visit.blank(lab, trusting=False)
    page.evaluate("(url) => { location = url }", f"{lab.url}/#token={lab.token('wary')}")
    accept_certificate(page)
    warning = page.get_by_text("No web UI failover from h1")
    expect(warning).to_be_visible()
    button(page, "What to do").click()
    check(page, "untrusted")
    with page.context.expect_page() as opened:
        page.get_by_role("link", name=lab.urls["h2"]).click()
    accept_certificate(opened.value)
    opened.value.close()
    button(page, "Check again").click()
    expect(warning).to_be_hidden()
    expect(page.locator(".connection")).to_contain_text("1 host can take over")


def test_what_was_typed_outlives_a_host_that_falls_silent(lab: PageLab, visit: Visitor) -> None:
    page = about_to_checkpoint(lab, visit, "h2", "typed before")
    with killed(lab, page, "h2", silently=True):
        page.keyboard.type(" and after\n")
        expect(page.get_by_role("cell", name="typed before and after")).to_be_visible()
        assert notes(lab).count("typed before and after") == 1
        go(page, "#/hosts?search=h3")  # a view that was not open before
        expect(page.get_by_role("status")).to_have_text("1 host")
        go(page, "#/overview")
        expect(page.get_by_role("list", name="Needs attention")).to_contain_text("h2")
        check(page, "overview-host-lost")


def test_a_request_whose_answer_died_with_its_host_is_done_once(lab: PageLab, visit: Visitor) -> None:
    page = about_to_checkpoint(lab, visit, "h3", "once")
    held_back = {"urlPattern": f"{lab.urls['h3']}/v1/checkpoint", "requestStage": "Response"}
    page.context.new_cdp_session(page).send("Fetch.enable", {"patterns": [held_back]})
    page.keyboard.press("Enter")

    def is_done() -> bool:
        return "once" in notes(lab) and all(row.state != "running" for row in lab.call(requests.Operations()))

    wait_until(is_done, PATIENCE_S, "the checkpoint", poll_s=0.2)
    with killed(lab, page, "h3", silently=False):
        expect(page.get_by_role("dialog")).to_be_hidden()
        expect(page.locator(".task :is(.busy, .bad)")).to_have_count(0)
        assert notes(lab).count("once") == 1
