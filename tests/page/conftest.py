"""The web UI in Debian's Chromium, against a simulated cluster or a lab of real agents: `make test-page`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing

import pytest
from page_lab import PageLab, figures
from playwright.sync_api import Playwright, expect, sync_playwright
from visitor import PATIENCE_MS, Visitor

from lucos.lab import lab_down
from lucos.lab.host import STORE
from lucos.storage.library import Library
from lucos.storage.mini import install_mini
from support.web_luc import WebLuc


@pytest.fixture
def simulated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebLuc]:
    with closing(WebLuc(tmp_path_factory.mktemp("web"))) as luc:
        luc.enable()
        yield luc


@pytest.fixture(scope="session")
def lab() -> Iterator[PageLab]:
    """All tests share it, so each removes what it has made."""
    name = f"p{os.getpid()}"
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=print)
    try:
        yield PageLab(name)
    finally:
        lab_down(name)


@pytest.fixture(scope="session")
def playwright() -> Iterator[Playwright]:
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as started:
        yield started


@pytest.fixture
def visit(
    playwright: Playwright, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Visitor]:
    if "simulated" in request.fixturenames:
        request.getfixturevalue("simulated")  # so that it ends after the browser
    with closing(Visitor(playwright, tmp_path_factory.mktemp("browser"))) as visitor:
        yield visitor
    assert not visitor.faults


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests that kill hosts come last."""
    items.sort(key=lambda item: item.path.name == "test_page_failover.py")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for line in figures:
        terminalreporter.line(line)
