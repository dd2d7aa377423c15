"""Two sites of one stock server each, one behind a router: a VM migrates there, and the line is cut."""

from loaded_servers import booted

from lucos.api import requests
from sites import wait


def wait_reaches(luc, host, *sites):
    def reached():
        return {row.name for row in luc.client(host).call(requests.SiteLs()) if not row.error}

    wait(f"{host} reaching exactly {sites}", lambda: reached() == {*sites})


def test_a_vm_migrates_to_another_site_and_outlasts_a_cut(bed, pytestconfig):
    bed.hide("lyon", "h2")
    with booted(bed, 2, pytestconfig) as luc:
        luc.create(options="--site paris")
        luc.add_site("h2", "lyon")
        wait_reaches(luc, "h1", "paris", "lyon")
        luc.run("shop")
        data, boot = luc.fill("shop", 4), luc.boot_id("shop")

        luc.luc("h1", "migrate shop.db lyon")
        assert luc.host_of("shop", "h2") == "h2"
        luc.check("shop", data, "h2")

        bed.router("lyon").plug(False)
        wait_reaches(luc, "h1", "paris")
        assert "lyon" in luc.refused("h1", "stop shop")
        data = luc.fill("shop", 4, on="h2")
        luc.luc("h2", "checkpoint create shop")

        bed.router("lyon").plug(True)
        wait_reaches(luc, "h1", "paris", "lyon")
        luc.check("shop.db", data, "h1")
        assert luc.boot_id("shop.db", "h1") == boot
        luc.luc("h1", "rm shop --yes")
        assert not luc.ps("h2")
