"""Two stock servers and the witness h3. Each is lost in turn, while a VM with `restart` writes."""

from __future__ import annotations

import re
import time
from contextlib import suppress

import pytest
from test_strangers import line_to_join

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures

VE = """\
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "db"
memory_mib = 96
workload = "tick+blocks"

[reliability]
restart = "on-failure"
"""
VM = "shop.db"


def wait(condition, what):
    def holds():
        with suppress(LucError):
            return condition()

    wait_until(holds, PATIENCE_S, what, poll_s=1.0)


def wait_redundant(servers):
    """Until any one host may be lost."""
    for host in ("h1", "h2"):
        client = servers.client(host)
        wait(lambda it=client, at=host: not it.call(requests.Releases(at))[0].needed, "three voters")
    wait_for_replica(servers)
    wait_for_writes(servers)


def wait_for_replica(servers):
    """A VM without replication is never at risk, so that alone proves no replica."""

    def in_sync():
        disks, row = servers.client("h1").call(requests.Disks(volumes=True)), servers.ps()[VM]
        replicated = any(re.fullmatch(r"replicated to \w+", it.safety) for it in disks if it.vm == VM)
        return replicated and row.state == "running" and not row.at_risk

    wait(in_sync, "a replica in sync")


def wait_for_writes(servers):
    def flushed():
        return sum(servers.observer.ledger.flushed(VM).values())

    for _ in range(3):
        wait(lambda before=flushed(): flushed() > before, "a flushed block")  # noqa: B008


def test_a_machine_without_a_hypervisor_joins_a_pair(servers: Servers) -> None:
    servers.machines["h3"].sh(
        "systemctl mask --now libvirtd.service libvirtd.socket libvirtd-ro.socket libvirtd-admin.socket; "
        "rm /usr/bin/qemu-system-*"
    )
    join = servers.init("h1")
    servers.luc("h2", *join)
    assert "join --witness" in servers.machines["h1"].sh("luc doctor || true")
    assert "h3 is a witness now" in servers.luc("h3", *join, "--witness")
    servers.luc("h1", "image import debian.qcow2 --name mini")
    (servers.machines["h3"].root / "root/shop.luc").write_text(VE)
    servers.watch([VM])
    servers.luc("h3", "run shop.luc")
    wait_redundant(servers)
    listing = servers.luc("h1", "host ls")
    assert "witness" in listing
    figures.extend([listing, servers.machines["h3"].sh("luc doctor || true")])
    assert "h3 is a witness" in servers.refused("h1", "migrate", VM, "h3")
    assert "h3 is a witness" in servers.refused("h3", "cluster invite")
    figures.append(servers.luc("h1", "check --lose 1"))


@pytest.mark.parametrize("turn", ["the VM's host", "its new host", "the witness"])
def test_one_is_lost(servers: Servers, turn: str) -> None:
    observer, boots = servers.observer, servers.boots()
    lost = servers.machines["h3" if turn == "the witness" else servers.where()[VM]]
    cut_s = time.time()
    lost.cut()
    if turn == "the witness":
        wait(lambda: time.time() > cut_s + 20, "the end of any lease from before")
    else:
        wait(lambda: servers.boots() != boots, "a failover")
    wait_for_writes(servers)
    figures.append(f"{turn} ({lost.name}) was lost: no flush for {observer.flush_gap_s(VM, cut_s):.1f} s")
    lost.start()
    lost.wait()
    wait_redundant(servers)
    assert (servers.boots() == boots) == (turn == "the witness")
    assert not [*observer.ran_twice, *observer.ledger.damaged, *observer.ledger.setbacks()]


def test_the_witness_has_no_key_no_data_and_no_backup_work(servers: Servers) -> None:
    h3 = servers.machines["h3"]
    servers.machines["h1"].sh("mkdir /mnt/nas")
    assert "h3" not in servers.luc("h1", "backup target add nas /mnt/nas").split()
    servers.luc("h3", "backup create shop")
    assert not (h3.root / "etc/luc/ca.key").exists()
    assert not h3.sh("find /var/lib/luc -type f -size +1M -not -path '*/etcd/*'")
    assert "Traceback" not in h3.sh("journalctl -u luc-agent -u luc-disks")
    figures.append(h3.sh("ps -o rss,comm -C luc,python,etcd; du -sh /var/lib/luc"))


def test_the_witness_leaves_and_joins_again(servers: Servers) -> None:
    servers.luc("h3", "host drain h3")  # as luc cluster upgrade --reboot does
    servers.luc("h3", "cluster leave --yes")
    servers.luc("h3", *line_to_join(servers), "--witness")
    wait_redundant(servers)


def test_the_last_server_recovers_only_after_the_witness_is_retired(servers: Servers) -> None:
    last = servers.where()[VM]
    (other,) = {"h1", "h2"} - {last}
    servers.machines["h3"].plug(False)
    servers.machines[other].cut()
    assert "--witness-retired" in servers.refused(last, "cluster recover --yes")
    servers.luc("h3", "cluster leave --force --yes")
    servers.luc(last, "cluster recover --yes --witness-retired")
    wait_for_writes(servers)
    servers.luc(last, "host rm h3 --yes")
    assert not [*servers.observer.ran_twice, *servers.observer.ledger.setbacks()]
