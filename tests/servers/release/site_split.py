"""A cluster of the last release is upgraded, split while its guests write, and cut in two: `make test-split`.

The tests follow each other on the same machines. nantes has the cluster's first host. paris and lyon stay.
"""

import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from keys import file_of
from upgrade import previous_package

from lucos.api import requests
from servers import figures
from sites import VE, Site, Sites, join_line, wait
from support.machines.releases import LAST_RELEASE
from support.stock_debian import newest_package, with_package

NANTES, PARIS = Site("nantes", ["h1", "h2"]), Site("paris", ["h3", "h4"])
SPLIT = "site split nantes"
ASK_ETCD = """python3 -c '
import ssl, urllib.request
tls = ssl.create_default_context(cafile="/etc/luc/ca.pem")
tls.load_cert_chain("{keys}/host.pem", "{keys}/host.key")
urllib.request.urlopen("{url}/version", context=tls)'"""


@pytest.fixture(scope="module")
def luc(bed):
    servers = Sites(bed, bed.up(4, with_package(previous_package(LAST_RELEASE))), [NANTES, PARIS])
    servers.watch([NANTES.guest, PARIS.guest])
    with closing(servers.observer):
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc, request):
    yield
    if request.session.testsfailed:
        for machine in luc.machines.values():
            print(machine.sh(f"luc {SPLIT}; luc ps; journalctl -u luc-agent -u luc-disks -n 40"))


def run_in(luc, site, name, workload="idle", *, command="run", replica="near"):
    text = VE.format(name=name, memory_mib=96, workload=workload)
    text = text.replace("[[vm]]", f'replica = "{replica}"\n[[vm]]')
    (luc.machines["h3"].root / "root/ve.luc").write_text(text)
    luc.luc("h3", command, "ve.luc")
    if luc.where()[f"{name}.db"] != site.first:
        luc.luc("h3", "migrate", f"{name}.db", site.first)


def upgrade(luc, *hosts):
    def install(host):
        shutil.copy(newest_package(), luc.machines[host].root / "root/new.deb")
        luc.sh(
            host,
            "apt-get install -qqy -o Dpkg::Options::=--force-unsafe-io --no-install-recommends ./new.deb",
        )

    with ThreadPoolExecutor() as threads:
        [*threads.map(install, hosts)]


def wait_phase(luc, phase):
    wait(f"the phase {phase}", lambda: f'"{phase}"' in luc.luc("h3", SPLIT, "-o json"))


def start_split(luc):
    wait("a plan without obstacles", lambda: luc.luc("h3", SPLIT))
    return luc.client("h3").call(requests.SplitSite("nantes"))


def test_the_previous_release_has_replicas_across_sites(luc, guest_disk):
    join = re.search(r"luc (join \S+ \S+)", luc.luc("h1", "init --site nantes"))[1]
    luc.luc("h2", join, "--site nantes")
    luc.luc("h3", join, "--site paris")
    shutil.copy(guest_disk, luc.machines["h1"].root / "root")
    luc.luc("h1", "image import", guest_disk.name, "--name mini")
    run_in(luc, NANTES, "cold")
    luc.in_guest(NANTES, "cold", "echo before >/disk/note; sync /disk/note")
    luc.luc("h1", "checkpoint cold")
    luc.in_guest(NANTES, "cold", "echo after >/disk/note; sync /disk/note")
    luc.luc("h1", "stop cold")
    run_in(luc, NANTES, "in-nantes", "tick+blocks", replica="other-site")
    run_in(luc, PARIS, "in-paris", "tick+blocks")
    luc.wait_flushed()


