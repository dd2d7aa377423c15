"""docs/how-to/backups.md: its example with a real guest, and the way back when the cluster is lost."""

import json
import os
from pathlib import Path

import pytest
from reader import save, sh

from lucos.lab.processes import wait_until

PAGE = "how-to/backups.md"
DISK = f"orders{os.getpid()}"
"""The labs of a machine share its store, in which an earlier one may have left a disk."""


def write(vm, text):
    sh(f"luc exec {vm} 'echo {text} >/disk/note; echo {text}-orders >/dev/vdb; sync'")


def read(vm):
    line = "cat /disk/note /sys/block/vdb/serial; echo; head -n1 /dev/vdb"
    return sh(f"luc exec {vm} '{line}'").split()


def on(host, line):
    return sh(f"echo '{line}' | luc lab shell {host}")


def delete_all(ves, disks):
    sh(f"set -e; for ve in {ves}; do luc rm $ve --yes; done")
    sh(f"set -e; for disk in {disks}; do luc disk rm $disk --yes; done; luc disk purge --yes")


def wait_for(vm):
    sh(f"for n in $(seq 120); do luc exec {vm} true 2>/dev/null && exit; sleep 1; done; exit 1")


@pytest.mark.lab
@pytest.mark.usefixtures("lab_name")
def test_a_guest_comes_back_with_its_data():
    nas = Path("nas").absolute()
    save(PAGE, "toml ve", "[backup]", "shop.luc")
    Path("shop.luc").write_text(Path("shop.luc").read_text().replace("orders", DISK))
    sh("luc lab up --nodes 2")
    sh("luc run shop.luc")
    assert "the cluster has no target" in sh("luc ps")
    wait_for("shop.db")
    write("shop.db", "first")
    sh(f"luc backup target add nas {nas} >key")
    sh("for n in $(seq 120); do luc backup ls shop 2>/dev/null && exit; sleep 1; done; exit 1")

    write("shop.db", "second")
    sh('luc backup run shop --note "before the upgrade"')
    write("shop.db", "third")
    first, second = json.loads(sh("luc backup ls shop -o json"))
    assert second["sent_bytes"] < first["sent_bytes"]
    assert not json.loads(sh("luc checkpoints shop -o json"))
    assert "exists already" in sh("luc backup restore shop", 2)
    sh("luc backup restore shop --as shop-test")
    wait_for("shop-test.db")
    assert read("shop-test.db") == ["second", DISK, "second-orders"]
    assert read("shop.db") == ["third", DISK, "third-orders"]

    disks = sh("luc disk ls --set-aside")
    assert "its guest answers" in sh("luc backup verify shop --boot")
    assert "verify" not in sh("luc ps -a; luc disk ls")
    assert sh("luc disk ls --set-aside") == disks
    told = sh("luc events; luc operation ls -o json; luc backup target ls -o json; luc backup schedule ls")
    assert Path("key").read_text().strip() not in told
    wait_until(lambda: "shop" not in sh("luc doctor | grep backups"), 120.0, "the restore's end", 2.0)

    # A host that lacks the share has another do its work, and restored VMs wait for their data.
    on("h2", f"mount -t tmpfs none {nas}")
    assert second["id"] in on("h2", "luc backup ls")
    sh("luc rm shop-test --yes")
    assert "h2 cannot read nas" in on("h2", "luc backup restore shop --as far --no-network")
    wait_for("far.db")
    assert read("far.db") == ["second", DISK, "second-orders"]

    delete_all("shop far", f"{DISK} {DISK}-2 {DISK}-3")
    sh("luc lab down")
    sh(f"luc backup export {DISK} orders.raw --target {nas} --key-file key")
    with Path("orders.raw").open("rb") as disk:
        assert disk.readline() == b"second-orders\n"
    sh("luc lab up --nodes 1")
    assert "has backups already" in sh(f"luc backup target add nas {nas}", 2)
    sh(f"luc backup target add nas {nas} --key-file key")
    sh(f"luc backup restore shop --backup {first['id']}")
    wait_for("shop.db")
    assert read("shop.db") == ["first", DISK, "first-orders"]
    sh("luc apply shop.luc --yes")
    delete_all("shop", DISK)


@pytest.mark.lab
@pytest.mark.slow
@pytest.mark.usefixtures("lab_name")
def test_backups_follow_a_replicated_guest_and_store_nothing():
    def back_up(text):
        """Returns the host that has uploaded the backup."""
        on("h1", "luc backup create shop")
        sh(f"luc backup export {DISK} {text}.raw --target {nas} --key-file key")
        with Path(f"{text}.raw").open("rb") as disk:
            assert disk.readline(100) == f"{text}-orders\n".encode()
        return json.loads(sh("luc backup ls shop -o json"))[-1]["host"]

    nas = Path("nas").absolute()
    save(PAGE, "toml ve", "[backup]", "shop.luc")
    text = Path("shop.luc").read_text().replace("orders", DISK).partition("[backup]")[0]
    Path("shop.luc").write_text(text.replace("[ve]", '[ve]\ndurability = "replicated"'))
    sh("luc lab up --hosts 2 --sites 2 --scheduler none")
    sh(f"luc backup target add nas {nas} >key; luc run shop.luc")
    wait_for("shop.db")
    for host in ("h1", "h2"):
        if json.loads(sh("luc ps -o json"))[0]["node"] != host:
            sh(f"luc migrate shop.db {host}")
        write("shop.db", host)
        assert back_up(host) == host, "each site uploads its own disks"

    on("h2", f"mount -t tmpfs none {nas}")
    write("shop.db", "stopped")
    sh("luc stop shop")
    assert back_up("stopped") == "h1"
    copy = f"copy{os.getpid()}"
    sh(f"luc start shop && luc backup restore shop --as {copy} && luc start {copy}")
    wait_for(f"{copy}.db")
    assert read(f"{copy}.db") == ["stopped", DISK, "stopped-orders"]
    sh(f"luc image export {DISK}+disk stored.raw && cmp -n 4096 stored.raw /dev/zero")
    delete_all(f"shop {copy}", f"{DISK} {DISK}-2")
