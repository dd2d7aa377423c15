"""Real NFS and Ceph servers and Linux's clients, in User-Mode Linux, so that the host cannot hang.

`python tests/support/storage/nfs.py ARGUMENTS` runs pytest there as root, for each of `SHARES`.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lucos.common.atomic_files import write_durably
from lucos.lab.processes import PATIENCE_S, wait_until

TOOLS = Path("/var/cache/luc-lab/nfs")
PACKAGES = ("user-mode-linux", "nfs-kernel-server", "xfsprogs", "btrfs-progs", "kmod")
CEPH_TOOLS, CEPH_PACKAGES = TOOLS.with_name("ceph"), ("ceph-mon", "ceph-osd", "ceph-mds", "ceph-mgr")
MINI = TOOLS / "mini.raw"
SHARES = (os.environ.get("SHARES") or "xfs-4.2 ext4-3").split()
"""Each is `cephfs`, or the exported file system and the version of NFS."""
SILENCE_S = 1800
_INIT = """#!/bin/sh -e
trap 'echo "exit status $?"; echo o >/proc/sysrq-trigger; sleep 60' EXIT
export {variables}
mount -t proc proc /proc
mount -t sysfs sys /sys
[ -e /dev/ubda ] || mount -t devtmpfs dev /dev
for folder in /run /var/lib; do mount -t tmpfs tmp $folder; done
mkdir -p /run/lib /run/export /var/lib/nfs/v4recovery
ln -s {tools}/usr/lib/uml/modules /run/lib/modules
modprobe -d /run veth
ip link set lo up
for n in 1 2 3; do
    ip netns add h$n
    ip link add h$n type veth peer name nas netns h$n
    ip address add 10.0.$n.1/24 dev h$n
    ip link set h$n up
    ip -n h$n address add 10.0.$n.2/24 dev nas
    ip -n h$n link set nas up
    mkdir /run/h$n
