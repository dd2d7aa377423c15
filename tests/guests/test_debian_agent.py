"""Debian's qemu-guest-agent: slow to freeze, with requests switched off, stopped, and in a hung guest."""

from __future__ import annotations

import pytest
from debian_disk import quick_disks
from guest_lab import BOOT_S, GuestLab

from lucos.lab.processes import wait_until
from lucos.resources.host.guest_heartbeat import AGENT_SILENCE_MIN_S, NO_AGENT

pytestmark = pytest.mark.lab

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
AGENT = "qemu-ga --path /dev/vport*p2"


def instead_of_agent(lab: GuestLab, line: str) -> None:
    """End the guest's agent, and run the line."""
    script = f"sleep 5; kill $(pidof qemu-ga); sleep 2; {line}"
    lab.sh(f"setsid sh -c '{script}' >/dev/null 2>&1 &")


def test_a_slow_freeze_and_requests_that_are_switched_off(lab: GuestLab) -> None:
    lab.run(image=lab.image(quick_disks() / "bios"), memory_mib=256)
    lab.sh("printf '#!/bin/sh\\n[ $1 = thaw ] || sleep 25\\necho $1 >>/run/steps\\n' >/hook; chmod +x /hook")
    instead_of_agent(lab, f": >/run/steps; {AGENT} -F/hook")
    wait_until(lambda: not lab.attempt("exec", lab.ve, "ls /run/steps").returncode, BOOT_S, "the agent")
    assert "not frozen" not in lab.luc("checkpoint", lab.ve)
    assert lab.sh("echo written >/note && sync && cat /run/steps").split() == ["freeze", "thaw"]

    instead_of_agent(lab, f"{AGENT} -b guest-exec,guest-exec-status,guest-file-open,guest-fsfreeze-freeze")
    cure = "/etc/sysconfig/qemu-ga"
    wait_until(lambda: cure in lab.attempt("exec", lab.ve, "true").stderr, BOOT_S, "the refusal")
    print(said := lab.attempt("cp", __file__, f"{lab.ve}:/root").stderr)
    assert cure in said
    for target in (lab.ve, f"{lab.ve}.web"):
        print(said := lab.luc("checkpoint", target))
        assert "not frozen" in said
    assert "not frozen: its guest's agent says" in lab.luc("events")


def test_a_guest_is_ended_when_it_hangs_and_not_when_its_agent_stops(lab: GuestLab) -> None:
    more = '[network]\n[reliability]\nrestart = "on-failure"\nheartbeat_s = 1\n'
    lab.run(more, image=lab.image(quick_disks() / "bios"), memory_mib=256)
    boot = lab.sh(BOOT_ID)
    # This disk has the mini guest's port open, which Debian has not.
    lab.virsh("detach-device-alias", "channel0")
    instead_of_agent(lab, f"sleep 160; {AGENT}")
    wait_until(lambda: NO_AGENT in lab.luc("ps"), BOOT_S, "the note", poll_s=10.0)
    print(lab.luc("ps"), info := lab.luc("info", f"{lab.ve}.web"))
    assert NO_AGENT in info
    wait_until(lambda: "vm.heartbeat" in lab.luc("events"), BOOT_S, "a heartbeat", poll_s=10.0)
    assert lab.sh(BOOT_ID) == boot

    lab.sh("setsid sh -c 'sleep 5; echo c >/proc/sysrq-trigger' >/dev/null 2>&1 &")
    wait_until(lambda: "vm.hung" in lab.luc("events"), AGENT_SILENCE_MIN_S + BOOT_S, "its end", poll_s=20.0)
    assert lab.sh(BOOT_ID) != boot
    print(lab.luc("events"))
