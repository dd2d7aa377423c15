"""Servers with Debian 12 and 13 become one LUC: `make test-servers-mixed`. h1 and h2 have 12, h3 has 13."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from machines import Bed

from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers
from support.stock_debian import newest_package, with_package


@pytest.fixture(scope="module")
def mixed(bed: Bed, guest_disk: Path) -> Servers:
    bed.up(2, with_package(newest_package(), 12))
    machines = bed.up(3, with_package(newest_package(), 13))
    shutil.copy(guest_disk, machines[0].root / "root")
    return Servers(bed, machines)


def test_debian_12_is_refused_by_a_cluster_of_one_with_13_and_the_way_out_works(mixed: Servers) -> None:
    said = " ".join(mixed.refused("h1", *mixed.init("h3")).split())
    assert "h1 has etcd 3.4, which cannot join the registry's etcd 3.5" in said
    assert "luc cluster leave on its hosts, luc cluster create on h1, then luc cluster join on them" in said
    mixed.luc("h3", "leave", "--yes")
    join = mixed.init("h1")
    for name in ("h3", "h2"):
        mixed.luc(name, *join)
    wait_until(lambda: mixed.troubles("h3") <= {"kvm", "clock"}, PATIENCE_S, "a registry on three hosts")


def test_a_vm_moves_between_the_releases(mixed: Servers) -> None:
    mixed.luc("h1", "image", "import", "debian.qcow2", "--name", "debian")
    mixed.luc("h1", "launch", "debian", "one", "--memory", "128m", "--publish", "7")
    for name in ("h3", "h1", "h3"):
        if mixed.where()["one.one"] != name:
            mixed.luc("h1", "migrate", "one.one", name)
        wait_until(lambda: mixed.echoes(mixed.machines["h2"].address, 7), PATIENCE_S, f"an echo from {name}")


def test_two_boards_with_one_uuid_are_found_and_repaired(mixed: Servers) -> None:
    setting = 'host_uuid = "03000200-0400-0500-0006-000700080009"'
    for name in ("h1", "h2"):
        mixed.machines[name].sh(f"echo '{setting}' >>/etc/libvirt/libvirtd.conf; systemctl restart libvirtd")
    found = json.loads(mixed.machines["h1"].sh("luc doctor -o json || true"))
    (twin,) = [finding for finding in found if finding["check"] == "board"]
    mixed.machines[twin["node"]].sh(twin["fix"])
    assert "board" not in mixed.troubles("h1")


def test_the_registry_survives_the_loss_of_its_first_host(mixed: Servers) -> None:
    mixed.machines["h1"].cut()

    def changes() -> bool:
        return "done" in mixed.machines["h3"].sh("luc stop one >/dev/null 2>&1 && echo done || true", 700.0)

    wait_until(changes, PATIENCE_S, "a change of a VE")
