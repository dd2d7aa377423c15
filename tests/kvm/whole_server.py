"""Whole servers on a machine without KVM: Debian 13 with its own kernel, in QEMU.

QEMU emulates an AMD processor with virtualisation. So a server has what containers lack: /dev/kvm, vhost,
AppArmor, control groups of version 2, and a page cache that a power cut loses.

Programs run some twenty times slower there. So libfaketime slows QEMU's clock, and the product's default
times hold. QEMU's own -icount would do that too, but then it gives guests of KVM some interrupts twice, and
they hang. Servers reach only each other, and a client on their switch.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from threading import Thread

from support.stock_debian import CACHE, inside, mounted, newest_package, run, with_package

NETWORK = "10.78.0"
PACKAGES = ("linux-image-amd64", "udev", "apparmor", "openssh-server", "e2fsprogs", "xfsprogs")
PATIENCE_S = 3600.0
"""In real time, for any one step."""

_SLOW_CLOCK = ("env", "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1", "FAKETIME=+0 x0.125")
# On a busy machine the kernel would take its timer for broken. A panic ends QEMU, so that nobody waits.
_KERNEL_OPTIONS = "root=/dev/vda console=ttyS0 mitigations=off no_timer_check panic=-1"
_CABLE = """[Match]
MACAddress={mac}
[Network]
Address={address}/24
Gateway={network}.254
"""


class Server:
    def __init__(self, rack: Rack, number: int) -> None:
        self.rack, self.number, self.name = rack, number, f"h{number}"
        self.address, self.mac = f"{NETWORK}.{number}", f"52:54:00:78:00:{number:02x}"
        self._files = rack.folder / self.name
        self.console = self._files.with_suffix(".console")
        self.hardware: list[str] = []  # more options of QEMU, for the next boot
        self.kernel_options = _KERNEL_OPTIONS
        self._qemu: subprocess.Popen[bytes] | None = None
        self._login: subprocess.Popen[bytes] | None = None

    def boot(self) -> None:
        """Switch it on with its two drives as they were, and wait until its services have started."""
        folder, disk = self.rack.folder, self._files.with_suffix(".qcow2")
        second = self._files.with_suffix(".second")
        if not disk.exists():
            run("qemu-img", "create", "-qf", "qcow2", second, "30G")
            run("qemu-img", "create", "-qf", "qcow2", "-F", "raw", "-b", "base.raw", disk)
            run("ip", "-n", self.rack.network, "tuntap", "add", self.name, "mode", "tap")
            run("ip", "-n", self.rack.network, "link", "set", self.name, "master", "br0", "up")
        options = {
            "machine": "q35",
            "accel": "tcg,tb-size=1024",
            "plugin": folder / "cr8_lock.so",
            "cpu": "EPYC,+svm,+npt,+cmp-legacy",
            "m": "4096",
            "uuid": f"00000000-0000-4000-8000-{self.number:012}",
            **self.boot_options(
                f"{self.kernel_options} systemd.hostname={self.name} address={self.address}/24"
            ),
            "action": "reboot=shutdown",
            # This machine's page cache stands for the drive: it outlasts the end of QEMU.
            "drive": f"file={disk},if=virtio,cache=unsafe",
            "netdev": f"tap,id=cable,ifname={self.name},script=no,downscript=no",
            "device": f"virtio-net-pci,netdev=cable,mac={self.mac}",
            "display": "none",
            "serial": f"file:{self.console}",
        }
        words = [word for option, value in options.items() for word in (f"-{option}", str(value))]
        words = [*self.hardware, *words, "-drive", f"file={second},if=virtio,cache=unsafe"]
        command = self.rack.outside(*_SLOW_CLOCK, "qemu-system-x86_64", *words, "-device", "virtio-rng-pci")
        with self._files.with_suffix(".log").open("wb") as log:
            self._qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._log_in()
        Thread(target=_hang_up, args=(self._qemu, self._login), daemon=True).start()
        self.sh("systemctl is-system-running --wait || true")

    def boot_options(self, command_line: str) -> dict[str, object]:
        folder = self.rack.folder
        return {"kernel": folder / "vmlinuz", "initrd": folder / "initrd.img", "append": command_line}

    def _log_in(self) -> None:
        """Open the one ssh connection that all commands share."""
        socket, until_s = self._files.with_suffix(".ssh"), time.monotonic() + PATIENCE_S
        socket.unlink(missing_ok=True)
        while not socket.exists():
            self._check_emulator()
            assert time.monotonic() < until_s, self.console.read_text()[-3000:]
            if self._login is None or self._login.poll() is not None:
                self._login = subprocess.Popen(self._ssh("-MN"), stdin=subprocess.DEVNULL)
            time.sleep(1.0)

    def _ssh(self, *options: str) -> list[str]:
        settings = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "ConnectTimeout=60")
        known = ("-F", "none", "-qi", str(self.rack.folder / "key"), "-S", f"{self._files}.ssh")
        return self.rack.outside(
            "ssh", *known, *(f"-o{each}" for each in settings), *options, f"root@{self.address}"
        )

    def sh(self, script: str) -> str:
        """What a shell script says there; raises `RuntimeError` with that when it fails."""
        began_s = time.monotonic()
        try:
            said = run(*self._ssh(), f"set -e; {script}", timeout=PATIENCE_S, stdin=subprocess.DEVNULL)
        finally:
            self._check_emulator()
        print(f"{self.name}# {script}   [{time.monotonic() - began_s:.0f} s]\n{said}", end="", flush=True)
        return said.strip()

    def _check_emulator(self) -> None:
        assert self._qemu
        if (status := self._qemu.poll()) is not None:  # 0 if the server has reset itself
            log = self._files.with_suffix(".log").read_text()
            console = self.console.read_text(errors="replace")[-6000:] if self.console.exists() else ""
            raise AssertionError(f"the emulator of {self.name} ended with status {status}\n{console}\n{log}")

    def forward(self, near: Path, far: Path) -> None:
        """Have a socket of this machine lead to one of the server, until its power is cut."""
        near.unlink(missing_ok=True)
        run(*self._ssh("-O", "forward", "-L", f"{near}:{far}"))

    def print_logs(self) -> None:
        """The logs of our services and of the kernel, if the server is on and answers."""
        if self._qemu and self._qemu.poll() is None:
            script = "journalctl -u 'luc-*' -n 1000; dmesg | tail -n 40"
            with suppress(RuntimeError, subprocess.TimeoutExpired):
                print(run(*self._ssh(), script, timeout=300, stdin=subprocess.DEVNULL), flush=True)

    def cut(self) -> None:
        """Power cut."""
        for process in filter(None, (self._qemu, self._login)):
            process.kill()
            process.wait()


def _hang_up(qemu: subprocess.Popen[bytes], login: subprocess.Popen[bytes]) -> None:
    """If QEMU ends, ssh would wait for ever."""
    qemu.wait()
    login.kill()


class Rack:
    """Two servers on a switch. `build` makes the disk that both begin with."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.network = folder, f"luc-kvm{os.getpid()}"
        self.servers = [Server(self, number) for number in (1, 2)]

    @classmethod
    def in_cache(cls) -> Rack:
        assert os.geteuid() == 0, "whole servers need root"
        CACHE.mkdir(parents=True, exist_ok=True)
        return cls(Path(tempfile.mkdtemp(prefix="rack-", dir=CACHE)))

    def build(self, files: Iterable[Path], *, lean: bool = False, more: tuple[str, ...] = ()) -> None:
        """Debian 13 with ours and `more` packages, and `files` in root's home. A `lean` one runs no VMs."""
        run(
            "cc",
            "-shared",
            "-fPIC",
            "-o",
            self.folder / "cr8_lock.so",
            Path(__file__).with_name("cr8_lock.c"),
        )
        run("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", self.folder / "key")
        with mounted(with_package(newest_package(), 13, PACKAGES + more), self.folder / "own") as root:
            home = root / "root"
            for file in files:
                run("cp", "--sparse=always", file, home)
            run("install", "-Dm600", self.folder / "key.pub", home / ".ssh/authorized_keys")
            for server in self.servers:
                cable = _CABLE.format(mac=server.mac, address=server.address, network=NETWORK)
                (root / f"etc/systemd/network/10-{server.name}.network").write_text(cable)
            (root / "etc/fstab").write_text("/dev/vda / ext4 defaults 0 1\n")
            (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
            inside(root, "rm -f /etc/hostname; ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")
            if lean:
                inside(root, Path(__file__).with_name("lean_boot.sh").read_text())
            (root / "etc/machine-id").write_text("")
            (root / "etc/resolv.conf").write_text("")
            for name in ("vmlinuz", "initrd.img"):
                shutil.copy(root / name, self.folder)
            run("mke2fs", "-qF", "-t", "ext4", "-d", root, self.folder / "base.raw", "30G")
        run("ip", "netns", "add", self.network)
        run("ip", "-n", self.network, "link", "add", "br0", "up", "type", "bridge")
        run("ip", "-n", self.network, "address", "add", f"{NETWORK}.254/24", "dev", "br0")

    def outside(self, *argv: str) -> list[str]:
        """What runs `argv` on the switch, as a client that is none of the servers."""
        return ["nsenter", f"--net=/run/netns/{self.network}", *argv]

    def close(self) -> None:
        """Print the logs first: the traceback of a crashed service is deleted with the disks."""
        try:
            for server in self.servers:
                server.print_logs()
        finally:
            for server in self.servers:
                server.cut()
            if Path(f"/run/netns/{self.network}").exists():
                run("ip", "netns", "del", self.network)
            shutil.rmtree(self.folder)
