"""`luc sim run --web` with many more VMs than the table draws."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from playwright.sync_api import expect
from visitor import PHONE, Visitor, button, check


class Simulation(NamedTuple):
    url: str
    secret: str


@pytest.fixture(scope="module")
def simulation() -> Iterator[Simulation]:
    words = ["sim", "run", "demo", "--web", "--set", "hosts=60", "--set", "load.mean_pct=20"]
    with subprocess.Popen(
        [sys.executable, "-m", "lucos.cli", *words], stdout=subprocess.PIPE, text=True
    ) as luc:
        try:
            links = (re.search(r"(https://\S+)/#token=(\S+)", line) for line in luc.stdout)
            yield Simulation(*next(filter(None, links)).groups())
        finally:
            luc.terminate()


def test_scroll_sort_and_search(simulation: Simulation, visit: Visitor) -> None:
    page = visit(simulation, token=simulation.secret)
    expect(page.get_by_text("60 of 60")).to_be_visible()
    check(page, "overview-simulated")
    page.keyboard.type("gv")
    expect(page.get_by_role("status")).to_have_text("600 VMs")
    page.locator(".window").press("End")
    last, rows = page.locator("[aria-rowindex='601']"), page.locator("tbody [aria-rowindex]")
    expect(last).to_be_in_viewport()
    assert rows.count() < 50
    name = last.get_by_role("link").first.inner_text()
    button(page, "Name").click()
    expect(rows.first).to_contain_text(name)
    page.get_by_label("Select all that match").click()
    expect(page.get_by_role("alert")).to_contain_text("At most 500")
    rows.nth(1).get_by_role("checkbox").check()
    expect(page.get_by_text("1 selected")).to_be_visible()
    check(page, "vms-simulated")

    page.keyboard.type(f"/{name}")
    expect(page.get_by_role("status")).to_have_text("1 VM")
    expect(page.get_by_text("1 selected")).to_be_hidden()
    page.reload()
    expect(page.get_by_role("searchbox")).to_have_value(name)
    expect(rows).to_have_count(1)

    page.keyboard.press("?")
    button(page, "Dark").click()
    page.keyboard.press("Escape")
    expect(page.locator("html")).to_have_css("color-scheme", "dark")
    page.set_viewport_size(PHONE)
    button(page, "Menu").click()
    page.get_by_role("link", name="Hosts").click()
    expect(page.get_by_role("status")).to_have_text("60 hosts")
    expect(page.get_by_role("navigation", name="Views", exact=True)).to_be_hidden()
