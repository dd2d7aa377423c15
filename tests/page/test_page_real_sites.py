"""Three autonomous sites with real guests. The user works in s2, whose image store ends with the lab."""

import os
from contextlib import closing

import pytest
from page_lab import PageLab
from playwright.sync_api import expect
from visitor import PATIENCE_MS, button, check, done, follow, go

from lucos.api import Client, requests
from lucos.lab import lab_down
from lucos.lab.host import STORE
from lucos.lab.record import data_dir
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

pytestmark = pytest.mark.slow

LONG_MS = 5 * PATIENCE_MS
TILL = """[ve]
name = "till"
image = "mini"
each_site = "s2,s3"

[[vm]]
name = "till"
check = "exec:true"

[update]
timeout_s = 300
healthy_s = 2
"""


@pytest.fixture(scope="module")
def sites():
    name = f"s{os.getpid()}"
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=print)
    try:
        lab = PageLab(name, sites=3, autonomous=["s2", "s3"])
        lab.office, lab.shop = (Client(host.socket) for host in lab.state.hosts[1:])
        lab.office.call(requests.EnableWeb(), answer_timeout_s=None)
        lab.office.call(requests.CloneImage("mini", "kiosk"), answer_timeout_s=None)
        lab.secret = (data_dir(name) / "admin-token").read_text()
        yield lab
    finally:
        lab_down(name)


def test_a_new_vm_starts_in_a_shop_from_an_image_of_the_office(sites, visit):
    page = visit(sites, "#/new", token=sites.secret, host="h2")
    page.get_by_label("Site", exact=True).select_option("s3")
    page.get_by_label("Image", exact=True).select_option("s2/kiosk")
    page.get_by_label("Name", exact=True).fill("kiosk")
    page.get_by_label("Restart it").uncheck()
    check(page, "3-sites-new-vm")
    button(page, "Create VM").click()
    expect(page.get_by_text("You are managing the site s3")).to_be_visible(timeout=LONG_MS)
    assert [vm.image for vm in sites.shop.call(requests.Ps())] == ["kiosk"]
    follow(page, "Back to all sites")
    expect(page.get_by_role("list", name="Other sites")).to_be_visible()
    go(page, "#/vms")
    page.get_by_label("Select s3/kiosk").check()
    page.set_extra_http_headers({"Prefer": "wait=0"})  # as for a slow guest, the web UI must follow it
    done(page, "Stop")
    expect(page.get_by_role("row", name="kiosk")).to_contain_text("stopped")


def test_a_failed_check_keeps_a_new_image_in_the_first_wave(sites, visit):
    page = visit(sites, "#/rollouts", token=sites.secret, host="h2")
    bad = TILL.replace("mini", "kiosk").replace("true", "false").replace("300", "20")
    state = page.locator(".page-head .state")
    for link, text, confirm, end in (("New rollout", TILL, "", "done"), ("Edit", bad, "till", "failed")):
        follow(page, link)
        page.get_by_role("textbox", name="VE file").fill(text)
        button(page, "Plan").click()
        done(page, "Roll out", confirm=confirm)
        expect(state).to_have_text(end, timeout=LONG_MS)
    expect(page.get_by_role("list", name="Wave 1")).to_contain_text("rolled back", timeout=LONG_MS)
    expect(page.get_by_role("list", name="Wave 2")).to_contain_text("waiting")
    done(page, "Undo")
    expect(state).to_have_text("undone", timeout=LONG_MS)
    for site in (sites.office, sites.shop):
        assert [vm.image[:4] for vm in site.call(requests.Ps()) if vm.ve == "till"] == ["mini"]
