"""One file runs a Debian till at three sites of stock servers, and changes it: `make test SUITE=rollouts`.

The tests follow each other on the same machines. The shop is behind a DSL router.
Each health check of a till flushes a sale to its data disk, and then prints the sale on the console.
"""

import re
import time

import pytest
from loaded_servers import booted
from machines import run
from shops import _logs, office, timed  # noqa: F401

from guests.debian_disk import lean_disk
from lucos.api import requests
from servers import figures
from sites import wait

SITES = {"hq": "h1", "depot": "h2", "shop": "h3"}
ROLLOUT_S = 2400.0
TILL = """\
[ve]
name = "till"
image = "till"
each_site = "tag:tills"

[[vm]]
name = "till"
memory_mib = 384
check = "exec:flock /run/lock sh /till"

[[disk]]
name = "sales"
vm = "till"
size_gib = 1

[cloud-init]

[update]
timeout_s = {timeout_s}
healthy_s = 10
"""
SALES = "head -c 4M /dev/disk/by-id/*sales | tr -d '\\0'"
CHECK = f"""set -e
sale="sale-$(cat /version)-$(cat /proc/sys/kernel/random/uuid)"
echo $sale | dd of=$(echo /dev/disk/by-id/*sales) seek=$({SALES} | wc -l) conv=sync,fsync status=none
echo $sale >/dev/ttyS0
grep -qv bad /version
"""
RECEIVER = """from http.server import BaseHTTPRequestHandler, HTTPServer
class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])), flush=True)
        self.send_response(204)
        self.end_headers()
HTTPServer(("127.0.0.1", 9000), Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def luc(bed, pytestconfig):
    bed.hide("shop", SITES["shop"])
    with booted(bed, 3, pytestconfig) as servers:
        yield servers


def release(luc, label, timeout_s=1800):
    """Import the next version of the image, and write the VE file."""
    disk = luc.home() / "till.raw"
    run("cp", "--sparse=always", lean_disk(), disk)
    for name, text in (("till", CHECK), ("version", f"{label}\n")):
        (file := luc.home() / name).write_text(text)
        run("debugfs", "-w", "-R", f"write {file} {name}", f"{disk}?offset={97 << 20}")
    luc.luc(
        "h1", "image import till.raw --name till", "--as-version" * (label != "first"), timeout_s=ROLLOUT_S
    )
    (luc.home() / "till.luc").write_text(TILL.format(timeout_s=timeout_s))


def join(luc, site):
    invitation = office(luc, f"cluster invite --site {site} --autonomous --tag tills")
    return luc.sh(SITES[site], re.search(r"luc .*join .*--autonomous.*", invitation)[0])


def states(luc, asked="hq"):
    rollout = luc.client(SITES[asked]).call(requests.ShowRollout("till", cached=True))
    return {row.site: row.state for row in rollout.sites}


def wait_state(luc, state, *sites):
    """Each site's own view, which the test does not refresh."""
    for site in sites:
        wait(f"{site} to be {state}", lambda site=site: states(luc, site).get(site) == state, ROLLOUT_S)


def confirmed_sales(luc, site):
    console = luc.machines[SITES[site]].root / "var/lib/luc/console/till.till.log"
    return set(re.findall(r"sale-\w+-[\da-f-]{36}", console.read_text(errors="replace")))


def check_tills(luc, label, *sites):
    """The tills run that image, and have every sale that they ever confirmed."""
    for site in sites:
        luc.wait_up("till", host := SITES[site])
        assert luc.in_guest("till", "cat /version", host) == label
        confirmed = confirmed_sales(luc, site)
        assert any("-first-" in sale for sale in confirmed)
        assert confirmed <= set(luc.in_guest("till", SALES, host).split())


def test_the_office_sets_everything_once(luc):
    office(luc, "cluster create --site hq")
    (luc.home() / "receiver.py").write_text(RECEIVER)
    luc.sh("h1", "systemd-run -u receiver --same-dir python3 receiver.py")
    luc.token = re.search(r"luc_\S+", join(luc, "depot"))[0]
    office(luc, "site tag hq tills")
    luc.sh("h1", "echo http://127.0.0.1:9000 | luc alert add ops --webhook")
    office(luc, "backup target add office /srv/backups --for-sites tag:tills")
    release(luc, "first")


