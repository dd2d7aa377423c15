"""Hosts for the tests: each its own libvirtd in its own namespaces, all gone when the test is.

A host is a PID, mount, UTS and network namespace whose first process reads a pipe of the test's: when the
test ends in any way, the pipe closes, that process ends, and the kernel ends everything else inside.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from lucos.cluster.pki import issue_certificate
from lucos.disks.service import control
from lucos.images.stores.wire import Certificates
from lucos.storage.daemon import ServiceSettings

DISKS_SOCKET = Path("/run/libvirt/disks.sock")
"""Where each host finds its disks."""
DISKS_PORT = 7412

_MOUNTS = ("etc/libvirt", "run/libvirt", "var/cache/libvirt", "var/lib/libvirt", "var/log/libvirt")
_ENTER = """\
set -e
hostname {name}
for place in {mounts}; do mkdir -p /$place; mount --bind {folder}/$place /$place; done
# As Debian leaves it. While libvirt may not use it, it asks QEMU again before each guest what it can do.
if [ -e /dev/kvm ]; then
    mknod -m 660 {folder}/kvm c 10 232
    chgrp kvm {folder}/kvm
    mount --bind {folder}/kvm /dev/kvm
fi
ip link set lo up
echo ready
cat  # not exec: the first process must be one that collects the orphans which libvirt waits for
exit
"""
_LIBVIRTD = """\
auth_unix_ro = "none"
auth_unix_rw = "none"
unix_sock_group = "root"
host_uuid = "{uuid}"
log_outputs = "3:file:{folder}/libvirtd.log"
keepalive_interval = 2
keepalive_count = 3
"""
# QEMU's user and what it may use are as Debian has them.
_QEMU = """\
cgroup_controllers = []
keepalive_interval = 1
keepalive_count = 3
"""


class HostUnderTest:
    """`start` the namespaces, then `start_libvirtd`; `stop` leaves nothing."""

    def __init__(self, name: str, address: str, folder: Path) -> None:
        self.name = name
        self.address = address
        self.folder = folder
        self._holder: subprocess.Popen[str] | None = None
        self._libvirtd: subprocess.Popen[bytes] | None = None
        self._virtlogd: subprocess.Popen[bytes] | None = None
        self._disks: subprocess.Popen[bytes] | None = None

    @property
    def disks_dir(self) -> Path:
        return self.folder / "disks"

    @property
    def uri(self) -> str:
        return f"qemu+unix:///system?socket={self.folder}/run/libvirt/libvirt-sock"

    @property
    def root(self) -> Path:
        return Path(f"/proc/{self.pid}/root")

    def start(self, capabilities: Path) -> None:
        """`capabilities` holds what an earlier libvirtd found out about QEMU: eight seconds saved."""
        for place in _MOUNTS:
            (self.folder / place).mkdir(parents=True)
        if capabilities.exists():
            shutil.copytree(capabilities, self.folder / "var/cache/libvirt", dirs_exist_ok=True)
        values = {"address": self.address, "uuid": uuid.uuid4(), "folder": self.folder}
        (self.folder / "etc/libvirt/libvirtd.conf").write_text(_LIBVIRTD.format(**values))
        (self.folder / "etc/libvirt/qemu.conf").write_text(_QEMU.format(**values))
        script = _ENTER.format(name=self.name, mounts=" ".join(_MOUNTS), folder=self.folder)
        namespaces = ["--mount", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self._holder = subprocess.Popen(
            ["unshare", *namespaces, "sh", "-c", script],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == "ready\n"
        children = Path(f"/proc/{self._holder.pid}/task/{self._holder.pid}/children").read_text()
        self.pid = int(children)

    def start_disks(self, store: Path, authority: Path) -> None:
        """Start the service of the disks of VMs, whose images are in `store`."""
        certificates = Certificates(
            authority / "ca.pem", *issue_certificate(authority, self.name, [self.address])
        )
        service = ServiceSettings(
            self.name, self.disks_dir, DISKS_SOCKET, self.address, DISKS_PORT, (str(store),),
            certificates=certificates, libvirt=(Path("/run/libvirt/libvirt-sock"),),
        )  # fmt: skip
        self._serve_disks([*self._enter, *service.command()])

    def _serve_disks(self, command: list[str]) -> None:
        self._disks = subprocess.Popen(command)
        wait_for(lambda: control.answers(self.disks_dir), 300.0, f"the disks of {self.name}")

    def restart_disks(self) -> None:
        """SIGKILL the service of disks, and start it again."""
        assert self._disks is not None
        children = Path(f"/proc/{self._disks.pid}/task/{self._disks.pid}/children").read_text()
        subprocess.run(["kill", "-9", *children.split()], check=True)
        self._disks.wait(600)
        assert isinstance(self._disks.args, list)
        self._serve_disks(self._disks.args)

    @property
    def _enter(self) -> list[str]:
        return ["nsenter", "--target", str(self.pid), "--mount", "--net", "--uts", "--pid"]

    def start_libvirtd(self) -> None:
        if self._virtlogd is None:
            self._virtlogd = subprocess.Popen([*self._enter, "virtlogd", "-p", "/run/libvirt/virtlogd.pid"])
        self._libvirtd = subprocess.Popen(
            [*self._enter, "libvirtd", "-p", "/run/libvirt/libvirtd.pid"],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            # Errors must be recognised by their codes, because daemons use their host's locale.
            env={**os.environ, "LANG": "C.UTF-8", "LANGUAGE": "de"},
        )
        wait_for(self._accepts, 300.0, f"libvirtd of {self.name}")

    def kill_libvirtd(self) -> None:
        assert self._libvirtd is not None
        children = Path(f"/proc/{self._libvirtd.pid}/task/{self._libvirtd.pid}/children").read_text()
        subprocess.run(["kill", "-9", *children.split()], check=True)
        self._libvirtd.wait(600)

    def run(self, *command: str, namespace: str = "net") -> None:
        """Run a command in the host's namespace of that kind."""
        subprocess.run(["nsenter", "--target", str(self.pid), f"--{namespace}", *command], check=True)

    def link(self, other: HostUnderTest) -> None:
        """A cable between two hosts, both ends named eth0."""
        self.run(*f"ip link add eth0 type veth peer name eth0 netns {other.pid}".split())
        for host in (self, other):
            host.run("ip", "address", "add", f"{host.address}/24", "dev", "eth0")
            host.run("ip", "link", "set", "eth0", "up")

    def stop(self) -> None:
        if self._holder is not None:
            assert self._holder.stdin is not None
            self._holder.stdin.close()
            self._holder.wait(600)
            assert self._holder.stdout is not None
            self._holder.stdout.close()
        for process in (self._libvirtd, self._virtlogd, self._disks):
            if process is not None:
                process.wait(600)

    def _accepts(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            try:
                probe.connect(str(self.folder / "run/libvirt/libvirt-sock"))
            except OSError:
                return False
        return True


def wait_for(condition: Callable[[], bool], timeout_s: float, what: str) -> None:
    """Poll until `condition` holds. For changes that no event reports."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{what} after {timeout_s} s")
        time.sleep(0.02)
