"""Whole machines for tests: stock Debian with systemd, each with a disk and a network cable of its own.

They are containers that share this machine's clock, kernel and cores, on a switch in a network namespace of
their own: they reach each other and nothing else. `python tests/servers/machines.py` makes them by hand.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # as a program, it has no conftest

from routers import LAN, Router, add_switch

from support.stock_debian import CODENAMES, newest_package, overlay, run, with_package

MACHINES = Path("/var/lib/luc-machines")
NETWORK = "10.77.0"
BOOT_S = 300.0
TRANSFER_PORT = 7412  # disks, images and memory
QUEUE_BYTES = 150_000

# What udev does for /dev/kvm on a real machine, cgroups that the machine may write, and a mainboard of its
# own: libvirt moves no guest between hosts with the same one. With a /dev/kvm that has no driver, libvirt
# would examine QEMU anew at each question, which takes seconds.
_AT_BOOT = r"""[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'if grep -qw kvm /proc/misc; then \
    [ -e /dev/kvm ] || mknod -m 660 /dev/kvm c 10 232; chgrp kvm /dev/kvm; fi; \
    for c in /sys/fs/cgroup/*/; do mount -o remount,bind,rw $$c; done; \
    b=/sys/devices/virtual/dmi/id/product_uuid; [ ! -e $$b ] || mount --bind /etc/product_uuid $$b'
"""
# The address stays when the cable is pulled, as it does with Debian's ifupdown.
_CABLE = """[Match]
Name=host0
[Network]
Address={address}/24
Gateway={network}.254
IgnoreCarrierLoss=yes
"""


def wait_until(condition: Callable[[], bool], timeout_s: float, what: str) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{what}: not within {timeout_s:g} s")
        time.sleep(0.1)


class Machine:
    """One machine of a bed; its disk keeps what it wrote until the bed is taken down."""

    def __init__(self, bed: Bed, name: str) -> None:
        self.bed, self.name = bed, name
        self.network, self.address = bed.network, f"{NETWORK}.{name.removeprefix('h')}"
        for router, names in bed.lans().items():
            if name in names:
                self.network, self.address = bed.router(router).network, f"{LAN}.{2 + names.index(name)}"
        self._folder = bed.folder / name
        self.root = self._folder / "root"
        self.console = self._folder / "console"
        self._pid_file = self._folder / "pid"
        self._title = f"{bed.name}-{name}"
        self.cable = f"vb-{self._title}"[:15]

    def _runner(self) -> int | None:
        with suppress(OSError, ValueError):
            pid = int(self._pid_file.read_text())
            # It is a shell first, with the same words in its command.
            if f"--machine={self._title}\0" in (words := Path(f"/proc/{pid}/cmdline").read_text()):
                return pid
            state = Path(f"/proc/{pid}/stat").read_text()
            # It has no words while it becomes the next program.
            if not words and re.search(r"\((sh|nsenter|systemd-nspawn)\) [^Z]", state):
                return pid
        return None

    @property
    def init(self) -> int | None:
        """The process of this machine that is the other's first; None when that is off."""
        runner = self._runner()
        children = Path(f"/proc/{runner}/task/{runner}/children")
        found = children.read_text().split() if runner and children.exists() else []
        return int(found[0]) if found else None

    def new_disk(self, layers: list[Path]) -> None:
        etc = self._folder / "up/etc"
        for place in ("systemd/network", "systemd/system/sysinit.target.wants"):
            (etc / place).mkdir(parents=True)
        (self._folder / "layers").write_text("\n".join(map(str, layers)))
        board = uuid.uuid4()
        (etc / "hostname").write_text(f"{self.name}\n")
        (etc / "product_uuid").write_text(f"{board}\n")
        (etc / "machine-id").write_text(f"{board.hex}\n")
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        cable = _CABLE.format(address=self.address, network=self.address.rpartition(".")[0])
        # Before Debian's own file for this interface.
        (etc / "systemd/network/10-host0.network").write_text(cable)
        (etc / "systemd/system/machine.service").write_text(_AT_BOOT)
        (etc / "systemd/system/sysinit.target.wants/machine.service").symlink_to("../machine.service")

    def start(self) -> None:
        """Switch it on; `wait` tells when it has booted."""
        if self._runner():
            return
        if not os.path.ismount(self.root):
            layers = [Path(line) for line in (self._folder / "layers").read_text().splitlines()]
            overlay(layers, self._folder / "up", self.root)
        with suppress(RuntimeError):  # that of a machine that was switched off may last for a moment
            run("ip", "-n", self.network, "link", "del", self.cable)
        # systemd-nspawn ends where an earlier run left its group in one hierarchy and not in the other.
        self._remove_groups()
        for group in self._groups():
            group.mkdir(exist_ok=True)
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
            # A group counts as one process, so other work would starve a machine with all its guests.
            for name, weight in (("cpu.shares", 4096), ("cpu.weight", 400)):
                if (group / name).exists():
                    (group / name).write_text(str(weight))
        join = "; ".join(f'echo $$ >"{group}/cgroup.procs"' for group in self._groups())
        binds = [f"--bind={device}" for device in ("/dev/fuse", "/dev/net/tun")]
        if source := self.bed.source:
            binds.append(f"--bind-ro={source}/src/lucos:/opt/luc/src/lucos")
        command = ["nsenter", f"--net=/run/netns/{self.network}", "systemd-nspawn", "-q", "-b"]
        command += ["-D", str(self.root), "--register=no", "--keep-unit", f"--machine={self._title}"]
        command += ["--network-bridge=br0", "--capability=all", "--console=read-only", *binds]
        self._pid_file.unlink(missing_ok=True)
        script = f'{join}; echo $$ >"{self._pid_file}"; exec "$@"'
        with self.console.open("ab") as said:
            fork = ["setsid", "--fork", "sh", "-c", script, "sh", *command]
            subprocess.run(fork, stdin=subprocess.DEVNULL, stdout=said, stderr=said, check=True)
        wait_until(lambda: self._pid_file.exists() and self._pid_file.read_text() != "", 10.0, "a shell")

    def wait(self) -> None:
        """Wait until all its services have started."""
        tries = iter(range(3))

        def booted() -> bool:
            if self._runner() is None:
                # A control group of the last run may have had a process that was still ending.
                if next(tries, None) is None:
                    raise RuntimeError(f"{self.name} does not come up: {self.console.read_text()[-2000:]}")
                self.start()
                return False
            if self.init is None:
                return False
            asked = subprocess.run(
                self.command("systemctl", "is-system-running"), capture_output=True, text=True, check=False
            )
            return asked.stdout.strip() in ("running", "degraded")

        wait_until(booted, BOOT_S, f"{self.name} booting")

    def command(self, *argv: str) -> list[str]:
        """What runs `argv` in the machine, as its root."""
        init = self.init
        if init is None:
            raise RuntimeError(f"{self.name} is off")
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        clean = ["env", "-i", "-C", "/root", "HOME=/root", "LANG=C.UTF-8", "TERM=dumb", path]
        return ["nsenter", f"--target={init}", *["-m", "-u", "-i", "-n", "-p", "--"], *clean, *argv]

    def sh(self, script: str, timeout_s: float = 600.0) -> str:
        """What a shell script says there; raises `RuntimeError` with that when it fails."""
        return run(*self.command("bash", "-c", script), timeout=timeout_s)

    def cut(self) -> None:
        """Power cut."""
        # The machine's first process takes all others of it with it.
        for pid in filter(None, (self.init, self._runner())):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_until(lambda: self._runner() is None, 30.0, f"{self.name} switched off")

    def reboot(self) -> float:
        """Shut down properly and start again; how many seconds that took."""
        began_s = time.monotonic()
        init, runner = self.init, self._runner()
        assert init
        os.kill(init, signal.SIGRTMIN + 4)
        wait_until(lambda: not Path(f"/proc/{runner}/root").exists(), 600.0, f"{self.name} shutting down")
        self.start()
        self.wait()
        return time.monotonic() - began_s

    def plug(self, in_: bool) -> None:
        run("ip", "-n", self.network, "link", "set", self.cable, "up" if in_ else "down")

    def throttle(self, mbit: float | None, ports: tuple[int, ...] = (TRANSFER_PORT,)) -> None:
        """Limit what the machine receives from and at these ports, until None or a power cut.

        A slow link stands in for a large disk. Heartbeats and etcd stay fast.
        """
        if "htb" in self._tc("qdisc show"):
            self._tc("qdisc del", "root")
        if mbit is None:
            return
        self._tc("qdisc add", "root handle 1: htb default 99")
        self._tc("class add", "parent 1: classid 1:1 htb rate 10gbit quantum 1514")
        # Unlike htb, tbf splits offloaded segments of 64 KiB into frames, as a real link gets them.
        self._tc("qdisc add", f"parent 1:1 handle 2: tbf rate {mbit}mbit burst 4k limit {QUEUE_BYTES}")
        self._limit_queue(QUEUE_BYTES)
        for match in (f"{end} {port} 0xffff" for port in ports for end in ("sport", "dport")):
            self._tc("filter add", f"parent 1: protocol ip u32 match ip {match} flowid 1:1")

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Drop all packets that `throttle` limits."""
        self._limit_queue(1)
        try:
            yield
        finally:
            self._limit_queue(QUEUE_BYTES)

    def throttled_bytes(self) -> int:
        """How much has passed since `throttle`."""
        return int(re.findall(r"Sent (\d+) bytes", self._tc("-s class show"))[0])

    def throttle_reads(self, mount_point: Path, mbit: float | None) -> None:
        """Limit how fast the machine reads the drive that is mounted there."""
        number, rate = mount_point.stat().st_dev, int((mbit or 0) * 125_000)
        drive = f"{os.major(number)}:{os.minor(number)}"
        for group in self._groups():
            if (limit := group / "io.max").exists():
                limit.write_text(f"{drive} rbps={rate or 'max'}")
            for limit in group.rglob("blkio.throttle.read_bps_device"):  # version 1 does not inherit it
                limit.write_text(f"{drive} {rate}")

    def _limit_queue(self, limit_bytes: int) -> None:
        self._tc("qdisc replace", f"parent 2:1 handle 3: bfifo limit {limit_bytes}")

    def _tc(self, verb: str, words: str = "") -> str:
        return run("tc", "-n", self.network, *verb.split(), "dev", self.cable, *words.split())

    def _groups(self) -> list[Path]:
        """Control groups of its own, or machines take each other's services for theirs."""
        top = Path("/sys/fs/cgroup")
        tops = [top] if (top / "cgroup.controllers").exists() else [p for p in top.iterdir() if p.is_dir()]
        return [where / f"machine-{self._title}" for where in tops]

    def memory_group(self) -> Path:
        return next(group for group in self._groups() if (group / "memory.stat").exists())

    def _unmounted(self) -> bool:
        if os.path.ismount(self.root):
            with suppress(RuntimeError):
                run("umount", "-R", self.root)
        return not os.path.ismount(self.root)

    def remove(self) -> None:
        self.cut()
        # What ran there may take a moment to end.
        wait_until(self._unmounted, 30.0, f"the disk of {self.name} free")
        wait_until(self._remove_groups, BOOT_S, f"the end of all processes of {self.name}")

    def _remove_groups(self) -> bool:
        for top in self._groups():
            for group, _, _ in os.walk(top, topdown=False):  # it passes over groups that go meanwhile
                with suppress(OSError):
                    os.rmdir(group)
        return not any(group.exists() for group in self._groups())


class Bed:
    """Machines h1 to hN on one switch. `source`: a checkout whose code they run, read-only."""

    def __init__(self, name: str = "bed", source: Path | None = None) -> None:
        if not re.fullmatch(r"[a-z0-9]{1,8}", name):
            raise ValueError("the name of a bed has one to eight small letters and digits")
        self.name, self.source = name, source and source.resolve()
        self.network = f"luc-{name}"
        self.folder = MACHINES / name
        self._record, self._lans_file = self.folder / "source", self.folder / "lans"
        if source is None and self._record.exists():
            self.source = Path(self._record.read_text())

    def up(self, count: int, layers: list[Path]) -> list[Machine]:
        """Start those of h1 to hN that do not run, and wait for their boot. New ones have `layers`."""
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.source:
            self._record.write_text(str(self.source))
        if not Path(f"/run/netns/{self.network}").exists():
            add_switch(self.network, NETWORK)
        for number, name in enumerate(self.lans(), 101):
            self.router(name).start(f"{NETWORK}.{number}")
        machines = [Machine(self, f"h{number}") for number in range(1, count + 1)]
        for machine in machines:
            if not (self.folder / machine.name).exists():
                machine.new_disk(layers)
            machine.start()
        for machine in machines:
            machine.wait()
        return machines

    def hide(self, router: str, *names: str) -> None:
        """Put machines behind a router, before their first start."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._lans_file.write_text(json.dumps(self.lans() | {router: names}))

    def lans(self) -> dict[str, list[str]]:
        return json.loads(self._lans_file.read_text()) if self._lans_file.exists() else {}

    def router(self, name: str) -> Router:
        return Router(self.network, name)

    def machines(self) -> Iterator[Machine]:
        for folder in sorted(self.folder.glob("h*"), key=lambda path: int(path.name[1:])):
            yield Machine(self, folder.name)

    def partition(self, names: list[str]) -> None:
        """Drop all frames between these machines and the others until `heal`, also across power cuts."""
        cables = "{ " + ", ".join(f'"{Machine(self, name).cable}"' for name in names) + " }"
        self.heal()
        self._nft(
            "table bridge cut { chain forward { type filter hook forward priority 0; "
            f"iifname {cables} oifname != {cables} drop; iifname != {cables} oifname {cables} drop; }}; }}"
        )

    def heal(self) -> None:
        self._nft("add table bridge cut; delete table bridge cut")

    def _nft(self, script: str) -> None:
        run("nsenter", f"--net=/run/netns/{self.network}", "nft", script)

    def down(self) -> None:
        """Switch all off and forget their disks."""
        for machine in self.machines():
            machine.remove()
        for network in (*(self.router(name).network for name in self.lans()), self.network):
            if Path(f"/run/netns/{network}").exists():
                run("ip", "netns", "del", network)
        shutil.rmtree(self.folder, ignore_errors=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bed", default="bed", help="another set of machines beside those of others")
    does = parser.add_subparsers(dest="does", required=True)
    up = does.add_parser("up", help="start machines h1 to hN that do not run; new ones have the package")
    up.add_argument("count", type=int)
    up.add_argument("--package", type=Path, help="the .deb that is installed; default: the newest in dist/")
    up.add_argument("--debian", type=int, choices=CODENAMES, default=13, help="the release of new ones")
    up.add_argument("--source", type=Path, help="a checkout whose code they run instead of the package's")
    up.add_argument("--router", nargs="+", action="append", default=[], help="its name, then its machines")
    for name, text in {
        "sh": "run a command there; without one a shell",
        "cut": "power cut",
        "boot": "switch it on again, its disk as it was",
        "reboot": "shut it down properly, then start it",
        "unplug": "pull its network cable",
        "plug": "put the cable in again",
    }.items():
        one = does.add_parser(name, help=text)
        one.add_argument("machine")
        if name == "sh":
            one.add_argument("command", nargs=argparse.REMAINDER)
    does.add_parser("ls", help="the machines, and which process of this one is the first of each")
    does.add_parser("down", help="switch all off and forget their disks")
    asked = parser.parse_args()
    bed = Bed(asked.bed)
    if asked.does == "up":
        layers = with_package((asked.package or newest_package()).resolve(), asked.debian)
        for words in asked.router:
            bed.hide(*words)
        Bed(asked.bed, asked.source).up(asked.count, layers)
    elif asked.does == "ls":
        for machine in bed.machines():
            print(machine.name, machine.address, machine.init or "off")
    elif asked.does == "down":
        bed.down()
    else:
        _one(bed, asked)


def _one(bed: Bed, asked: argparse.Namespace) -> None:
    machine = next((m for m in bed.machines() if m.name == asked.machine), None)
    if machine is None:
        sys.exit(
            f"no machine {asked.machine}: there are {', '.join(m.name for m in bed.machines()) or 'none'}"
        )
    match asked.does:
        case "sh":
            command = machine.command(*(asked.command or ["bash"]))
            os.execvp(command[0], command)
        case "cut":
            machine.cut()
        case "boot":
            machine.start()
            machine.wait()
        case "reboot":
            print(f"{machine.reboot():.0f} s")
        case "unplug" | "plug":
            machine.plug(asked.does == "plug")


if __name__ == "__main__":
    main()
