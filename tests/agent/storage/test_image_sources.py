"""`debian:13` comes from a publisher on loopback, through real workers, into a real store."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from lucos.api import requests as r
from lucos.api.web import Role
from lucos.common.errors import AlreadyExists, InputError, UnknownObject, Unreachable
from lucos.model.image_source import BUILT_IN
from lucos.model.vefile import VeFile
from support.images.publisher import with_mirror
from support.web.owners import add_image

SHOP = VeFile('[ve]\nname = "shop"\nimage = "Debian:13"\n[[vm]]\nname = "db"\nmemory_mib = 96\n')


@pytest.fixture
def cluster(tmp_path_factory, monkeypatch):
    with with_mirror(tmp_path_factory.mktemp("luc"), monkeypatch) as cluster:
        yield cluster


@pytest.fixture
def publisher(cluster):
    return cluster.publisher


def test_two_launches_download_once_and_later_starts_need_no_publisher(cluster, publisher):
    with ThreadPoolExecutor() as pool:
        list(pool.map(cluster.call, [r.Launch("debian:13", name, memory_mib=96) for name in ("a", "b")]))
    assert publisher.asked == ["/SHA512SUMS", "/cloud.qcow2"]
    assert cluster.start_of("debian-13") == b"June"
    publisher.close()
    cluster.call(r.Run(file=SHOP))
    assert {cluster.call(r.Info(vm)).spec.image for vm in ("a.a", "shop.db")} == {"debian-13"}


@pytest.mark.slow
def test_an_update_stores_only_a_new_build_that_matches_its_checksum(cluster, publisher, monkeypatch):
    update = r.FetchImage("debian:13", update=True)
    assert cluster.call(update).changed
    assert not cluster.call(update).changed
    publisher.publish(b"July")
    publisher.publish(b"forged", listed=False)
    with pytest.raises(InputError, match=r"debian:13: .*damaged"):
        cluster.call(update)
    assert cluster.start_of("debian-13") == b"June"
    publisher.publish(b"July")
    assert cluster.call(update).version == 2
    assert (cluster.start_of("debian-13@1"), cluster.start_of("debian-13")) == (b"June", b"July")
    monkeypatch.delenv("SSL_CERT_FILE")
    with pytest.raises(InputError, match="certificate is not valid"):
        cluster.call(update)
    publisher.close()
    with pytest.raises(Unreachable) as raised:
        cluster.call(update)
    assert "without internet access" in raised.value.hint


def test_a_users_image_never_passes_for_the_publishers(cluster):
    add_image(cluster.config, "debian-13", owner="anna")
    with pytest.raises(AlreadyExists, match="no download of debian:13"):
        cluster.call(r.Run(file=SHOP))
    cluster.call(r.Run(file=VeFile(SHOP.text.replace("Debian:13", "debian-13"))))
    assert not cluster.call(r.Plan(file=SHOP)).plan.actions


@pytest.mark.slow
def test_an_owner_launches_a_source_and_cannot_change_it(cluster, publisher):
    cluster.enable()
    anna = cluster.token("anna", Role.OPERATE)
    cluster.call(r.SetQuota("token:anna"))
    post = partial(cluster.http, anna, Prefer="wait=60")
    launched = post("/v1/launch", {"image": "debian:13", "name": "web", "memory_mib": 96})
    assert launched.status == 200, launched.body
    assert post("/v1/fetchimage", {"name": "debian:13", "update": True}).status == 403
    assert post("/v1/deleteimage", {"reference": "debian-13"}).status == 403
    assert post("/v1/addsource", {"name": "own:1", "url": publisher.url}).status == 403


def test_the_catalogue_takes_only_sources_that_can_be_verified(cluster, publisher):
    plain = publisher.url.replace("https", "http")
    for request, why in (
        (r.AddSource("base", publisher.url, "SUMS"), "not the name of a source"),
        (r.AddSource("base:1", "/srv/base.qcow2", "SUMS"), "needs a URL"),
        (r.AddSource("base:1", publisher.url), "needs a checksum"),
        (r.AddSource("base:1", plain, "SUMS"), "not encrypted"),
        (r.AddSource("base:1", f"{publisher.url}?key=1", "SUMS"), "all users can read"),
        (r.AddSource("ubuntu:24-04", publisher.url, "SUMS"), "both be stored as ubuntu-24-04"),
    ):
        with pytest.raises(InputError, match=why):
            cluster.call(request)
    cluster.call(r.AddSource("base:1", plain, "ab" * 32))
    cluster.call(r.RemoveSource("debian:13"))
    with pytest.raises(UnknownObject) as raised:
        cluster.call(r.Launch("debian:13", "web"))
    assert "base:1" in raised.value.hint
    assert cluster.call(r.AddSource("debian:13")).url == BUILT_IN["debian:13"].url
