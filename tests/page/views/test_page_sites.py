"""The list of sites, and the views of another site."""

from types import SimpleNamespace

import pytest
from playwright.sync_api import expect
from visitor import act, button, check, done, go, outcome

from lucos.api import requests
from lucos.control.federation.summary import Fault
from support.cells.served import served_cells
from support.command_lines import accepted

MARKUP = '<img src=x onerror="alert(1)">'


def test_views_switch_to_another_site(visit, tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("cells")) as cluster:
        sites = cluster.paris, cluster.lyon
        for site in sites:
            site.call(requests.Launch("mini", "shop", memory_mib=64), answer_timeout_s=None)
        cluster.run(cluster.net.exchange())
        page = visit(SimpleNamespace(url=cluster.serve_https()), "#/sites", token=cluster.token)
        page.get_by_role("link", name="lyon").click()
        expect(page.get_by_text("You are managing the site lyon")).to_be_visible()
        go(page, "#/ves/shop")
        assert done(page, "Stop").startswith("luc --site lyon stop shop")
        assert [site.call(requests.Ves())[0].state for site in sites] == ["running", "stopped"]
        # No periodic exchange runs here, so the action itself must have refreshed the list.
        page.get_by_role("link", name="Back to all sites").click()
        expect(page.get_by_role("row", name="lyon")).to_contain_text("stopped")
        page.get_by_role("row", name="lyon").get_by_role("link").click()
        expect(page.get_by_text("You are managing the site lyon")).to_be_visible()
        cluster.paris.call(requests.SetQuota("token:sites-admin", cpus=6), answer_timeout_s=None)
        go(page, "#/quotas")
        expect(page.get_by_role("row", name="paris")).to_contain_text("0 of 3")
        with cluster.lyon_cut():
            cluster.run(cluster.net.exchange())
            go(page, "#/sites")
            expect(page.get_by_role("row", name="lyon")).to_contain_text("unreachable")
            expect(page.get_by_role("row", name="lyon")).to_contain_text("no other site can restart")
            go(page, "#/overview")
            expect(page.get_by_role("list", name="Other sites")).to_contain_text("unreachable")
            expect(page.get_by_text("1 thing to look at")).to_be_visible()
        page.close()


def test_a_site_is_added_and_tagged_and_its_words_stay_text(visit, tmp_path_factory):
    async def faults():
        return (Fault("disk", "h1", MARKUP, "", 0),)

    with served_cells(tmp_path_factory.mktemp("cells")) as cluster:
        cluster.run(cluster.net.invite("paris"))
        nice = cluster.run(cluster.net.create("nice"))
        nice.site_controllers["site-exchange"]._faults = faults
        page = visit(SimpleNamespace(url=cluster.serve_https()), "#/sites", token=cluster.token)
        with pytest.raises(AssertionError, match="exists already"):
            act(page, "Add a site", fields={"Name": "lyon"})
        page.keyboard.press("Escape")
        act(page, "Add a site", fields={"Name": "nice", "Tags": "shop south"})
        expect(page.get_by_text("Waiting for nice")).to_be_visible()
        accepted(join := page.locator("dialog code").inner_text())
        cluster.run(nice.call(requests.SiteJoin(*join.split()[2:4])))
        expect(page.get_by_text("nice has joined")).to_be_visible()
        outcome(page)
        row = page.get_by_role("row", name="nice")
        expect(row.locator(".tag")).to_have_text(["shop", "south"])
        done(row, "Tag", fields={"Add": "test", "Remove": "south"})
        expect(row.locator(".tag")).to_have_text(["shop", "test"])
        go(page, "#/overview")
        expect(page.get_by_role("list", name="Needs attention")).to_contain_text(MARKUP)
        expect(page.locator("img")).to_have_count(0)
        page.close()


def test_a_witness_is_labelled(visit, tmp_path_factory, monkeypatch):
    with served_cells(tmp_path_factory.mktemp("cells")) as cluster:
        monkeypatch.setattr("lucos.overlay.Member.witness", True)
        page = visit(SimpleNamespace(url=cluster.serve_https()), "#/hosts", token=cluster.token)
        expect(page.get_by_role("row", name="paris")).to_contain_text("witness")
        go(page, "#/overview")
        expect(page.locator(".host-tile", has_text="h1")).to_contain_text("witness")
        page.close()


@pytest.mark.slow
def test_one_site_has_no_ages_and_can_add_a_site(simulated, visit):
    simulated.root.call(requests.Launch("mini", "kiosk"))
    page = visit(simulated)
    for view, text in {"overview": "in 1 site", "vms": "kiosk", "ves": "kiosk", "hosts": "h2"}.items():
        go(page, f"#/{view}")
        expect(page.get_by_role("heading", name=view)).to_be_visible()
        expect(page.get_by_role("main")).to_contain_text(text)
        expect(page.get_by_text("Last seen")).to_be_hidden()
        check(page, f"1-site-{view}")
    go(page, "#/sites")
    expect(page.get_by_role("table", name="Sites")).to_contain_text("2 of 2")
    expect(button(page, "Add a site")).to_be_visible()
    check(page, "1-site-sites")
