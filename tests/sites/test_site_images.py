"""Images of all sites, from one host. The image stores are real."""

import os
from functools import partial
from unittest.mock import Mock

import pytest

from lucos.api import requests
from lucos.api.diskstream import import_image
from lucos.api.web import Role
from lucos.cli.main import main
from lucos.common.backoff import Backoff
from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.environments.records.ves import VES
from lucos.lab.processes import wait_until
from lucos.sites.copies import distribution, transfer
from lucos.sites.copies.pin_store import PinStore, WorkerPinStore
from support.cells.served import served_cells

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("cells")) as served:
        yield served


@pytest.fixture
def luc(cluster, monkeypatch, capfd):
    monkeypatch.setenv("LUC_SOCKET", cluster.paris.path)
    monkeypatch.delenv("LUC_STATE", raising=False)
    monkeypatch.setattr("lucos.cli.image_client.find_login", lambda: cluster.paris.path)
    monkeypatch.setattr("lucos.sites.copies.site_images.LIST_S", 120)
    cluster.paris.call(requests.SiteLogin(cluster.token))

    def run(line, code=0):
        with pytest.raises(SystemExit) as end:
            main(line.split())
        text = "".join(capfd.readouterr())
        assert end.value.code == code, text
        return text

    return run


def add(site, name, *tags):
    import_image(site, requests.ImportImage(name, (2**20,), tags=tags), [[(0, os.urandom(4096))]])


def test_an_image_is_fetched_once_and_removed_everywhere(cluster, luc, tmp_path):
    add(cluster.lyon, "debian", "shared")
    (file := tmp_path / "shop.luc").write_text('[ve]\nname="shop"\nimage="lyon/debian"\n[[vm]]\nname="web"\n')
    luc(f"run {file}")
    assert cluster.run(VES.get(cluster.net["paris"], "shop")).vms[0].image == "debian"
    assert [line.split()[0] for line in luc("image ls --tag shared").splitlines()[1:]] == [
        "debian",
        "lyon/debian",
    ]
    assert "no autonomous site 'isos'" in luc("launch isos/debian blog", 2)
    luc("image rm debian@1 --all-sites --yes", 2)
    with cluster.lyon_cut():
        luc("launch lyon/debian blog --memory 64m")
        assert "lyon: unreachable" in luc("image ls")
        assert "may still be in lyon" in luc("image rm debian --all-sites --yes", 4)
    assert "removed lyon/debian" in luc("image rm debian --all-sites --yes")
    luc("site logout")
    assert "luc site login" in luc("image ls")


def test_a_forwarded_launch_brings_only_an_image_that_the_caller_may_read(cluster, luc):
    add(cluster.paris, "alpine", "shared")
    luc("user add anna --role operator")
    luc("quota set anna")
    token = cluster.paris.call(requests.CreateToken("anna", Role.OPERATE, user="anna"))
    cluster.paris.call(requests.SiteLogin(token.secret))
    luc("launch paris/alpine lyon/wiki --memory 64m")
    assert "no copy of lyon/alpine" in luc("launch lyon/alpine mail", 2)
    add(cluster.lyon, "private")
    luc("launch lyon/private mail", 2)
    listing = luc("image ls")
    assert ("lyon/alpine" in listing, "private" in listing) == (True, False)


def test_an_image_that_came_through_another_site_is_a_copy_of_the_original(cluster, luc):
    cluster.run(cluster.net.create("nantes"))
    cluster.run(cluster.net.join("nantes"))
    cluster.run(cluster.net.exchange())
    add(cluster.paris, "debian")
    luc("launch paris/debian lyon/till --memory 64m")
    luc("launch lyon/debian nantes/till --memory 64m")
    luc("launch paris/debian nantes/scale --memory 64m")
    luc("launch lyon/debian nantes/kiosk --memory 64m")
    assert "write debian to use that image" in luc("launch nantes/debian lyon/scale", 2)


def test_a_lost_site_delays_no_listing_and_its_copied_images_outlive_it(tmp_path, monkeypatch):
    with served_cells(tmp_path) as served:
        call = partial(served.paris.call, answer_timeout_s=None)
        link = served.net["paris"].sites.link
        add(served.lyon, "debian")
        call(requests.Launch(image="lyon/debian", name="shop"))
        with served.lyon_cut():
            served.run(served.net.exchange("paris"))
            monkeypatch.setattr(link, "connect", connect := Mock(wraps=link.connect))
            assert call(requests.SiteImages()).errors == {"lyon": "unreachable: no answer"}
            dials = connect.call_count
            call(requests.RemoveSite("lyon"))
        assert call(requests.Launch(image="lyon/debian", name="blog")).state == "running"
        with pytest.raises(UnknownObject, match="no autonomous site 'lyon'"):
            call(requests.Launch(image="lyon/alpine", name="wiki"))
        assert not dials


def test_an_offer_follows_new_versions_and_reaches_a_later_site(cluster, luc, tmp_path, monkeypatch):
    monkeypatch.setattr(distribution, "ROUNDS", Backoff(0.2, 0.2))
    net, file = cluster.net, tmp_path / "debian.img"

    def settle(*sites):
        def states():
            return [it for site in sites for it in cluster.run(distribution.states_of(net[site])).values()]

        for site in sites:
            cluster.run(net[site].site_controllers["site-images"].step())
        wait_until(lambda: sum(it.aliased for it in states()) == len(sites), 240, "the copies")

    async def fetch_as_nantes():
        request = distribution.Fetch(*await distribution.states_of(net["lyon"]))
        async with transfer.connected(net["nantes"].sites, "lyon", distribution.FETCH, request) as stream:
            await stream.read()

    for agent in (*net.values(), cluster.run(net.create("nantes"))):
        agent.services.add(WorkerPinStore(agent), PinStore)
    add(cluster.paris, "debian", "shared")
    assert "no site has the tag" in luc("image offer debian --for-sites tag:shop", 2)
    luc("site tag lyon shop")
    luc("image offer debian --for-sites tag:shop")
    assert "debian in lyon: starting" in luc("image offers")
    settle("paris", "lyon")
    file.write_bytes(os.urandom(2**21))
    assert "offered debian (version 2)" in luc(f"image import {file} --as-version")
    settle("paris", "lyon")
    (row,) = cluster.lyon.call(requests.Images()).images
    assert (row.name, row.version, row.size_bytes, row.image_tags) == ("debian", 2, 2**21, ("shared",))
    assert "luc image offer debian --undo" in luc("image rm lyon/debian --yes", 5)
    cluster.lyon.call(requests.SiteLogin(cluster.token))
    with pytest.raises(InputError, match="paris offers debian"):
        cluster.lyon.call(requests.AddOffer("debian"))

    cluster.run(net.join("nantes"))
    cluster.run(net.exchange())
    with pytest.raises(Refused, match="do not grant"):
        cluster.run(fetch_as_nantes())
    luc("site tag nantes shop")
    net.one_way.add(("nantes", "paris"))
    settle("nantes")
    net.one_way.clear()
    assert "2 of 2" in luc("image offers")

    luc("launch debian lyon/till --memory 64m")
    luc("image offer debian --undo")
    for agent in net.values():
        cluster.run(agent.site_controllers["site-images"].step())
    listing = luc("image ls")
    assert ("\ndebian" in listing, "lyon/debian" in listing, "nantes/debian" in listing) == (
        True,
        True,
        False,
    )
