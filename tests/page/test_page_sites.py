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
        with cluster.lyon_cut():
            cluster.run(cluster.net.exchange())
            go(page, "#/sites")
            expect(page.get_by_role("row", name="lyon")).to_contain_text("unreachable")
            check(page, "sites")
        page.close()
