"""Pending changes arrive in a real guest, and not before its reboot."""

from __future__ import annotations

import pytest
from guest_lab import GuestLab

pytestmark = [pytest.mark.lab, pytest.mark.usefixtures("mini")]


def test_memory_cpus_and_a_network_arrive_with_the_reboot(lab: GuestLab) -> None:
    def seen() -> tuple[int, int, str]:
        line = "grep MemTotal /proc/meminfo; grep -c ^proc /proc/cpuinfo; cat /proc/sys/kernel/random/boot_id"
        _, memory_kib, _, cpus, boot = lab.sh(line).split()
        return int(memory_kib) >> 10, int(cpus), boot

    def apply(old: str, new: str) -> str:
        lab.file.write_text(lab.file.read_text().replace(old, new))
        return lab.luc("apply", str(lab.file), "--yes")

    lab.run(image="mini")
    before = seen()
    lab.sh("echo kept >/disk/note; sync")
    assert "pending" not in lab.luc("ps")
    assert "96 -> 192 (needs a reboot" in apply("memory_mib = 96", "memory_mib = 192")
    lab.move()
    lab.luc("suspend", lab.ve)
    print(apply('"mini"', '"mini"\ncpu = 2\n[[publish]]\nport = 7017\nto = "web:7"'))
    lab.luc("resume", lab.ve)
    lab.elsewhere("suspend", "resume")
    assert seen() == before
    for command in ("ps", "info"):
        assert "memory_mib 96 -> 192" in lab.luc(command, lab.ve)

    print(lab.luc("ps"), lab.luc("reboot", lab.ve), before, after := seen())
    assert after[0] > before[0] + 80
    assert after[1] == 2
    assert lab.sh("cat /disk/note") == "kept"
    assert "inet 10." in lab.sh("ip addr")
    assert "pending" not in lab.luc("ps")
    assert "nothing to do" in lab.luc("plan", str(lab.file))
