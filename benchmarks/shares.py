"""What two mini guests get of a scarce core, disk and link: `python -m benchmarks.shares [cpu|disk|network]`.

Root only, with control groups of version 1. Both guests take all they can: with equal shares, with 300 and
100 after a `luc apply`, and the second one alone. Nothing is asserted.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from benchmarks.fleet import luc
from msgspec.structs import replace

from lucos.control.config import NetworkConfig, dump_config, load_config
from lucos.hypervisors.common.writeback import POLL_S
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.lab import cgroups, host, lab_down
from lucos.lab.processes import start, wait_until
from lucos.lab.record import Host, read_record

NAME = "bench-shares"
TURN_S, CORES, DISK_MIBPS, LINK_MBPS = 8.0, 1, 2, 10
_FILE = """
[ve]
name = "{name}"
image = "mini"
[[vm]]
name = "a"
limits = {{ {what}_shares = {shares} }}
[[vm]]
name = "b"
[[vm]]
name = "sink"
[network]
[constraints]
plasma = "fence({{a, b}}, {{h1}}); fence({{sink}}, {{h2}});"
"""
# The unit, what a guest repeats, and how much its domain has got so far.
CASES: dict[str, tuple[str, str, Callable[[Any], float]]] = {
    "cpu": ("% of a core", ":", lambda domain: domain.info()[4] / 1e7),
    "disk": (
        "MiB/s",
        "dd if=/dev/zero of=/disk/load$$ bs=256k count=1 conv=notrunc,fsync",
        lambda domain: domain.blockStats("vda")[3] / 2**20,
    ),
    "network": (
        "Mbit/s",
        "nc sink 9 -e dd if=/dev/zero bs=64k",
        lambda domain: domain.interfaceStats(domain.XMLDesc().split("<mac address='")[1][:17])[4] / 125e3,
    ),
}


def show_groups(h1: Host) -> None:
    """Start libvirtd again, with the host's control group as the root of those that it sees."""
    config = h1.root_dir / "etc/libvirt/qemu.conf"
    config.write_text(config.read_text().replace("cgroup_controllers = []", 'cgroup_controllers = ["cpu"]'))
    host.kill_libvirtd(h1)
    script = "mount -t tmpfs none $0; mkdir $0/cpu; mount -t cgroup -o cpu none $0/cpu; exec libvirtd"
    command = host.inside(h1, "unshare", "--cgroup", "sh", "-ec", script, "/sys/fs/cgroup")
    start(h1.cgroup("guests"), command, log=h1.log("libvirtd"))
    ask = ["virsh", "-c", host.libvirt_uri(h1), "capabilities"]
    wait_until(lambda: not subprocess.run(ask, capture_output=True).returncode, 60.0, "libvirtd", poll_s=1.0)


def remove_groups(h1: Host) -> None:
    """Those that libvirtd made: the lab does not know them."""
    for folder, _, _ in [*os.walk(h1.cgroup("guests"), topdown=False)][:-1]:
        cgroups.kill_all(Path(folder))
        os.rmdir(folder)


def slow_disk(h1: Host, group: Path) -> None:
    os.sync()  # else the first flushes wait for the data of the boots
    device = h1.root_dir.stat().st_dev
    limit = f"{os.major(device)}:{os.minor(device)} {DISK_MIBPS << 20}"
    (group / "blkio.throttle.write_bps_device").write_text(limit)
    for pid in cgroups.pids(h1.cgroup("disks")):
        (group / "cgroup.procs").write_text(str(pid))


def slow_link(h1: Host) -> None:
    host.stop_agent(h1)
    config = h1.root_dir / "etc/luc/agent.toml"
    config.write_text(
        dump_config(replace(load_config(config), network=NetworkConfig({}, {"eth0": LINK_MBPS})))
    )
    host.start_agent(read_record(NAME), h1)


def measure(what: str, file: Path, domains: list[Any]) -> None:
    unit, load, got = CASES[what]

    def turn(title: str) -> None:
        time.sleep(POLL_S + 1 if what == "disk" else 1)  # the disk service learns shares at a poll
        before = [*map(got, domains)]
        time.sleep(TURN_S)
        a, b = ((got(domain) - was) / TURN_S for domain, was in zip(domains, before, strict=True))
        print(f"{what}, {title}: {a:.2f} and {b:.2f} {unit}", flush=True)

    def apply(shares: int) -> None:
        file.write_text(_FILE.format(name=NAME, what=what, shares=shares))
        luc("apply", "-y", str(file))

    apply(101)  # with 100 for all, the link would not be slow
    for vm in "ab" * (3 if what == "disk" else 1):  # one writer alone pauses for 0.1 s after each file
        luc("exec", vm, f"setsid sh -c 'echo -$$ >>/load; while :; do {load}; done' >/dev/null 2>&1 &")
    turn("101 and 100 shares")
    apply(300)
    turn("300 and 100")
    luc("exec", "a", "kill -9 $(cat /load); rm /load")
    turn("the first is idle")
    luc("exec", "b", "kill -9 $(cat /load); rm /load")


def main() -> None:
    os.environ["LUC_LAB"] = NAME
    with ExitStack() as stack:
        file = Path(stack.enter_context(tempfile.TemporaryDirectory()), "shares.luc")
        throttled = Path("/sys/fs/cgroup/blkio", NAME)
        throttled.mkdir()
        stack.callback(throttled.rmdir)
        luc("lab", "up", "--name", NAME, "--nodes", "2", "--cpus", str(CORES))
        stack.callback(lab_down, NAME)
        h1 = read_record(NAME).host("h1")
        stack.callback(remove_groups, h1)
        show_groups(h1)
        slow_link(h1)
        file.write_text(_FILE.format(name=NAME, what="cpu", shares=100))
        luc("deploy", str(file))
        luc("exec", "sink", "setsid nc -ll -p 9 -e dd of=/dev/null bs=64k >/dev/null 2>&1 &")
        slow_disk(h1, throttled)
        connection = stack.enter_context(closing(libvirt().open(host.libvirt_uri(h1))))
        domains = [connection.lookupByName(f"{NAME}.{vm}") for vm in "ab"]
        for domain in domains:
            domain.pinVcpu(0, (True,))
        for what in sys.argv[1:] or CASES:
            measure(what, file, domains)


if __name__ == "__main__":
    main()
