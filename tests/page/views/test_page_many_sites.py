"""A chain of simulated shops, a tenth of them cut off. `SITES=200` sets their number."""

import os
import time

import pytest
from page_lab import figures
from playwright.sync_api import expect
from served_chain import served_chain
from visitor import act, button, check, done, follow, go

from lucos.api import requests

SITES = int(os.environ.get("SITES", "3"))
TILL = """[ve]
name = "till"
image = "v1"
each_site = "all"

[[vm]]
name = "till"

[update]
timeout_s = 20
healthy_s = 6
"""


@pytest.fixture(scope="module")
def chain():
    with served_chain(SITES) as chain:
        chain.call(requests.TagSites(",".join(chain.shops), add=("shop",)))
        chain.on_each(chain.agents, lambda it: chain.agents[it].call(requests.Launch("mini", "kiosk")))
        chain.exchange(chain.shops)
        chain.lost = chain.shops[1::10]
        chain.cut(chain.lost)
        yield chain


def look(page, name):
    check(page, f"{SITES}-sites-{name}")


def test_lists_span_sites_and_actions_spare_namesakes(chain, visit):
    request, began_s = visit.blank(chain).request, time.monotonic()
    answer = request.get(
        f"{chain.url}/v1/overview?all_sites=true", headers={"Authorization": f"Bearer {chain.token}"}
    )
    figures.append(f"the first overview of {SITES} sites took {time.monotonic() - began_s:.2f} s")
    assert answer.json()["result"]["totals"]["hosts"] == SITES

    page = visit(chain, token=chain.token)
    for figure in ("Hosts up", "VMs running"):
        expect(page.get_by_role("link", name=figure)).to_contain_text(f"{SITES - len(chain.lost)} of {SITES}")
    expect(page.get_by_role("list", name="Needs attention")).to_contain_text("shop2")
    look(page, "overview")
    for view, state in (
        ("sites", "unreachable"),
        ("hosts", "unreachable"),
        ("ves", "was"),
        ("vms", "was running"),
    ):
        go(page, f"#/{view}")
        expect(page.get_by_role("table", name=view).get_by_role("row", name="shop2").first).to_contain_text(
            state
        )
        look(page, view)

    page.get_by_label("Filter by site").select_option("tag:shop")
    expect(page.get_by_role("status")).to_have_text(f"{SITES - 1} VMs")
    page.get_by_label("Select shop1/kiosk").check()
    assert done(page, "Stop") == "luc stop shop1/kiosk.kiosk"
    row = page.get_by_role("row", name="shop1/kiosk")
    expect(row).to_contain_text("stopped")
    assert [chain.call(requests.Ves(), site)[0].state for site in ("hq", "shop1")] == ["running", "stopped"]
    row.get_by_role("link", name="kiosk").click()
    expect(page.get_by_text("You are managing the site shop1")).to_be_visible()
    assert done(page, "Start") == "luc --site shop1 start kiosk.kiosk"
    look(page, "vm")
    follow(page, "Back to all sites")
    expect(row).to_contain_text("running")
    page.get_by_role("row", name="shop2/kiosk").get_by_role("link", name="kiosk").click()
    expect(page.get_by_role("alert")).to_contain_text("shop2")
    look(page, "vm-unreachable")
    follow(page, "Last known state")
    expect(page.get_by_role("status")).to_have_text("1 VM")


@pytest.mark.slow
def test_a_vm_gets_a_new_image_and_migrates_to_a_shop(chain, visit):
    chain.call(requests.Launch("mini", "wiki"))
    page = visit(chain, "#/vms/wiki.wiki?tab=settings", token=chain.token)
    assert done(page, "New image", fields={"Image": "v2"}) == "luc set wiki.wiki --image v2"
    look(page, "settings")
    assert act(page, "Migrate", fields={"To site": "shop1"}) == "luc migrate wiki.wiki shop1"
    expect(page.get_by_text("You are managing the site shop1")).to_be_visible()
    assert [vm.image for vm in chain.call(requests.Ps(), "shop1") if vm.ve == "wiki"] == ["v2"]


@pytest.mark.slow
def test_a_good_rollout_reaches_all_sites_and_a_bad_one_stops(chain, visit):
    page = visit(chain, "#/rollouts", token=chain.token)
    state, text = page.locator(".page-head .state"), page.get_by_role("textbox", name="VE file")

    def roll_out(image, confirm="till"):
        text.fill(TILL.replace("v1", image))
        button(page, "Plan").click()
        expect(page.get_by_role("list", name="Plans of the sites")).to_contain_text("Unreachable")
        look(page, f"plan-{image}")
        done(page, "Roll out", confirm=confirm)

    def ends(shown):
        for _ in range(100):
            if chain.call(requests.ShowRollout("till", cached=True)).state == "running":
                chain.pass_time(10)
        expect(state).to_have_text(shown)

    def images():
        vms = (vm for site in ("hq", "shop1") for vm in chain.call(requests.Ps(), site))
        return [vm.image.partition("-")[0] for vm in vms if vm.ve == "till"]

    follow(page, "New rollout")
    roll_out("v1", confirm="")
    assert done(page, "Pause") == "luc rollout pause till"
    expect(state).to_have_text("paused")
    done(page, "Resume")
    ends("done")
    assert images() == ["v1", "v1"]

    follow(page, "Edit")
    expect(text).to_have_value(TILL)
    roll_out("bad")
    ends("failed")
    expect(page.get_by_role("list", name="Wave 1")).to_contain_text("failed")
    look(page, "rollout-failed")
    go(page, "#/rollouts")
    expect(page.get_by_role("row", name="till")).to_contain_text("1 failed")
    look(page, "rollouts")
    go(page, "#/overview")
    concern = page.get_by_role("list", name="Needs attention").locator("[href='#/rollouts/till']")
    expect(concern).to_be_visible()
    look(page, "overview-failed")
    concern.click()
    done(page, "Undo")
    ends("undone")
    assert images() == ["v1", "v1"]
    done(page, "Remove", confirm="till")
    expect(page.get_by_text("No rollout yet")).to_be_visible()
