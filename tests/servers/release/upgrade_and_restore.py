"""A cluster of the last release is backed up, upgraded, lost and restored: `make test-release`.

The tests follow each other on the same machines. `UPGRADE_FROM=0.3.0` upgrades that release offline.
"""

import json
import re
import shutil
from contextlib import closing

import pytest
from upgrade import VE, boot, check_nothing_is_lost, move, previous_package, upgrade_offline, wait_flushed
from upgrade_command import versions

from backups import LONG_S, NAS, SHOP, guest, home, read, sh, wait_for_backups, wait_for_data, write
from lucos.lab.processes import wait_until
from servers import Servers
from support.machines.releases import LAST_RELEASE, UPGRADE_FROM
from support.stock_debian import newest_package, run, with_package

SAFE = VE.format(name="safe", ve='durability = "replicated"', more='[reliability]\nrestart = "on-failure"')
STILL = SAFE.replace("safe", "still")
"""It does not migrate during the upgrade, so its disk remains that of the last release."""
COLD = VE.format(name="cold", ve="", more="")
DIGEST = "dd if=/dev/vda bs=1M skip=48 count=4 iflag=direct 2>/dev/null | busybox md5sum"
digests: dict[str, list[str]] = {}


@pytest.fixture(scope="module")
def luc(bed):
    servers = Servers(bed, bed.up(3, with_package(previous_package(UPGRADE_FROM))))
    servers.set_up()
    servers.watch(["safe.vm", "still.vm"])
    with closing(servers.observer):
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc, request):
    yield
    if request.session.testsfailed:
        for machine in (each for each in luc.machines.values() if each.init):
            print(machine.sh("luc ps; luc disk ls; luc doctor; journalctl -u luc-agent -u luc-disks -n 30"))


def scribble(luc, vm, blocks):
    """Overwrite so many 4 KiB blocks of the range of `DIGEST`, and return that."""
    fill = f"dd if=/dev/urandom of=/dev/vda bs=4k seek=12288 count={blocks} conv=fsync 2>/dev/null"
    return guest(luc, vm, f"{fill}; {DIGEST}")


def wait_for_replicas(luc, count):
    def in_sync():
        return len(re.findall(r"\.vm .*replicated to", luc.luc("h1", "disk ls"))) == count

    wait_until(in_sync, LONG_S, "replicas in sync", poll_s=1.0)


def test_the_last_release_runs_guests_and_backs_them_up(luc):
    for name, text in {"shop": SHOP, "safe": SAFE, "still": STILL, "cold": COLD}.items():
        (home(luc) / f"{name}.luc").write_text(text)
    sh(luc, "h1", "luc run shop.luc; luc run still.luc; luc run cold.luc")
    boot(luc, "h1", "run safe.luc", "safe")
    for vm, host in {"still.vm": "h2", "shop.db": "h3"}.items():
        if luc.where()[vm] != host:
            sh(luc, "h1", f"luc migrate {vm} {host}")
    write(luc, "old")
    digests["stopped"] = scribble(luc, "cold.vm", 1000)
    digests["checkpoint"] = scribble(luc, "still.vm", 1000)
    sh(luc, "h1", "luc stop cold; luc checkpoint still --note old")
    digests["running"] = scribble(luc, "still.vm", 500)
    sh(luc, "h1", f"mkdir /mnt/nas; luc backup target add nas {NAS} >key; luc web enable")
    wait_for_backups(luc, "nas")


def upgrade_rolling(luc):
    """Two releases migrate and back up together. Then the other hosts follow, and no guest reboots."""
    boots = luc.boots()
    shutil.copy(newest_package(), home(luc) / "new.deb")
    sh(luc, "h1", "apt-get install -qqy --no-install-recommends ./new.deb")
    assert not (luc.machines["h1"].root / "opt/luc/src/lucos/images/fuse").exists()
    luc.wait_calm()
    for host in ("h2", "h1", "h3"):
        move(luc, host, "safe")
    write(luc, "mixed")
    sh(luc, "h1", "luc backup run shop")
    assert luc.boots() == boots
    check_nothing_is_lost(luc)

    assert "all hosts run luc" in sh(luc, "h1", "luc upgrade new.deb")
    wait_flushed(luc, "safe")
    assert luc.boots() == boots


def test_all_hosts_are_upgraded_and_no_block_is_lost(luc):
    if UPGRADE_FROM == LAST_RELEASE:
        upgrade_rolling(luc)
    else:
        upgrade_offline(luc, "shop", "safe", "still")
        sh(luc, "h1", "luc start shop; luc start still")
        boot(luc, "h1", "start safe", "safe")
    assert versions(luc) == [run("dpkg-deb", "-f", newest_package(), "Version").strip()] * 3
    check_nothing_is_lost(luc)
    wait_until(lambda: luc.troubles("h1") <= {"kvm", "clock"}, LONG_S, "a healthy cluster", poll_s=2.0)


def test_the_compiled_core_serves_the_running_guests(luc):
    assert guest(luc, "still.vm", DIGEST) == digests["running"]
    files = "for maps in $(grep -ls /opt/luc/.*/core-.*so /proc/*/maps); do ls -l ${maps%maps}fd; done; true"
    assert "[io_uring]" in luc.machines[luc.where()["still.vm"]].sh(files)


def test_a_backup_and_a_stopped_disk_of_the_last_release_boot(luc):
    first, *_ = json.loads(luc.machines["h3"].sh("luc backup ls shop -o json"))
    sh(luc, "h2", f"luc start cold; luc backup restore shop --backup {first['id']} --as old")
    assert read(luc, "old.db") == ["old", "old-orders"]
    assert guest(luc, "cold.vm", DIGEST) == digests["stopped"]
    sh(luc, "h1", "luc rm old --yes; luc rm cold --yes")


def test_backups_are_incremental_and_bypass_the_image_store(luc):
    scribble(luc, "shop.db", 1000)
    sh(luc, "h1", "luc backup run shop")
    digests["backup"] = scribble(luc, "shop.db", 3)
    write(luc, "new")
    sh(luc, "h1", "luc backup run shop; luc backup run --luc")
    *_, large, small = json.loads(luc.machines["h3"].sh("luc backup ls shop -o json"))
    assert small["sent_bytes"] < large["sent_bytes"] / 4
    full_reads = sh(luc, "h1", "journalctl -u luc-disks").count("the backup reads all of shop.db")
    assert full_reads == (1 if UPGRADE_FROM == "0.3.0" else 0), "only 0.3.0 tracks no changes"
    (disk,) = (it for it in json.loads(sh(luc, "h1", "luc disk ls -o json")) if it["name"] == "shop.db")
    assert disk["unsaved_mib"] >= 3.9


def test_a_sealed_checkpoint_and_one_of_the_last_release_are_restored(luc):
    wait_for_replicas(luc, 2)
    digests["seal"] = scribble(luc, "still.vm", 100)
    assert "@seal-" not in sh(luc, "h1", "luc checkpoint create still")
    assert "+seal" in sh(luc, "h1", "luc image ls --all")
    scribble(luc, "still.vm", 10)
    for number, name in ((2, "seal"), (1, "checkpoint")):
        sh(luc, "h1", f"luc checkpoint restore still --checkpoint {number} --yes")
        assert guest(luc, "still.vm", DIGEST) == digests[name]


def test_all_servers_are_lost_and_new_ones_restore_the_latest_backup(luc, tmp_path):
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
    assert guest(luc, "shop.db", DIGEST) == digests["backup"]
    wait_for_data(luc)
    sh(luc, "h1", "luc image verify")
