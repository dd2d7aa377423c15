"""Dedicated cores, huge pages and NUMA nodes with mini guests. The machine needs two cores."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from guest_lab import BOOT_S, GuestLab

from lucos.api import Client, requests
from lucos.lab.host import guest_pids
from lucos.lab.processes import wait_until
from lucos.lab.record import read_record

pytestmark = [pytest.mark.lab, pytest.mark.usefixtures("mini")]

POOL = Path("/sys/kernel/mm/hugepages/hugepages-2048kB")
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture
def huge_pages(two_hosts: GuestLab) -> Iterator[None]:
    def hosts_have_sampled() -> bool:
        hosts = Client(two_hosts.environment["LUC_SOCKET"]).call(requests.Nodes())
        return all(host.memory_others_mib >= 2 * (before + 128) for host in hosts)

    before = int((POOL / "nr_hugepages").read_text())
    try:
        (POOL / "nr_hugepages").write_text(str(before + 128))
        wait_until(hosts_have_sampled, BOOT_S, "the huge pages on both hosts")
        yield
    finally:
        (POOL / "nr_hugepages").write_text(str(before))


def vcpu_affinity(lab: GuestLab, ve: str) -> set[int]:
    """What the kernel says of the VM's first vCPU."""
    pids = (pid for host in read_record(lab.name).hosts for pid in guest_pids(host))
    pid = next(pid for pid in pids if f"guest={ve}.web" in Path(f"/proc/{pid}/cmdline").read_text())
    names = Path(f"/proc/{pid}/task").glob("*/comm")
    return os.sched_getaffinity(next(int(it.parent.name) for it in names if "CPU 0" in it.read_text()))


def test_a_dedicated_core_follows_its_vm_and_others_keep_off(lab: GuestLab) -> None:
    lab.run(image="mini")
    plain = lab.ve
    everywhere = vcpu_affinity(lab, plain)

    def is_settled() -> bool:
        counts = [len(guest_pids(host)) for host in read_record(lab.name).hosts]
        if sum(counts) != 2:  # the drain is moving the other VM
            return False
        own, others = vcpu_affinity(lab, lab.ve), vcpu_affinity(lab, plain)
        pinned = len(own) == 1 and f"cpuset='{min(own)}'" in lab.virsh("dumpxml")
        return pinned and (own.isdisjoint(others) if 2 in counts else others == everywhere)

    try:
        lab.run(image="mini", dedicated_cores=True)
        assert is_settled()
        for step in (lab.move, lambda: lab.elsewhere("suspend", "resume")):
            step()
            wait_until(is_settled, BOOT_S, "the pinning", poll_s=1.0)
        lab.file.write_text(lab.file.read_text().replace(lab.ve, "vast") + "cpu = 255\n")
        refusal = lab.attempt("run", str(lab.file)).stderr
        assert "dedicated cores" in refusal, refusal
    finally:
        lab.luc("rm", "-y", plain)


@pytest.mark.usefixtures("huge_pages")
def test_a_guest_with_two_nodes_keeps_its_huge_pages(lab: GuestLab) -> None:
    def used_pages() -> int:
        return free_pages - int((POOL / "free_hugepages").read_text())

    free_pages = int((POOL / "free_hugepages").read_text())
    lab.run(image="mini", cpu=2, memory_mib=128, huge_pages="2M", numa_nodes=2)
    assert lab.sh("cat /sys/devices/system/node/node*/cpulist").split() == ["0", "1"]
    boot = lab.sh(BOOT_ID)
    lab.move()
    wait_until(lambda: used_pages() == 64, BOOT_S, "the source's pages")
    lab.luc("suspend", lab.ve)
    wait_until(lambda: used_pages() == 0, BOOT_S, "the return of all pages")
    lab.luc("resume", lab.ve)
    assert (lab.sh(BOOT_ID), used_pages()) == (boot, 64)
