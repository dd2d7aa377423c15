"""Long operations between sites, and upgrades."""

import re
import time

from loaded_servers import MEMORY
from machines import TRANSFER_PORT
from release.upgrade_command import later_package, versions
from store_cases import imported
from waves import Command, wave

from lucos.api import requests
from lucos.sites.exchange import PERIOD_S
from lucos.sites.liveness import MARGIN_S
from sites import wait

AGENT_PORT, SITE_PORT = 7410, 7416


@wave(hosts=2)
def sites(luc):
    luc.create(options="--site paris")
    luc.add_site("h2", "lyon")
    luc.luc("h2", "image pull mini --from paris")
    yield
    yield luc.throttle(2, (TRANSFER_PORT, SITE_PORT))


@sites.case(requests.Migrate)
def migrate_disks_across(luc, size_mib):
    data, boot = luc.run_filled("large", "", size_mib), luc.boot_id("large")
    yield Command("h1", "migrate large.db lyon")
    assert (luc.host_of("large", "h2"), luc.boot_id("large", "h2")) == ("h2", boot)
    luc.check_vm("large", data, "h2")


@sites.case(requests.Migrate)
def migrate_memory_across(luc, size_mib):
    data = luc.run_filled("cache", "", size_mib, MEMORY, on="h2")
    yield Command("h2", "migrate cache.db paris")
    assert luc.host_of("cache") == "h1"
    luc.check_vm("cache", data)


@sites.case(requests.OfferImage, requests.PullImage)
def image_pull(luc, size_mib):
    data = imported(luc, "pulled", size_mib)
    yield Command("h2", "image pull pulled --from paris")
    luc.check_image("pulled", data, "h2")


@sites.case(requests.AddSite)
def ve_add_site(luc, size_mib):
    luc.luc("h2", "image export mini base.raw")
    data = luc.write_file("h2", "base.raw", size_mib)
    luc.luc("h2", "image import base.raw --name base")
    luc.run("wide", on="h2", image="base")
    yield Command("h2", "ve add-site wide paris")
    luc.check_image("base", data)


@sites.case(requests.ProtectVe)
def standby_copy(luc, size_mib):
    """The last case of its wave, as it destroys paris."""

    def pending():
        state = re.search(r"(?m)^ *standby.*", luc.luc("h1", "info spare"))[0]
        return " old" not in state and state

    data = luc.run_filled("spare", "", size_mib)
    file = luc.describe("spare", ve='durability = "every 5 min to lyon"')
    yield Command("h1", f"apply --yes {file}", pending)
    luc.machines["h1"].cut()
    time.sleep(MARGIN_S + PERIOD_S)  # the silence that a recovery needs
    luc.luc("h2", "site recover paris --ve spare --yes")
    luc.check_vm("spare", data, "h2")


@wave(hosts=3)
def split(luc):
    luc.create(options="--site paris")
    for host in ("h2", "h3"):
        luc.join(host, "--site nantes")
    yield
    yield luc.throttle(1.5)


@split.case(requests.SplitSite)
def site_split(luc, size_mib):
    """Each chunk has one copy in each site, and nantes needs two."""
    data, boot = luc.run_filled("shop", "h2", 2 * size_mib), luc.boot_id("shop")
    luc.luc("h1", "checkpoint create shop.db")  # that of a whole VE would stay in the pools
    wait("a plan without obstacles", lambda: luc.luc("h1", "site split nantes"))
    yield Command("h1", "site split nantes --yes")
    luc.machines["h1"].cut()
    assert luc.boot_id("shop", "h2") == boot
    luc.check_image("shop.db", data, "h3")


def upgraded(luc, options=""):
    """The package is the data: a host verifies its checksum."""
    assert not luc.bed.source, "a package cannot replace mounted sources: leave out --source"
    version = later_package(luc, luc.bed.folder, "next")
    yield Command("h1", f"cluster upgrade next.deb {options}")
    assert versions(luc)[1] == version


@wave(hosts=2)
def upgrade(luc):
    luc.create("h2")
    yield
    yield luc.throttle(1, (AGENT_PORT, TRANSFER_PORT))


@upgrade.case(requests.SendPackage, requests.LeadUpgrade)
def cluster_upgrade(luc, _size_mib):
    yield from upgraded(luc)


@wave(hosts=2)
def far_upgrade(luc):
    luc.create(options="--site paris")
    luc.add_site("h2", "lyon")
    yield
    yield luc.throttle(1, (SITE_PORT,))


@far_upgrade.case(requests.StagePackage)
def upgrade_of_another_site(luc, _size_mib):
    yield from upgraded(luc, "--only lyon")