done
on() {{ nsenter --net=/run/netns/h$1 unshare --uts sh -c "hostname h$1; $2"; }}
{server}
cd {folder}
{command}
"""
_NFS = """
modprobe -d /run -a nfsd nfsv3 nfsv4
echo 720000 >/proc/sys/fs/xfs/xfssyncd_centisecs # or its timer flushes the drive
mkfs.${SHARES%-*} -q /dev/ubda
mount /dev/ubda /run/export
mount -t nfsd nfsd /proc/fs/nfsd
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
exportfs -i -o rw,sync,no_root_squash,no_subtree_check,fsid=0 10.0.0.0/16:/run/export
version=${SHARES#*-}
if [ $version = 3 ]; then
    { cat /etc/passwd; echo _rpc:x:990:65534::/run:/bin/false; } >/run/passwd
    mount --bind /run/passwd /etc/passwd
    mkdir /run/rpcbind
    rpcbind
    rpc.mountd
    rpc.nfsd -N 4 4
    for n in 1 2 3; do
        on $n "mount -it nfs -o vers=3,tcp,nolock,addr=10.0.$n.1 10.0.$n.1:/run/export /run/h$n"
    done
else
    rpc.mountd -N 2 -N 3
    rpc.nfsd -N 3 --grace-time 10 --lease-time 10 4
    for n in 1 2 3; do
        on $n "mount -it nfs4 -o vers=$version,addr=10.0.$n.1,clientaddr=10.0.$n.2 10.0.$n.1:/ /run/h$n"
    done
fi
touch /run/h1/after-the-grace-period
"""
_CEPH = """
modprobe -d /run -a ceph cbc
ip address add 10.0.0.1/32 dev lo
export CEPH_CONF=/run/ceph.conf
cluster=$(cat /proc/sys/kernel/random/uuid)
mkdir -p /run/ceph /var/lib/ceph/mon/ceph-a /var/lib/ceph/osd/ceph-0
cat >$CEPH_CONF <<END
[global]
fsid = $cluster
mon host = v1:10.0.0.1:6789
public addr = 10.0.0.1
ms bind msgr2 = false
auth cluster required = none
auth service required = none
auth client required = none
log to file = false
mon cluster log to file = false
osd objectstore = memstore
memstore device bytes = 16G
osd pool default size = 1
osd class update on start = false
osd crush update on start = false
erasure code dir = $CEPH/usr/lib/x86_64-linux-gnu/ceph/erasure-code
plugin dir = $CEPH/usr/lib/x86_64-linux-gnu/ceph
osd class dir = $CEPH/usr/lib/x86_64-linux-gnu/rados-classes
mgr module path = /run/ceph
END
ceph() { PYTHONPATH=$CEPH/usr/lib/python3/dist-packages /usr/bin/python3 $CEPH/usr/bin/ceph "$@"; }
monmaptool --create --addv a [v1:10.0.0.1:6789] --fsid $cluster /run/monmap
ceph-mon -i a --mkfs --monmap /run/monmap
ceph-mon -i a
ceph <<END
osd new $cluster
osd crush add osd.0 1 root=default host=a
osd pool create data 1
osd pool create metadata 1
fs new vms metadata data
fs set vms session_timeout 30
fs set vms session_autoclose 30
END
ceph-osd -i 0 --mkfs --osd-uuid $cluster
ceph-osd -i 0
ceph-mds -i a
ceph-mgr -i a
until mount -it ceph -o noshare 10.0.0.1:/ /run/export 2>/dev/null; do sleep 1; done
until [ $(stat -f -c %b /run/export) != 0 ]; do sleep 1; done
for n in 1 2 3; do
    ip -n h$n route add default via 10.0.$n.1
    on $n "mount -it ceph -o noshare,recover_session=clean 10.0.0.1:/ /run/h$n"
done
"""


class Share:
    """A new folder on the server. Each of the hosts h1 to h3 is a client with its own cache and link."""

    def __init__(self) -> None:
        self.on_server = Path(tempfile.mkdtemp(dir="/run/export"))
        for host in ("h1", "h2", "h3"):
            self.reconnect(host)

    def reconnect(self, host: str) -> None:
        """An evicted client of Ceph reconnects by itself, but fails some calls until then."""

        def writes() -> bool:
            with suppress(OSError):
                write_durably(path := self.path(host).with_name(f"probe-{host}"), b"probe")
                return path.exists()
            return False

        wait_until(writes, 2 * PATIENCE_S, f"{host} to reconnect", poll_s=1.0)

    def path(self, host: str) -> Path:
        return Path("/run", host, self.on_server.name)

    @contextmanager
    def cut_off(self, host: str) -> Iterator[None]:
        _set_link(host, up=False)
        try:
            yield
        finally:
            _set_link(host, up=True)


def set_eviction_timeout(timeout_s: int = 30) -> None:
    if SHARES == ["cephfs"]:
        subprocess.run(
            ["/usr/bin/python3", CEPH_TOOLS / "usr/bin/ceph"],
            input=f"fs set vms session_timeout {timeout_s}\nfs set vms session_autoclose {timeout_s}\n",
            env=os.environ | {"PYTHONPATH": f"{CEPH_TOOLS}/usr/lib/python3/dist-packages"},
            text=True,
            check=True,
        )


def _set_link(name: str, *, up: bool) -> None:
    """Without a child process, which would wait for the server as it closes the inherited files."""
    flags = Path("/sys/class/net", name, "flags")
    flags.write_text(hex(int(flags.read_text(), 16) & ~1 | up))


def unpack_tools(folder: Path, packages: tuple[str, ...]) -> None:
    """Installing them would start servers on the host."""
    TOOLS.parent.mkdir(parents=True, exist_ok=True)
    plan = subprocess.check_output(
        ["apt-get", "install", "-s", "--no-install-recommends", *packages], text=True
    )
    missing = [line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")]
    with tempfile.TemporaryDirectory(dir=TOOLS.parent) as work:
        subprocess.run(["apt-get", "download", "-qq", *{*missing, *packages}], cwd=work, check=True)
        for package in Path(work).glob("*.deb"):
            subprocess.run(["dpkg", "-x", package, "root"], cwd=work, check=True)
        Path(work, "root").rename(folder)


def run(share: str, *command: str) -> bool:
    """The guest sees the host's files read-only, and has no network to the host."""
    if not TOOLS.exists():
        unpack_tools(TOOLS, PACKAGES)
    if not MINI.exists():
        subprocess.run([sys.executable, "-m", "lucos.cli", "image", "export", "mini", MINI], check=True)
    server = _CEPH if share == "cephfs" else _NFS
    if server == _CEPH and not CEPH_TOOLS.exists():
        unpack_tools(CEPH_TOOLS, CEPH_PACKAGES)
    libraries = [tools / lib for tools in (TOOLS, CEPH_TOOLS) for lib in ("lib", "usr/lib")]
    variables = {
        "SHARES": share,
        "CEPH": str(CEPH_TOOLS),
        "PATH": f"{os.environ['PATH']}:{TOOLS}/sbin:{TOOLS}/usr/sbin:{CEPH_TOOLS}/usr/bin",
        "LD_LIBRARY_PATH": ":".join(f"{lib}/x86_64-linux-gnu" for lib in libraries),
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
                variables=exported, tools=TOOLS, server=server, folder=here, command=shlex.join(command)
            )
        )
        init.chmod(0o700)
        drive.touch()
        os.truncate(drive, 16 << 30)
        options = f"mem=3G rootfstype=hostfs ro init={init} ubd0={drive} uml_dir={work}"
        options += " con=null con0=null,fd:1 quiet"
        # User-Mode Linux leaves its process group, but ends with its PID namespace, whose init is timeout.
        confined = "unshare", "--pid", "--kill-child", "timeout", "infinity"
        with subprocess.Popen(
            [*confined, TOOLS / "usr/bin/linux.uml", *options.split()],
            env=variables | {"TMPDIR": "/dev/shm", "HOME": work},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            start_new_session=True,
        ) as kernel:
            assert kernel.stdout
            try:
                tail, pipe = b"", kernel.stdout.fileno()
                while select.select([pipe], [], [], SILENCE_S)[0] and (output := os.read(pipe, 4096)):
                    print(output.decode(errors="replace"), end="", flush=True)
                    tail = tail[-20:] + output
                    if status := re.search(rb"\nexit status (\d)", tail):
                        return status[1] == b"0"
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(kernel.pid, signal.SIGKILL)
    return False


if __name__ == "__main__":
    pytest = sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--color=no", *sys.argv[1:]
    failed = [share for share in SHARES if not run(share, *pytest)]
    sys.exit(f"failed on {', '.join(failed)}" if failed else 0)
