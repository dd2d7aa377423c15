"""Real guests that take long to shut down, or to be saved."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from typing import Any

import pytest
from guest_lab import BOOT_S, GuestLab

from lucos.common.errors import Unreachable
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.hypervisors.libvirt.xml.domain import guest_socket
from lucos.lab.host import libvirt_uri
from lucos.lab.processes import run, wait_until
from lucos.lab.record import read_record

pytestmark = [pytest.mark.lab, pytest.mark.usefixtures("mini")]


def slow_to_shut_down(lab: GuestLab, seconds: int) -> None:
    """Start a guest that waits after its button, and then writes a file before it switches itself off."""
    lab.run(image="mini")
    button = "/dev/input/$(grep -l 'Power Button' /sys/class/input/event*/device/name | cut -d/ -f5)"
    ending = f"dd of=/dev/null bs=24 count=1; sleep {seconds}; echo clean >/disk/end; poweroff -f"
    lab.sh(f"killall dd; setsid sh -c '{ending}' <{button} >/dev/null 2>&1 &")
    # Like other guests, it is to know only its button.
    channel = guest_socket(lab.virsh("dumpxml")).removeprefix("/run/")
    port = read_record(lab.name).host(lab.host).run_dir / channel
    with pytest.raises(Unreachable):
        asyncio.run(ask_guest(port, lab.ve, "hang", 2.0))


def stop(lab: GuestLab, *options: str) -> dict[str, Any]:
    return json.loads(lab.luc("stop", lab.ve, "-o", "json", *options))[0]


def test_a_guest_that_takes_three_minutes_to_shut_down_is_not_killed(lab: GuestLab) -> None:
    slow_to_shut_down(lab, 180)
    assert "cut" not in stop(lab)["note"]
    lab.luc("start", lab.ve)
    assert lab.sh("cat /disk/end") == "clean"


def test_stop_says_that_it_has_cut_the_power(lab: GuestLab) -> None:
    slow_to_shut_down(lab, 9999)
    note = "its power was cut: it had not shut down after 8 s"
    assert note in stop(lab, "--timeout", "8")["note"]
    assert note in lab.luc("events")


@pytest.mark.parametrize(
    ("waits", "ends", "edit"), [("stop", "kill", ""), ("reboot", "reset", ""), ("reboot", "reset", "cpu")]
)
def test_a_user_need_not_wait(lab: GuestLab, waits: str, ends: str, edit: str) -> None:
    slow_to_shut_down(lab, 9999)
    if edit:  # a pending change
        lab.file.write_text(f"{lab.file.read_text()}{edit} = 2\n")
        lab.luc("apply", str(lab.file), "--yes")
    command = [sys.executable, "-m", "lucos.cli", waits, lab.ve, "--watch"]
    with subprocess.Popen(command, env=lab.environment, stderr=subprocess.PIPE, text=True) as waiting:
        try:
            assert waiting.stderr
            assert any("shutting down; " in line for line in waiting.stderr)
            lab.luc(ends, lab.ve, "--yes")
            assert waiting.wait(BOOT_S) == 0
        finally:
            waiting.kill()


def test_a_suspend_and_a_resume_that_an_earlier_agent_began_are_finished(lab: GuestLab) -> None:
    """Such an agent has asked libvirtd, and was gone before the answer."""

    def state() -> str:
        return json.loads(lab.luc("ps", lab.ve, "-o", "json"))[0]["state"]

    lab.run(image="mini")
    boot = lab.sh("cat /proc/sys/kernel/random/boot_id")
    host = read_record(lab.name).host(lab.host)
    saved = f"var/lib/luc/saved/{lab.ve}.web"
    lab.virsh("save", f"/{saved}.saving")
    wait_until((host.root_dir / f"{saved}.save").exists, BOOT_S, "the saved memory")
    wait_until(lambda: state() == "sleeping", BOOT_S, "a suspended VM", poll_s=1.0)
    run(["virsh", "-c", libvirt_uri(host), "restore", f"/{saved}.save"])
    wait_until(lambda: not (host.root_dir / f"{saved}.save").exists(), BOOT_S, "the end of the old memory")
    wait_until(lambda: state() == "running", BOOT_S, "a running VM", poll_s=1.0)
    assert lab.sh("cat /proc/sys/kernel/random/boot_id") == boot


def test_a_guest_that_still_boots_shuts_down_when_it_is_up(lab: GuestLab) -> None:
    lab.run(image="mini")
    assert "cut" not in stop(lab)["note"]
