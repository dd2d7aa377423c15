"""Linux's NFS server and client, in User-Mode Linux, so that the host needs no NFS and cannot hang.

`python tests/support/storage/nfs.py ARGUMENTS` runs pytest there, as root. Tests use `Share`.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

TOOLS = Path("/var/cache/luc-lab/nfs")
PACKAGES = ("user-mode-linux", "nfs-kernel-server", "xfsprogs", "kmod")
CLIENTS = 3
HUNG_S = 1800
_INIT = """#!/bin/sh -e
trap 'echo "exit status $?"; echo o >/proc/sysrq-trigger; sleep 60' EXIT
export {variables}
mount -t proc proc /proc
mount -t sysfs sys /sys
[ -e /dev/ubda ] || mount -t devtmpfs dev /dev
for folder in /run /var/lib; do mount -t tmpfs tmp $folder; done
mkdir -p /run/lib /run/export /var/lib/nfs/v4recovery
ln -s {tools}/usr/lib/uml/modules /run/lib/modules
modprobe -d /run -a nfsd nfsv4 veth
ip link set lo up
mkfs.xfs -q /dev/ubda
mount /dev/ubda /run/export
mount -t nfsd nfsd /proc/fs/nfsd
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
exportfs -i -o rw,sync,no_root_squash,no_subtree_check,fsid=0 10.0.0.0/16:/run/export
rpc.mountd -N 2 -N 3
rpc.nfsd -N 3 --grace-time 10 --lease-time 10 4
for n in $(seq {clients}); do
    ip netns add h$n
    ip link add h$n type veth peer name nas netns h$n
    ip address add 10.0.$n.1/24 dev h$n
    ip link set h$n up
    ip -n h$n address add 10.0.$n.2/24 dev nas
    ip -n h$n link set nas up
    mkdir /run/h$n
    nsenter --net=/run/netns/h$n unshare --uts sh -c \\
        "hostname h$n; mount -i -t nfs4 -o vers=4.2,addr=10.0.$n.1,clientaddr=10.0.$n.2 10.0.$n.1:/ /run/h$n"
done
touch /run/h1/after-the-grace-period
cd {folder}
{command}
"""


class Share:
    """A new folder on the server. Each of the hosts h1 to h3 is an NFS client with its own cache and link."""

    def __init__(self) -> None:
        self.on_server = Path(tempfile.mkdtemp(dir="/run/export"))

    def path(self, host: str) -> Path:
        return Path("/run", host, self.on_server.name)

    @contextmanager
    def cut_off(self, host: str) -> Iterator[None]:
        _set_link(host, up=False)
        try:
            yield
        finally:
            _set_link(host, up=True)


def _set_link(name: str, *, up: bool) -> None:
    """Without a child process, which would wait for the server as it closes the inherited files."""
    flags = Path("/sys/class/net", name, "flags")
    flags.write_text(hex(int(flags.read_text(), 16) & ~1 | up))


def unpack_tools() -> None:
    """Installing them would start an NFS server on the host."""
    TOOLS.parent.mkdir(parents=True, exist_ok=True)
    plan = subprocess.check_output(
        ["apt-get", "install", "-s", "--no-install-recommends", *PACKAGES], text=True
    )
    missing = [line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")]
    with tempfile.TemporaryDirectory(dir=TOOLS.parent) as work:
        subprocess.run(["apt-get", "download", "-qq", *{*missing, *PACKAGES}], cwd=work, check=True)
        for package in Path(work).glob("*.deb"):
            subprocess.run(["dpkg", "-x", package, "root"], cwd=work, check=True)
        Path(work, "root").rename(TOOLS)


def run(*command: str) -> bool:
    """The guest sees the host's files read-only, and has no network to the host."""
    if not TOOLS.exists():
        unpack_tools()
    variables = {
        "PATH": f"{os.environ['PATH']}:{TOOLS}/sbin:{TOOLS}/usr/sbin",
        "LD_LIBRARY_PATH": ":".join(f"{TOOLS}/{lib}/x86_64-linux-gnu" for lib in ("lib", "usr/lib")),
        "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        "TMPDIR": "/run",
        "HYPOTHESIS_STORAGE_DIRECTORY": "/run",
        "SEEDS": os.environ.get("SEEDS", "4"),
    }
    with tempfile.TemporaryDirectory() as work:
        init, drive = Path(work, "init"), Path(work, "drive")
        exported = shlex.join(f"{name}={value}" for name, value in variables.items())
        here = shlex.quote(os.getcwd())
        init.write_text(
            _INIT.format(
                variables=exported, tools=TOOLS, clients=CLIENTS, folder=here, command=shlex.join(command)
            )
        )
        init.chmod(0o700)
        drive.touch()
        os.truncate(drive, 16 << 30)
        options = f"mem=1G rootfstype=hostfs ro init={init} ubd0={drive} uml_dir={work}"
        options += " con=null con0=null,fd:1 quiet"
        with subprocess.Popen(
            ["timeout", str(HUNG_S), TOOLS / "usr/bin/linux.uml", *options.split()],
            env=variables | {"TMPDIR": "/dev/shm", "HOME": work},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as kernel:
            assert kernel.stdout
            try:
                for line in kernel.stdout:
                    print(line, end="", flush=True)
                    if line.startswith("exit status"):
                        return line.split()[2] == "0"
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(kernel.pid, signal.SIGKILL)
    return False


if __name__ == "__main__":
    sys.exit(not run(sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--color=no", *sys.argv[1:]))
