"""The list of sites, and the views of another site."""

from types import SimpleNamespace

from playwright.sync_api import expect
from visitor import check, done, go

from lucos.api import requests
from support.cells.served import served_cells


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
        cluster.paris.call(requests.SetQuota("token:sites-admin", cpus=6), answer_timeout_s=None)
        go(page, "#/quotas")
        expect(page.get_by_role("row", name="paris")).to_contain_text("0 of 3")
        with cluster.lyon_cut():
            cluster.run(cluster.net.exchange())
            go(page, "#/sites")
            expect(page.get_by_role("row", name="lyon")).to_contain_text("unreachable")
            expect(page.get_by_role("row", name="lyon")).to_contain_text("no other site can restart")
            check(page, "sites")
            go(page, "#/overview")
            page.reload()
            expect(page.get_by_role("table", name="Last known VMs")).to_contain_text("shop")
            check(page, "site-unreachable")
            page.get_by_role("link", name="Back to paris").click()
            expect(page.get_by_role("list", name="Other sites")).to_contain_text("unreachable")
            expect(page.get_by_text("1 thing to look at")).to_be_visible()
            check(page, "other-sites")
        page.close()


def test_a_witness_is_labelled(visit, tmp_path_factory, monkeypatch):
    with served_cells(tmp_path_factory.mktemp("cells")) as cluster:
        monkeypatch.setattr("lucos.overlay.Member.witness", True)
        page = visit(SimpleNamespace(url=cluster.serve_https()), "#/hosts", token=cluster.token)
        expect(page.get_by_role("row", name="h1")).to_contain_text("witness")
        go(page, "#/overview")
        expect(page.locator(".host-tile")).to_contain_text("witness")
        page.close()
