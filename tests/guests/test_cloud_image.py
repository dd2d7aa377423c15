"""cloud-init sets up an ordinary Debian, and people reach it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from debian_disk import bios_disk
from guest_lab import BOOT_S, GuestLab

from lucos.lab.processes import wait_until

pytestmark = pytest.mark.lab

TABLES = """
[network]
uplink = true

[cloud-init]
ssh_keys = ["{key}"]
user_data = '''
#cloud-config
runcmd:
  - exec >/dev/console
  - echo "I am $(hostname) with $(grep -c anna ~debian/.ssh/authorized_keys) key"
  - ip -br address show eth0
  - ping -c 3 $(ip route | awk '/default/ {{print $3}}') && echo all is well
'''
"""


def test_debian_boots_as_its_ve_says(lab: GuestLab, tmp_path: Path) -> None:
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "anna@home", "-f", key], check=True)
    lab.run(TABLES.format(key=key.with_suffix(".pub")), image=lab.image(bios_disk()), memory_mib=384)
    wait_until(lambda: "\nall is well" in lab.console(), BOOT_S, "cloud-init's last command", poll_s=1.0)
    said = lab.console()
    assert "I am web with 1 key" in said
    assert re.search(r"^eth0 +UP +10\.", said, re.MULTILINE)
    assert " 0% packet loss" in said
    log_in = f"ssh-add -q {key} && exec {sys.executable} -m lucos.cli ssh debian@web hostname"
    ssh = ["ssh-agent", "sh", "-c", log_in]
    logged_in = subprocess.run(ssh, env=lab.environment, capture_output=True, text=True, timeout=120)
    assert (logged_in.stdout, logged_in.returncode) == ("web\n", 0), logged_in.stderr
    ran = lab.attempt("exec", "web", "id -un; read -r nothing; exit 4")
    assert (ran.stdout, ran.stderr, ran.returncode) == ("root\n", "", 4)
