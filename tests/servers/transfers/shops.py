"""A head office, a depot, and two shops behind DSL routers, on stock servers: `make test SUITE=shops`.

The tests follow each other on the same machines. The first host of each shop is 192.168.1.2.
Only the head office has an admin's login.
"""

import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest
from loaded_servers import DATA_DISK, booted
from machines import run
from release.upgrade_command import later_package, versions
from two_sites import wait_reaches

from lucos.api import requests
from servers import figures
from sites import join_line, wait

SITES = {"hq": "h1", "depot": "h2", "shop1": "h3", "shop2": "h4"}
SECOND_OF_SHOP1, SPARE = "h5", "h6"
SALES = '[[disk]]\nname = "{name}-sales"\nvm = "db"\nsize_gib = 1\n[backup]\nevery = "6h"\n'
PAIR = """\
[ve]
name = "pair"
image = "mini"
sites = ["shop1", "shop2"]

[network]

[[vm]]
name = "web"

[[vm]]
name = "db"
site = "shop2"
"""
_public_addresses = (f"10.77.0.{number}" for number in count(150))


@pytest.fixture(scope="module")
def luc(bed, pytestconfig):
    bed.hide("shop1", SITES["shop1"], SECOND_OF_SHOP1)
    bed.hide("shop2", SITES["shop2"])
    bed.hide("spare", SPARE)
    with booted(bed, 6, pytestconfig) as servers:
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc, request):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(luc.logs())


@contextmanager
def timed(what):
    began_s = time.monotonic()
    yield
    figures.append(f"{what}: {time.monotonic() - began_s:.0f} s")


def office(luc, line):
    print(f"hq# luc {line}\n{(said := luc.luc('h1', line))}")
    return said


def homes(luc, ve):
    """The sites that have a record of the VE."""
    return [site for site, host in SITES.items() if ve in names_at(luc, host)]


def names_at(luc, host):
    return {row.name for row in luc.client(host).call(requests.Ves())}


def wait_copied(luc, ve):
    """Wait for a standby copy that is newer than this call."""

    def is_newer():
        waited_s = time.monotonic() - began_s
        age = re.search(r"standby.*?(?<!min) (\d+) s old", luc.luc("h1", "info", ve))
        return age and int(age[1]) + 1 < waited_s

    began_s = time.monotonic()
    wait(f"a new copy of {ve}", is_newer)


def wait_shops_connected(luc):
    for site, vm, other in (("shop1", "web", "db"), ("shop2", "db", "web")):
        ping = f"ping -c 1 -W 2 -s 3000 {other}"
        wait(f"a ping from {vm}", lambda at=(f"pair.{vm}", ping, SITES[site]): luc.in_guest(*at))


def test_shops_join_with_nothing_open_on_their_routers(luc):
    luc.create(options="--site hq")
    for site in ("depot", "shop1", "shop2"):
        with timed(f"{site} joined"):
            luc.join(SITES[site], f"--site {site} --autonomous")
    luc.luc(SECOND_OF_SHOP1, "cluster", join_line(luc, SITES["shop1"]), "--site shop1")
    for host in (*SITES.values(), SECOND_OF_SHOP1):
        wait_reaches(luc, host, *SITES)
    office(luc, "site ls")


def test_a_running_ve_moves_whole_to_a_shop(luc):
    office(luc, "backup target add nas /srv/backups")
    office(luc, "--site shop2 backup target add usb /srv/backups")
    luc.run("till", more=SALES.format(name="till"))
    luc.old = luc.fill("till", 4, DATA_DISK)
    office(luc, "checkpoint create till --note at-the-office")
    office(luc, "backup create till --note at-the-office")
    luc.new, boot = luc.fill("till", 4, DATA_DISK), luc.boot_id("till")
    with timed("a running VE moved to a shop"):
        office(luc, "migrate till shop2")
    assert (homes(luc, "till"), luc.boot_id("till")) == (["shop2"], boot)
    luc.check("till", luc.new)
    assert "at-the-office" in office(luc, "backup ls till")


def test_the_office_operates_it_by_its_name(luc):
    for line in (
        "checkpoint create till",
        "backup create till",
        "suspend till",
        "resume till",
        "disk snapshot till-sales",
        "disk resize till-sales 2",
        "set till --memory 128m --reboot --yes",
        "clone till training",
    ):
        office(luc, line)
    luc.check("training", luc.new)
    for line in ("stop training", "rename training exam", "rm shop2/exam --yes"):
        office(luc, line)


def test_the_office_opens_its_console(luc):
    office(luc, "load till tick")
    assert "tick" in luc.machines["h1"].sh("luc console till | grep -i -m 1 tick").lower()
    office(luc, "load till idle")


def test_a_shop_operates_it_without_its_line(luc):
    luc.bed.router("shop2").plug(False)
    for line in ("stop till", "start till", "checkpoint create till"):
        luc.luc(SITES["shop2"], line)
    luc.check("till", luc.new, SITES["shop2"])
    luc.bed.router("shop2").plug(True)
    wait_reaches(luc, "h1", *SITES)


def test_it_moves_between_shops_running_and_stopped(luc):
    boot = luc.boot_id("till")
    with timed("a running VE moved between two shops, with a reconnect"), ThreadPoolExecutor() as threads:
        move = threads.submit(office, luc, f"migrate till shop1/{SECOND_OF_SHOP1}")
        wait("the transfer", lambda: "h4 -> shop1" in luc.luc(SITES["shop2"], "events"))
        luc.bed.router("shop2").readdress(next(_public_addresses))
        move.result()
    assert (homes(luc, "till"), luc.boot_id("till")) == (["shop1"], boot)
    assert luc.host_of("till", SITES["shop1"]) == SECOND_OF_SHOP1
    office(luc, "stop till")
    with timed("the stopped VE moved back"):
        office(luc, "migrate till shop2")
    assert homes(luc, "till") == ["shop2"]
    office(luc, "start till")
    luc.check("till", luc.new)


