"""`luc deploy` with real guests: each has its own identity, and is an ordinary VM afterwards."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from debian_disk import bios_disk
from guest_lab import BOOT_S, GuestLab

from lucos.lab.processes import run

pytestmark = pytest.mark.lab

LASTING = "hostname; cat /sys/class/net/eth0/address; ip -4 -o address show eth0"
IDENTITY = f"{LASTING}; cd /proc/sys/kernel/random; cat /etc/machine-id boot_id uuid"


def describe(lab: GuestLab, image: Path, vm: str, more: str, network: str = "") -> str:
    lab.ve = f"{lab.name}-storm"
    ve = f'[ve]\nname = "{lab.ve}"\nimage = "{lab.image(image)}"\n'
    vm += "" if "memory_mib" in vm else "\nmemory_mib = 96"
    lab.file.write_text(f'{ve}[[vm]]\nname = "w"\n{vm}\n[network]\n{network}\n[fleet]\n{more}')
    return str(lab.file)


def check_all_differ(lab: GuestLab, line: str, count: int) -> None:
    answers = json.loads(lab.luc("exec", "--timeout", "300", "-o", "json", lab.ve, line))
    print(answers)
    columns = [set(each) for each in zip(*(answer["out"].splitlines() for answer in answers), strict=True)]
    assert {len(column) for column in columns} == {count}, columns


@pytest.mark.parametrize("start", ["boot", "clone"])
def test_mini_guests(lab: GuestLab, mini: Path, start: str) -> None:
    assert "failed" not in lab.luc("deploy", describe(lab, mini, "count = 3", f'start = "{start}"'))
    check_all_differ(lab, IDENTITY, 3)
    assert len({lab.generation_id(f"{lab.ve}.w{n}") for n in (1, 2, 3)}) == 3
    assert ("w1" in lab.luc("exec", "w3", "cat /sys/class/dmi/id/product_serial")) == (start == "clone")
    lab.luc("exec", lab.ve, "hostname >/disk/me; sync; for n in 1 2 3; do ping -c 1 w$n || exit; done")
    before = lab.luc("exec", "w3", f"{LASTING}; cat /disk/me")
    for host in ("h1", "h2"):
        lab.luc("migrate", "w3", host)
    lab.luc("exec", "w3", "true")
    assert "result is lost" in lab.attempt("exec", "--timeout", "600", "w3", "sleep 8; reboot -f").stderr
    assert lab.luc("exec", "w3", f"{LASTING}; cat /disk/me") == before
    assert "no guest has that command" in lab.attempt("exec", lab.ve, "gcc").stderr
    lab.attempt("exec", "--timeout", "1", "w1", "kill -STOP -1")
    assert "2 with exit code 0, 1 with no result" in lab.attempt("exec", lab.ve, "true").stderr


@pytest.mark.parametrize("network", ["uplink = true", 'subnet6 = "fd00:1::/64"'])
def test_clones_get_routes_and_addresses_and_begin_their_workload_again(
    lab: GuestLab, mini: Path, network: str
) -> None:
    file = describe(lab, mini, 'count = 3\nworkload = "talk:w1"', 'start = "clone"', network)
    assert "failed" not in lab.luc("deploy", file)
    if "subnet6" in network:
        lab.luc("exec", lab.ve, "for n in 2 3 4; do ping -c 1 -W 5 fd00:1::$n || exit; done")
    before_s = time.time()
    behind_s = before_s - int(lab.luc("exec", "w3", "date +%s"))
    assert behind_s < 2 + (time.time() - before_s)  # the order that set the clock took a while, too
    check_all_differ(lab, f"{IDENTITY}; ip -o address show eth0 | grep global | tail -1", 3)
    if "uplink" in network:
        lab.luc("exec", lab.ve, "ip route | grep default")
    # The first VM's counts came with its memory, so only new ones show a new connection.
    talks = "rm -f /run/peers/*; until grep -q 'answers=[0-9][0-9].* ok' /run/peers/*; do sleep 1; done"
    lab.luc("exec", "--timeout", "60", lab.ve, talks)


def test_an_image_without_the_agent(lab: GuestLab, tmp_path: Path) -> None:
    halts = tmp_path / "halts.raw"
    halts.write_bytes((b"\xfa\xf4".ljust(510, b"\0") + b"\x55\xaa").ljust(2**20, b"\0"))
    done = lab.attempt("deploy", describe(lab, halts, "count = 20", "timeout_s = 3\nat_once = 1"))
    assert (done.returncode, "luc exec --ssh" in done.stderr) == (6, True), done.stderr
    assert lab.ve not in lab.luc("ps", "-a")


def test_a_missing_agent_is_named_at_the_login_prompt(lab: GuestLab, mini: Path, tmp_path: Path) -> None:
    disk, options = tmp_path / "bare.raw", 'console=ttyS0 rdinit=/bin/sh -- -c "echo w1 login:; read name"'
    run(["cp", "--sparse=always", str(mini), str(disk)])
    (tmp_path / "syslinux.cfg").write_text(f"DEFAULT vmlinuz initrd=initrd quiet {options}\n")
    run(["mcopy", "-o", "-i", str(disk), f"{tmp_path}/syslinux.cfg", "::"])
    done = lab.attempt("deploy", "--watch", describe(lab, disk, "count = 2", 'start = "clone"'))
    print(said := done.stdout + done.stderr)
    (notice,) = (line for line in said.splitlines() if "fleet.agentless" in line)
    assert "has booted, and runs no qemu-guest-agent" in notice
    assert (done.returncode, "agent = false" in said) == (6, True)


def test_clones_of_debian_with_cloud_init(lab: GuestLab, tmp_path: Path) -> None:
    run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{tmp_path}/key"])
    more = f'start = "clone"\ntimeout_s = {BOOT_S}\n[cloud-init]\nssh_keys = ["{tmp_path}/key.pub"]'
    assert "failed" not in lab.luc("deploy", describe(lab, bios_disk(), "count = 2\nmemory_mib = 384", more))
    check_all_differ(lab, f"{IDENTITY} /etc/ssh/ssh_host_ed25519_key.pub", 2)
    log_in = f"ssh-add -q {tmp_path}/key && exec {sys.executable} -m lucos.cli ssh debian@w2 hostname"
    assert (
        subprocess.check_output(["ssh-agent", "sh", "-c", log_in], env=lab.environment, timeout=300)
        == b"w2\n"
    )
