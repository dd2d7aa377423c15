"""An administrator goes through the views of a real cluster, and uses their actions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from page_lab import PageLab
from playwright.sync_api import expect
from visitor import Visitor, button, check, done, follow, go, more

from lucos.api import requests
from lucos.lab.demo import wait_booted

SHOP = """
[ve]
name = "shop"
image = "mini"
tags = ["prod"]

[[vm]]
name = "web"
count = 2

[constraints]
plasma = "spread(web[1..2]);"
"""
MARKUP = """<img src=x onerror="alert(1)"> it's $(text)"""


@pytest.fixture(scope="module", autouse=True)
def shop(lab: PageLab) -> Iterator[None]:
    with lab.running(SHOP):
        wait_booted(lab.name, ["shop.web1", "shop.web2"])
        yield


def test_a_host_is_drained_and_the_overview_says_why_a_vm_moved(lab: PageLab, visit: Visitor) -> None:
    host = lab.call(requests.Info("shop.web1")).row.node
    page = visit(lab, "#/hosts")
    expect(page.get_by_role("status")).to_have_text("3 hosts")
    check(page, "hosts")
    follow(page, host)
    expect(page.get_by_role("table", name="VMs")).to_contain_text("shop.web1")
    check(page, "host")
    assert done(page, "Drain") == f"luc host drain {host}"
    assert lab.call(requests.Info("shop.web1")).row.node != host

    go(page, "#/overview")
    expect(page.get_by_role("listitem").filter(has_text="shop.web1").first).to_contain_text("drain")
    expect(page.locator(".host-tile", has_text=host)).to_contain_text("drained")
    check(page, "overview")
    page.go_back()
    done(page, "Undrain")
    follow(page, "Details")
    expect(page.get_by_text("For VMs")).to_be_visible()
    check(page, "host-details")

    go(page, "#/vms/shop.web1")
    assert done(page, "Migrate", fields={"To host": host}) == f"luc migrate shop.web1 {host}"
    expect(page.locator(".facts").get_by_role("link", name=host)).to_be_visible()
    expect(page.get_by_role("img", name=re.compile(r"CPU.*capacity up to 1$"))).to_be_visible()
    check(page, "vm")

    go(page, "#/events?search=migration.end+shop.web1")
    expect(page.locator("tbody tr")).to_have_count(2)
    page.get_by_role("searchbox").clear()
    check(page, "events")


def test_actions_on_many_vms(lab: PageLab, visit: Visitor) -> None:
    page = visit(lab, "#/vms")
    page.get_by_label("Filter by tag").select_option("prod")
    page.get_by_label("Select all that match").click()
    assert done(page, "Pause") == "luc pause shop.web1 &&\nluc pause shop.web2"
    assert {row.state for row in lab.call(requests.Ps("shop"))} == {"paused"}
    expect(page.get_by_role("cell", name="paused")).to_have_count(2)
    check(page, "vms")
    done(page, "Resume")
    done(more(page), "Tag", fields={"Add": "team=web"})
    expect(page.get_by_role("cell", name="team=web")).to_have_count(2)


def test_the_rules_disks_and_backups_of_a_ve(lab: PageLab, visit: Visitor, tmp_path: Path) -> None:
    page = visit(lab, "#/ves")
    expect(page.get_by_role("row", name="shop")).to_contain_text("2 of 2")
    check(page, "ves")
    follow(page, "shop")
    expect(page.get_by_role("status")).to_have_text("2 VMs")
    check(page, "ve")
    follow(page, "Rules")
    expect(page.get_by_role("row", name="spread")).to_contain_text("shop.web1, shop.web2")
    check(page, "ve-rules")

    follow(page, "Disks")
    done(page, "New disk", fields={"Name": "orders", "Size in GiB": "1"})
    disk = page.get_by_role("row", name="orders")
    done(disk, "Attach")
    done(disk, "Enlarge", fields={"Size in GiB": "2"})
    expect(disk).to_contain_text("2 GiB")
    check(page, "ve-disks")
    done(disk, "Save a version")
    done(disk, "Detach")
    done(disk, "Delete", confirm="orders")
    expect(disk).to_have_count(0)

    follow(page, "Backups")
    expect(page.get_by_text("no backup target")).to_be_visible()
    lab.call(requests.AddTarget("vault", str(tmp_path)))
    page.reload()
    done(page, "Back up now", fields={"Note": MARKUP})
    expect(page.get_by_role("cell", name=MARKUP)).to_be_visible()
    check(page, "ve-backups")
    done(page, "Verify")
    done(page, "Restore")
    assert len(lab.call(requests.Delete("shop-copy"))) == 2
    lab.call(requests.RemoveTarget("vault"))


def test_a_checkpoint_whose_note_stays_text(lab: PageLab, visit: Visitor) -> None:
    page = visit(lab, "#/ves/shop?tab=checkpoints")
    done(page, "Take a checkpoint", fields={"Note": MARKUP})
    row = page.get_by_role("row", name=MARKUP)
    expect(row).to_be_visible()
    expect(page.locator("img")).to_have_count(0)
    check(page, "ve-checkpoints")
    done(row, "Restore", confirm="shop")

    button(row, "Remove").click()
    expect(button(page.get_by_role("dialog"), "Remove")).to_be_disabled()
    check(page, "confirmation")
    page.keyboard.press("Escape")
    expect(button(row, "Remove")).to_be_focused()
    done(row, "Remove", confirm="shop")
    expect(row).to_have_count(0)
    follow(page, "Events")
    expect(page.get_by_role("table", name="Events")).to_contain_text("ve.checkpoint")
    expect(page.locator("img")).to_have_count(0)


def test_roles_see_only_what_they_may_use(lab: PageLab, visit: Visitor) -> None:
    page = visit(lab, role="look")
    expect(page.get_by_role("link", name=re.compile("New VM|Users|VE file"))).to_have_count(0)
    for address, there in (("vms/shop.web1", "Image"), ("ves/shop", "shop.web2"), ("hosts/h1", "on site")):
        go(page, f"#/{address}")
        expect(page.get_by_role("main")).to_contain_text(there)
        expect(page.locator(".page-head :is(button, .button), [type=checkbox]")).to_have_count(0)
    page.close()

    page = visit(lab, role="operate")
    expect(page.get_by_text("No VM yet")).to_be_visible()
    expect(page.get_by_role("link", name="Hosts")).to_have_count(0)
    lab.call(requests.Give("shop", page.get_by_title("Your account").inner_text(), inherit=True))
    expect(page.get_by_role("status")).to_have_text("2 VMs")
    check(page, "overview-of-an-owner")
    follow(page, "shop.web1")
    expect(button(page, "Stop")).to_be_visible()
    expect(button(page, "Migrate")).to_be_hidden()
    follow(page, "shop")
    for tab, there in (("Checkpoints", "Take a checkpoint"), ("Disks", "shop.web2"), ("Events", "Last day")):
        follow(page, tab)
        expect(page.get_by_role("main")).to_contain_text(there)
        expect(page.locator("[aria-busy], [role=alert]")).to_have_count(0)
    follow(page, "Backups")
    expect(page.get_by_text("no backup target")).to_be_visible()
    go(page, "#/hosts")
    expect(page.get_by_role("heading")).to_have_text("Your role does not allow this view")
