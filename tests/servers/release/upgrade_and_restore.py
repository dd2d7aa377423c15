"""A cluster of the last release is backed up, upgraded, lost and restored: `make test-release`.

The tests follow each other on the same machines.
"""

import json
import re
import shutil
from contextlib import closing

import pytest
from upgrade import VE, boot, check_nothing_is_lost, move, previous_package, wait_flushed
from upgrade_command import versions

from backups import LONG_S, NAS, SHOP, home, read, sh, wait_for_backups, wait_for_data, write
from lucos.lab.processes import wait_until
from servers import Servers
from support.stock_debian import newest_package, run, with_package

RELEASE = "bd5fe081"
SAFE = VE.format(name="safe", ve='durability = "replicated"', more='[reliability]\nrestart = "on-failure"')


@pytest.fixture(scope="module")
def luc(bed):
    servers = Servers(bed, bed.up(3, with_package(previous_package(RELEASE))))
    servers.set_up()
    servers.watch(["safe.vm"])
    with closing(servers.observer):
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc, request):
    yield
    if request.session.testsfailed:
        for machine in luc.machines.values():
            print(machine.sh("luc ps; luc doctor; journalctl -u luc-agent -u luc-disks -n 30"))


def test_the_last_release_runs_guests_and_backs_them_up(luc):
    (home(luc) / "shop.luc").write_text(SHOP)
    (home(luc) / "safe.luc").write_text(SAFE)
    sh(luc, "h1", "luc run shop.luc")
    boot(luc, "h1", "run safe.luc", "safe")
    write(luc, "old")
    sh(luc, "h1", f"mkdir /mnt/nas; luc backup target add nas {NAS} >key; luc web enable")
    wait_for_backups(luc, "nas")


def test_two_releases_migrate_and_back_up_together(luc):
    boots = luc.boots()
    shutil.copy(newest_package(), home(luc) / "new.deb")
    sh(luc, "h1", "apt-get install -qqy --no-install-recommends ./new.deb")
    luc.wait_calm()
    for host in ("h2", "h1", "h3"):
        move(luc, host, "safe")
    write(luc, "mixed")
    sh(luc, "h1", "luc backup run shop")
    assert luc.boots() == boots
    check_nothing_is_lost(luc)


def test_luc_upgrade_reaches_the_other_hosts_and_no_guest_reboots(luc):
    boots = luc.boots()
    assert "all hosts run luc" in sh(luc, "h1", "luc upgrade new.deb")
    assert versions(luc) == [run("dpkg-deb", "-f", newest_package(), "Version").strip()] * 3
    wait_flushed(luc, "safe")
    assert luc.boots() == boots
    check_nothing_is_lost(luc)
    wait_until(lambda: luc.troubles("h1") <= {"kvm", "clock"}, LONG_S, "a healthy cluster", poll_s=2.0)


def test_a_backup_of_the_last_release_is_restored(luc):
    first, *_ = json.loads(luc.machines["h3"].sh("luc backup ls shop -o json"))
    sh(luc, "h2", f"luc backup restore shop --backup {first['id']} --as old")
    assert read(luc, "old.db") == ["old", "old-orders"]
    sh(luc, "h1", "luc rm old --yes")


def test_all_servers_are_lost_and_new_ones_restore_the_latest_backup(luc, tmp_path):
    write(luc, "new")
    sh(luc, "h1", "luc backup run shop; luc backup run --luc")
    key = (home(luc) / "key").read_text()
    for machine in luc.machines.values():
        machine.cut()
    shutil.move(luc.machines["h1"].root / "mnt/nas", tmp_path / "drive")
    luc.observer.close()
    for machine in luc.machines.values():
        machine.remove()
        shutil.rmtree(machine.root.parent)
    luc.bed.up(3, with_package(newest_package()))
    shutil.move(tmp_path / "drive", luc.machines["h1"].root / "mnt/nas")
    (home(luc) / "key").write_text(key)

    said = sh(luc, "h1", f"luc init --from-backup {NAS} --key-file key")
    for host in ("h2", "h3"):
        sh(luc, host, re.findall(r"^ *(luc join .*)", said, re.MULTILINE)[0])
    sh(luc, "h1", "luc backup restore shop")
    assert read(luc, "shop.db") == ["new", "new-orders"]
    wait_for_data(luc)
    sh(luc, "h1", "luc image verify")
