"""`luc cp` and `luc exec` with the mini guest's agent, with qemu-guest-agent, and by ssh."""

from __future__ import annotations

import os
import random
import shutil
import time
from pathlib import Path

import pytest
from debian_disk import quick_disks
from guest_lab import BOOT_S, GuestLab

from lucos.lab.processes import run, wait_until

pytestmark = pytest.mark.lab


def there_and_back(lab: GuestLab, folder: Path, size_bytes: int) -> bytes:
    data = random.Random(1).randbytes(size_bytes)
    (folder / "it's here").mkdir()
    (folder / "it's here/data").write_bytes(data)
    wait_until(lambda: not lab.attempt("exec", lab.ve, "true").returncode, BOOT_S, "boot", poll_s=5.0)
    for ends in (
        (f"{folder}/it's here", f"{lab.ve}:/etc"),
        (f"{lab.ve}:/etc/it's here/data", f"{folder}/back"),
    ):
        began_s = time.monotonic()
        print(lab.luc("cp", *ends).strip(), f"{size_bytes} bytes in {time.monotonic() - began_s:.1f} s")
    much = lab.attempt("exec", "--timeout", "300", lab.ve, "yes $(seq 99) | head -c 5000000; exit 3")
    assert (much.returncode in (3, 6), "more was printed" in much.stdout + much.stderr) == (True, True)
    assert "luc-cp" not in lab.sh("ls /var/tmp")
    return data


def test_mini_guests(lab: GuestLab, mini: Path, tmp_path: Path) -> None:
    lab.run(image=lab.image(mini), count=2)
    data = there_and_back(lab, tmp_path, 300_000)
    assert [file.read_bytes() for file in tmp_path.glob("back/*/data")] == [data, data]
    lab.luc("pause", "web1")
    partly = lab.attempt("cp", "web*:/proc/version", str(tmp_path))
    assert (partly.returncode, "web1 is paused" in partly.stderr) == (6, True)
    assert (tmp_path / f"{lab.ve}.web2/version").read_text().startswith("Linux")


def test_debian(lab: GuestLab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{tmp_path}/key"])
    ssh = tmp_path / "ssh"
    options = f"-F none -i {tmp_path}/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
    ssh.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} {options} "$@"\n')
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    network = '[network]\nsubnet = "10.1.0.0/24"'
    lab.run(network, image=lab.image(quick_disks() / "bios"), memory_mib=256, address="10.1.0.9")
    lab.sh(
        "modprobe -a virtio_net pvpanic-mmio && ip address add 10.1.0.9/24 dev eth0 && ip link set eth0 up"
    )
    lab.luc("cp", f"{tmp_path}/key.pub", "web:/etc/keys")
    lab.sh("mkdir /run/sshd && /usr/sbin/sshd -o AuthorizedKeysFile=/etc/keys -o UsePAM=no")
    done = lab.attempt("exec", "--ssh", "root@w*", "whoami; exit 3")
    assert (done.returncode, done.stdout) == (3, "root\n")
    assert "not ended within 1 s" in lab.attempt("exec", "--ssh", "--timeout", "1", "web", "sleep 99").stderr
    assert there_and_back(lab, tmp_path, 3_000_000) == (tmp_path / "back").read_bytes()
    lab.attempt("exec", "--timeout", "5", "web", "echo c >/proc/sysrq-trigger")
    crashed = f"vm.crashed {lab.ve}.web kernel panic"
    wait_until(lambda: crashed in " ".join(lab.luc("events").split()), 120.0, crashed, poll_s=3.0)