def test_one_file_runs_at_each_site_and_at_one_that_joins_later(luc):
    with timed("three sites ran the first image"):
        office(luc, "run till.luc --detach")
        join(luc, "shop")
        wait_state(luc, "done", *SITES)
    check_tills(luc, "first", *SITES)
    assert office(luc, "--site all ps").count("running") == len(SITES)
    office(luc, "--site tag:tills checkpoint create till")


def test_a_site_without_capacity_is_named_before_anything_changes(luc):
    (luc.home() / "huge.luc").write_text((luc.home() / "till.luc").read_text().replace("384", "3840000"))
    assert "shop" in luc.refused("h1", "apply huge.luc --yes")
    assert luc.client("h1").call(requests.ShowRollout("till")).revision == 1


def test_a_good_image_reaches_all_sites(luc):
    release(luc, "good")
    began_s = time.monotonic()
    print(luc.luc("h1", "apply till.luc --waves 1,100% --yes", timeout_s=ROLLOUT_S))
    luc.rollout_s = time.monotonic() - began_s
    figures.append(f"a good image reached three sites in two waves: {luc.rollout_s:.0f} s")
    check_tills(luc, "good", *SITES)


def test_a_bad_image_stays_in_the_first_wave_and_is_undone_during_a_cut(luc):
    boots = {host: luc.boot_id("till", host) for host in ("h1", "h2")}
    release(luc, "bad", timeout_s=round(0.5 * luc.rollout_s))  # enough for one boot on this machine
    office(luc, "apply till.luc --waves shop,100% --yes --detach")
    wait_state(luc, "applying", "shop")
    luc.bed.router("shop").plug(False)
    wait_state(luc, "failed", "shop")
    with timed("the earlier image was started after the failed check"):
        wait("the rollback", lambda: "rolled back" in luc.luc("h3", "events"))
    luc.bed.router("shop").plug(True)
    check_tills(luc, "good", *SITES)
    assert any("-bad-" in sale for sale in confirmed_sales(luc, "shop"))
    wait("the alert", lambda: luc.sh("h1", "journalctl -u receiver | grep rollout | grep shop"))
    office(luc, "rollout show till")
    assert {host: luc.boot_id("till", host) for host in boots} == boots


def test_a_change_survives_a_power_cut_and_the_loss_of_the_primary(luc):
    release(luc, "fixed")
    luc.in_guest("till", "systemd-run sh -c 'while sleep 0.2; do flock /run/lock sh /till; done'", "h2")
    office(luc, "apply till.luc --waves depot,100% --yes --detach")
    wait_state(luc, "applying", "depot")
    wait("the shutdown", lambda: luc.ps("h2")["till.till"].state != "running")
    for host in ("h2", "h1"):
        luc.machines[host].cut()
    for host, sites in (("h2", ("depot", "shop")), ("h1", ("hq",))):
        luc.machines[host].start()
        luc.machines[host].wait()
        wait("the agent", lambda host=host: luc.luc(host, "rollout ls"))
        wait_state(luc, "done", *sites)
        check_tills(luc, "fixed", *sites)
    luc.sh("h1", f"echo {luc.token} | luc site login")


def test_one_command_undoes_the_change_and_keeps_the_sales(luc):
    print(luc.luc("h1", "rollout undo till --yes", timeout_s=ROLLOUT_S))
    wait_state(luc, "done", *SITES)
    check_tills(luc, "good", *SITES)


def test_a_site_keeps_its_till_without_the_tag(luc):
    office(luc, "site tag shop --remove tills")
    wait_state(luc, "left", "shop")
    check_tills(luc, "good", "shop")


def test_the_office_restores_the_scheduled_backup_of_a_lost_shop(luc):
    office(luc, "backup target add office /srv/backups --for-sites shop --every 1min")
    with timed("the shop's first backup reached the office"):
        wait("the backup", lambda: "till" in luc.luc("h1", "backup ls --target office@shop"), ROLLOUT_S)
    luc.refused("h2", "backup ls --target office@shop")
    sales = confirmed_sales(luc, "shop")
    luc.machines["h3"].cut()
    luc.luc("h1", "backup restore till --target office@shop --as rescued", timeout_s=ROLLOUT_S)
    luc.wait_up("rescued")
    assert sales <= set(luc.in_guest("rescued", SALES).split())
