"""docs/how-to/change-a-vm.md: a real guest with a replica, a checkpoint with memory, and a backup."""

import os
from pathlib import Path

import pytest
from reader import sh

OLD, NEW = (f"{name}{os.getpid()}" for name in ("wiki", "staging"))
"""The labs of a machine share its store."""


def guest(vm, line):
    sh(f"for n in $(seq 60); do luc exec {vm} true 2>/dev/null && exit; sleep 2; done; exit 1")
    return sh(f"luc exec {vm} '{line}'").split()


@pytest.mark.lab
@pytest.mark.slow
@pytest.mark.usefixtures("lab_name")
def test_a_guest_keeps_its_data_checkpoint_and_backup():
    identity = "cat /sys/class/dmi/id/product_uuid /sys/class/net/eth0/address"
    sh("luc lab up --nodes 2 --registry etcd")
    sh(f"luc launch mini {OLD} --restart on-failure")
    before = guest(OLD, f"echo first >/disk/note; echo memory >/note; sync; {identity}")
    sh(f"luc checkpoint create {OLD} --memory")
    sh(f"luc backup target add nas {Path('nas').absolute()} >key; luc backup create {OLD}")
    sh(f"luc exec {OLD} 'echo second >/disk/note; sync'")

    sh(f"luc rename {OLD} {NEW} --yes --watch")
    assert guest(f"{NEW}.{NEW}", f"cat /disk/note; {identity}") == ["second", *before]
    assert OLD not in sh("luc ps -a; luc disk ls; luc image ls --all; luc backup ls")
    sh(f"luc checkpoint restore {NEW} --yes")
    assert guest(NEW, "cat /disk/note /note") == ["first", "memory"]
    sh(f"luc backup export {NEW}.{NEW} disk.raw")
    sh(f"luc rm {NEW} --yes && luc backup restore {NEW}")
    assert guest(f"{NEW}.{NEW}", f"cat /disk/note; {identity}") == ["first", *before]
    sh(f"luc rm {NEW} --yes && luc disk purge --yes")