def test_its_first_checkpoint_has_come_along(luc):
    number = re.search(r"till +(\d+) .*at-the-office", office(luc, "checkpoint ls till"))[1]
    office(luc, f"checkpoint restore till --checkpoint {number} --yes")
    luc.check("till", luc.old)


def test_a_paused_vm_moves_with_its_cd_and_its_pending_change(luc):
    (menu := luc.home() / "menu").write_text("soup")
    run("xorrisofs", "-quiet", "-o", luc.home() / "menu.iso", menu)
    office(luc, "image import menu.iso --name card")
    luc.run("kiosk", more='cdrom = "card"')
    boot = luc.boot_id("kiosk")
    for line in ("set kiosk --cpus 2 --yes", "pause kiosk", "migrate kiosk depot"):
        office(luc, line)
    assert luc.ps(SITES["depot"])["kiosk.db"].state == "paused"
    office(luc, "resume kiosk")
    assert luc.boot_id("kiosk") == boot
    assert "card" in luc.sh(SITES["depot"], "virsh dumpxml kiosk.db | grep -A 4 cdrom")
    for line in ("stop kiosk", "start kiosk"):
        office(luc, line)
    assert luc.sh(SITES["depot"], "virsh vcpucount kiosk.db --active").strip() == "2"
    office(luc, "rm depot/kiosk --yes")


def test_a_shop_pulls_an_image_from_the_other_shop(luc):
    data = luc.write_file(SITES["shop1"], "menu.raw", 32)
    luc.luc(SITES["shop1"], "image import menu.raw --name menu")
    with timed("32 MiB went from shop to shop"):
        office(luc, "--site shop2 image pull menu --from shop1")
    luc.check_image("menu", data, SITES["shop2"])


def test_a_network_spans_both_shops(luc):
    (luc.home() / "pair.luc").write_text(PAIR)
    office(luc, "run pair.luc")
    wait_shops_connected(luc)


@pytest.mark.parametrize("fault", ["got a new address", "forgot its NAT table"])
@pytest.mark.parametrize("shop", ["shop1", "shop2"])
def test_all_continues_after_a_router(luc, shop, fault):
    router = luc.bed.router(shop)
    with timed(f"all was connected after the router of {shop} {fault}"):
        if fault == "got a new address":
            router.readdress(next(_public_addresses))
        else:
            router.forget()
        wait_shops_connected(luc)
        for vm in ("pair.web", "pair.db"):
            luc.wait_up(vm)


@pytest.mark.parametrize("relay", ["hq", "depot"])
def test_shops_reach_each_other_without_a_relay(luc, relay):
    machine = luc.machines[SITES[relay]]
    with timed(f"the shops were connected after the loss of {relay}"):
        machine.cut()
        wait_shops_connected(luc)
    wait_reaches(luc, SITES["shop1"], *SITES.keys() - {relay})
    machine.start()
    machine.wait()
    wait("the login", lambda: luc.sh("h1", f"echo {luc.token} | luc site login; echo done"))
    for host in SITES.values():
        wait_reaches(luc, host, *SITES)


def test_a_shop_keeps_a_standby_copy_in_the_other_shop(luc):
    office(luc, "rm pair --yes")
    file = luc.describe("stock", ve='durability = "every 1 min to shop1"')
    office(luc, f"--site shop2 run {file}")
    luc.wait_up("stock")
    luc.stock = luc.fill("stock", 4)
    wait_copied(luc, "stock")
    assert "shop2" in luc.refused("h1", "site recover shop2 --yes")


def test_the_office_recovers_a_lost_shop_in_the_other_shop(luc):
    luc.machines[SITES["shop2"]].cut()
    with timed("a lost shop's VE was recovered"):
        wait("the recovery", lambda: office(luc, "site recover shop2 --yes"))
    luc.check("stock", luc.stock)
    luc.stock = luc.fill("stock", 4)
    wait_copied(luc, "stock")


def test_a_new_server_replaces_the_lost_one(luc):
    command = luc.machines["h1"].command("luc", "site", "replace", "shop2", "--yes")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as replace:
        try:
            luc.sh(SPARE, next(line for line in replace.stdout if "--autonomous" in line))
            said = replace.communicate(timeout=900.0)[0]
        finally:
            replace.kill()
    assert (replace.returncode, "left out" in said) == (0, False), said
    assert luc.host_of("stock", SPARE) == SPARE
    luc.check("stock", luc.stock)


def test_the_lost_server_returns_and_runs_no_vm(luc):
    old = luc.machines[SITES["shop2"]]
    old.start()
    old.wait()
    wait(
        "stopped VEs",
        lambda: (
            re.findall(r"(?m)^(?:till|stock) +(\w+)", luc.luc(old.name, "ve ls --local")) == ["stopped"] * 2
        ),
    )
    assert not old.sh("virsh list --name").split()
    old.cut()


def test_the_office_upgrades_the_shops(luc):
    del luc.machines[SITES["shop2"]]
    boot, version = luc.boot_id("stock"), later_package(luc, luc.bed.folder, "next")
    with timed("four sites were upgraded"):
        luc.luc("h1", "cluster upgrade next.deb", timeout_s=1800.0)
    assert versions(luc) == [version] * 5
    assert luc.boot_id("stock") == boot
