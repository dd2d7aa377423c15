"""Two autonomous sites of the last release are upgraded in turn: `make test SUITE=release-sites`.

The tests follow each other on the same machines.
"""

import re
import shutil

import pytest
from loaded_servers import LoadedServers
from release.upgrade_command import versions
from shops import wait_copied
from two_sites import wait_reaches
from upgrade import previous_package

from sites import SPANNING, wait
from support.machines.releases import LAST_RELEASE
from support.stock_debian import newest_package, with_package

SITES = {"paris": "h1", "lyon": "h2"}


@pytest.fixture(scope="module")
def luc(bed, request):
    yield (servers := LoadedServers(bed, bed.up(2, with_package(previous_package(LAST_RELEASE)))))
    if request.session.testsfailed:
        print(servers.logs())


def upgrade(luc, site):
    shutil.copy(newest_package(), luc.home() / "new.deb")
    luc.luc("h1", "cluster upgrade new.deb --only", site)
    for host in SITES.values():
        wait_reaches(luc, host, *SITES)


def check_both_sites(luc, user):
    """The network, remote commands, shared settings and the standby copy work."""
    wait("a ping", lambda: luc.in_guest("shop.web", "ping -c 1 -W 2 -s 3000 db", "h2"))
    for host, other in (("h1", "h2"), ("h2", "h1")):
        luc.luc(host, f"user add {user}-{host} --role viewer")
        assert f"{user}-{host}" in luc.luc(other, "user ls")
    luc.check("till.db", luc.till)
    luc.stock = luc.fill("stock", 2)
    wait_copied(luc, "stock")


def test_the_last_release_spans_migrates_and_copies(luc):
    luc.create(options="--site paris")
    luc.add_site("h2", "lyon")
    (luc.home() / "shop.luc").write_text(SPANNING.replace('workload = "tick+blocks"', 'site = "lyon"'))
    luc.luc("h1", "run shop.luc")
    luc.run("stock", ve='durability = "every 1 min to lyon"')
    luc.run("till")
    luc.first = luc.fill("till", 2)
    luc.luc("h1", "checkpoint create till --note first")
    luc.till = luc.fill("till", 2)
    luc.luc("h1", "migrate till.db lyon")


def test_sites_of_both_releases_work_together(luc):
    upgrade(luc, "lyon")
    assert len({*versions(luc)}) == 2
    check_both_sites(luc, "anna")
    for host, target in (("h2", "paris"), ("h1", "lyon")):
        luc.luc(host, "migrate till.db", target)
        assert luc.host_of("till", SITES[target]) == SITES[target]
        luc.luc(host, "stop shop")
        luc.luc(host, "start shop")


def test_all_continues_in_this_release(luc):
    upgrade(luc, "paris")
    assert len({*versions(luc)}) == 1
    check_both_sites(luc, "ben")


def test_a_ve_that_had_migrated_gets_its_old_checkpoint(luc):
    luc.luc("h1", "ve drop-site till paris")
    number = re.search(r"till +(\d+) .*first", luc.luc("h2", "checkpoint ls till"))[1]
    luc.luc("h2", f"checkpoint restore till --checkpoint {number} --yes")
    luc.check("till", luc.first)


def test_a_copy_that_the_last_release_approved_is_recovered(luc):
    luc.machines["h1"].cut()
    wait("the recovery", lambda: luc.luc("h2", "site recover paris --yes"))
    luc.check("stock", luc.stock, "h2")
