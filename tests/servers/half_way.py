"""Faults under which a machine runs on. Each is real, stays inside that machine, and returns its repair."""

from __future__ import annotations

import subprocess
import threading
import time
from functools import partial
from pathlib import Path

from machines import Machine, run

from lucos.lab.campaign.testbed import DRIVE, Heal
from lucos.simulator.campaign import Kind

ETCD = "var/lib/luc/etcd"
MEMORY_LEFT_BYTES = 100 << 20
LINK_HOLDS_S = 10.0

# Linux refuses to remount a file system on which files are open for writing. So read-only views cover it,
# and those files stay writable. The disks of VMs and the registry have drives of their own.
_READ_ONLY = f"""set -e
for top in /etc /var; do
    view=/run/view$top; mkdir -p $view
    mount --bind $top $view; mount --make-private $view; mount -o remount,bind,ro $view
    if [ $top = /var ]; then
        for own in {DRIVE} /{ETCD}; do mount --bind $own /run/view$own; done
    fi
    mount --make-rprivate $view; mount --rbind $view $top; umount -R $view
done"""

# It ends by itself, and thawed, also if the campaign is killed.
_STUTTER = """for _ in $(seq 100); do
    [ -e "$1" ] || break
    fsfreeze --freeze "$0"; sleep 2.5; fsfreeze --unfreeze "$0"
done"""

_CLOCKED = "luc-agent luc-disks"
_FAKE_TIME = """for unit in {units}; do
    mkdir -p /run/systemd/system/$unit.service.d
    cat >/run/systemd/system/$unit.service.d/clock.conf <<END
[Service]
Environment=LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketimeMT.so.1)
Environment=FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
END
done"""
_RESTART = f"systemctl daemon-reload; systemctl restart {_CLOCKED}"


def give_registry_drive(machine: Machine) -> None:
    """A drive that only this machine's etcd uses. Its loop device goes when the machine is removed."""
    file, place = machine.root.with_name("registry.img"), machine.root / ETCD
    place.mkdir(parents=True, exist_ok=True)
    run("mkfs.ext4", "-q", "-O", "^has_journal", file, "1G")
    run("mount", "-o", "loop", file, place)


def turn_read_only(machine: Machine) -> Heal:
    machine.sh(_READ_ONLY)
    return partial(machine.sh, "umount --lazy /var /etc")


def slow_drive_down(machine: Machine) -> Heal:
    """The registry's drive stands still most of the time."""
    flag = machine.root.with_name("slow")
    flag.touch()
    stutter = subprocess.Popen(["sh", "-c", _STUTTER, machine.root / ETCD, flag], start_new_session=True)

    def mend() -> None:
        flag.unlink()
        stutter.wait()

    return mend


def set_clock_wrong(machine: Machine) -> Heal:
    """For the services of LUC OS: the real clock is that of the machine under the test."""
    offset = "+10m" if int(machine.name[1:]) % 2 else "-10m"
    machine.sh(f"{_FAKE_TIME.format(units=_CLOCKED, offset=offset)}\n{_RESTART}")
    return partial(machine.sh, f"rm /run/systemd/system/luc-*.service.d/clock.conf; {_RESTART}")


def take_memory_away(machine: Machine) -> Heal:
    """Its control group gets a little more than it holds. The kernel drops its caches, and may kill there."""
    group = machine.memory_group()
    used = {
        words[0]: int(words[1]) for words in map(str.split, (group / "memory.stat").read_text().splitlines())
    }
    if (limit := group / "memory.max").exists():
        held_bytes, unlimited = used["anon"] + used["shmem"], "max"
    else:
        limit = Path(group, "memory.limit_in_bytes")
        held_bytes, unlimited = used["total_rss"] + used["total_shmem"], "-1"
    limit.write_text(str(held_bytes + MEMORY_LEFT_BYTES))
    return partial(limit.write_text, unlimited)


def flap_link(machine: Machine) -> Heal:
    """Losses that membership overlooks, and some for which it declares the host dead.

    They recur until the repair: an agent that has just started does not know the age of the first ones.
    """
    mended = threading.Event()

    def flap() -> None:
        for down_s in (0.5, 4.0, 1.0, 3.0):
            machine.plug(False)
            try:
                time.sleep(down_s)
            finally:
                machine.plug(True)
            time.sleep(2.0)

    def recur() -> None:
        while not mended.wait(LINK_HOLDS_S):
            flap()

    def mend() -> None:
        mended.set()
        flapping.join()

    flap()
    (flapping := threading.Thread(target=recur)).start()
    return mend


FAULTS = {
    Kind.READ_ONLY: turn_read_only,
    Kind.SLOW_DRIVE: slow_drive_down,
    Kind.WRONG_CLOCK: set_clock_wrong,
    Kind.NO_MEMORY: take_memory_away,
    Kind.LINK_FLAPS: flap_link,
}