def test_after_the_upgrade_the_plan_asks_for_near_replicas(luc):
    upgrade(luc, "h3", "h4")
    luc.wait_calm("h3")
    upgrade(luc, "h1", "h2")
    luc.wait_calm()
    luc.wait_replicated(PARIS)
    luc.luc("h4", "cluster", join_line(luc, "h3"), "--site lyon")
    luc.wait_calm(hosts=4)
    assert 'write replica = "near"' in luc.refused("h3", SPLIT, "--yes")
    run_in(luc, NANTES, "in-nantes", "tick+blocks", command="apply --yes")
    assert "luc site split nantes on h3" in luc.refused("h1", SPLIT)
    wait("a plan without obstacles", lambda: luc.luc("h3", SPLIT))
    assert PARIS.guest in luc.client("h3").call(requests.PlanSplit("nantes")).replicas


def test_a_split_is_rolled_back_while_the_agents_of_the_site_wait(luc):
    with luc.undisturbed("a split was rolled back"):
        assert "luc_" in start_split(luc)
        wait_phase(luc, "voters")
        luc.sh("h1", "mkdir /var/lib/luc/split/records")  # the founder cannot save the site's records
        wait_phase(luc, "verify")
        luc.refused("h3", "rm cold --yes")
        assert "waits for the split" in luc.refused("h2", "ps")
        luc.sh("h2", "systemctl kill --signal=KILL --kill-whom=main luc-agent")
        luc.luc("h4", SPLIT, "--abort")
        luc.wait_calm(hosts=4)
        wait("three voters", lambda: "registry" not in luc.troubles("h3"))


def test_the_site_is_split_while_guests_write(luc):
    for host in luc.machines:
        luc.sh(host, "mkdir old-keys; cp -L /etc/luc/{host.pem,host.key,ca.pem,keyring} old-keys")
    with luc.undisturbed("nantes was split off"):
        figures.append(luc.luc("h3", SPLIT, "--yes"))
        for site in luc.sites:
            luc.wait_replicated(site)
    assert "cannot be undone" in luc.refused("h3", SPLIT, "--abort")
    assert NANTES.guest in luc.luc("h3", "--site nantes ps")
    assert [row.name for row in luc.client("h3").call(requests.SiteLs())] == ["nantes", "lyon", "paris"]


def test_no_side_trusts_a_key_that_the_other_has_had(luc):
    for name in ("ca.pem", "keyring"):
        old = luc.sh("h1", f"cat old-keys/{name}").strip().encode()
        h1, h2, h3, h4 = (file_of(luc, host, name) for host in luc.machines)
        assert h1 == h2 != h3 == h4
        assert old not in h1 + h3
    for site in luc.sites:
        url = re.search(r"https://[\d.:]+", luc.sh(site.first, "cat /var/lib/luc/registry.json"))[0]
        luc.sh(site.first, ASK_ETCD.format(keys="/etc/luc", url=url))
        with pytest.raises(RuntimeError):
            luc.sh(site.first, ASK_ETCD.format(keys="old-keys", url=url))


def test_both_sides_work_through_a_cut(luc):
    luc.wait_flushed()
    with luc.undisturbed("nantes was cut off"):
        luc.bed.partition(NANTES.hosts)
        until_s = time.time() + 20
        for site in luc.sites:
            luc.luc(site.first, "image gc")
            luc.luc(site.first, "image verify")
            assert luc.other(site).guest not in luc.luc(site.first, "image ls --all")
            luc.luc(site.first, "migrate", site.guest, site.hosts[1])
        luc.luc("h1", "start cold")
        assert luc.in_guest(NANTES, "cold", "cat /disk/note") == "after"
        luc.luc("h1", "checkpoint restore cold --yes")
        assert luc.in_guest(NANTES, "cold", "cat /disk/note") == "before"
        luc.run(PARIS, "cold")
        wait("ticks after two leases", lambda: luc.observer.last(NANTES.guest).at_s > until_s)
    for machine in luc.machines.values():
        assert "Traceback" not in machine.sh("journalctl -u luc-agent -u luc-disks")


def test_the_guest_of_the_site_fails_over_with_its_data(luc):
    with luc.undisturbed("nantes lost a host", but=NANTES):
        luc.wait_replicated(NANTES)
        luc.machines.pop("h2").cut()
        wait("the failover", lambda: luc.observer.last(NANTES.guest).host == "h1")
