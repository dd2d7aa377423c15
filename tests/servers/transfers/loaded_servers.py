"""Stock servers whose guests hold random data, which a test reads back after a transfer."""

import re
import shlex
from contextlib import contextmanager, suppress
from typing import NamedTuple

from machines import TRANSFER_PORT
from sites import join_line, wait

from lucos.api import requests
from lucos.lab.processes import PATIENCE_S
from servers import Servers, write_guest_disk
from support.stock_debian import newest_package, with_package

BOOT_DISK, DATA_DISK, MEMORY = "/dev/vda", "/dev/vdb", "/run/data"
OFFSET_MIB = 64  # behind the mini guest's file system
VE = """\
[ve]
name = "{name}"
image = "{image}"
{ve}
[network]

[[vm]]
name = "db"
memory_mib = {memory_mib}
disk_gib = 2
{more}
"""


class Data(NamedTuple):
    file: str
    size_mib: int
    md5: str


class LoadedServers(Servers):
    """Each VE has one VM, `db`."""

    def sh(self, host, script):
        return self.machines[host].sh(f"set -e -o pipefail; {script}", 6 * PATIENCE_S)

    def home(self, host="h1"):
        return self.machines[host].root / "root"

    def create(self, *others, options=""):
        """Make a cluster of h1 and `others`, with the image `mini`."""
        self.luc("h1", "cluster create", options)
        for host in others:
            self.join(host, options)
        write_guest_disk(self.home() / "mini.qcow2")
        self.luc("h1", "image import mini.qcow2 --name mini")

    def join(self, host, options=""):
        said = self.luc(host, "cluster", join_line(self, "h1"), options)
        if token := re.search(r"luc_\S+", said):  # the first autonomous site prints it
            self.token = token[0]

    def add_site(self, host, site):
        self.join(host, f"--site {site} --autonomous")
        wait(f"the login in {site}", lambda: self.sh(host, f"echo {self.token} | luc site login; echo done"))

    def describe(self, name, hosts="", *, image="mini", memory_mib=96, ve="", more="", on="h1"):
        """Write a VE file, and return its name. The VM may run only on `hosts`, such as "h1 h2"."""
        text = VE.format(name=name, image=image, memory_mib=memory_mib, ve=ve, more=more)
        if hosts:
            text += f'[constraints]\nplasma = "fence(db, {{@{", @".join(hosts.split())}}});"\n'
        (self.home(on) / f"{name}.luc").write_text(text)
        return f"{name}.luc"

    def run(self, name, hosts="", on="h1", **settings):
        """Start a VE on the first of `hosts`. It may then migrate to the others."""
        first, _, others = hosts.partition(" ")
        self.luc(on, "run", self.describe(name, first, on=on, **settings))
        self.wait_up(name, on)
        if others:
            self.luc(on, "apply --yes", self.describe(name, hosts, on=on, **settings))

    def wait_up(self, name, on="h1"):
        wait(f"an answer of {name}", lambda: self.sh(on, f"luc exec {name} 'echo up'"))

    def in_guest(self, name, line, on="h1"):
        return self.sh(on, f"luc exec --timeout {4 * PATIENCE_S:.0f} {name} {shlex.quote(line)}").strip()

    def host_of(self, name, on="h1"):
        return self.where(on)[f"{name}.db"]

    def boot_id(self, name, on="h1"):
        return self.in_guest(name, "cat /proc/sys/kernel/random/boot_id", on)

    def fill(self, name, size_mib, file=BOOT_DISK, on="h1"):
        write = f"dd if=/dev/urandom of={file} bs=1M seek={OFFSET_MIB} count={size_mib} conv=fsync"
        return Data(file, size_mib, self.in_guest(name, f"{write} && {_md5(file, size_mib)}", on))

    def run_filled(self, name, hosts, size_mib, file=BOOT_DISK, on="h1", **settings):
        self.run(name, hosts, on, memory_mib=128 + 2 * size_mib if file == MEMORY else 96, **settings)
        return self.fill(name, size_mib, file, on)

    def check(self, name, data, on="h1"):
        """The guest reads the data back."""
        self.wait_up(name, on)
        assert self.in_guest(name, _md5(data.file, data.size_mib), on) == data.md5

    def write_file(self, host, file, size_mib):
        """Write a raw disk file, with its data where `fill` puts it."""
        write = f"dd if=/dev/urandom of={file} bs=1M seek={OFFSET_MIB} count={size_mib}"
        return Data(BOOT_DISK, size_mib, self.sh(host, f"{write}; {_md5(file, size_mib)}").strip())

    def check_file(self, host, file, data):
        assert self.sh(host, f"{_md5(file, data.size_mib)}; rm {file}").strip() == data.md5

    def check_image(self, image, data, on="h1"):
        self.luc(on, "image export", image, f"{data.md5}.raw")
        self.check_file(on, f"{data.md5}.raw", data)

    def throttle(self, mbit, ports=(TRANSFER_PORT,), hosts=()):
        """Returns the machines, by default all."""
        machines = [self.machines[host] for host in hosts or self.machines]
        for machine in machines:
            machine.throttle(mbit, ports)
        return machines

    def safety(self, name):
        return self.disk(name).safety

    def disk(self, name):
        rows = self.client("h1").call(requests.Disks(volumes=True))
        return next(row for row in rows if row.name == f"{name}.db")

    def logs(self):
        """What each host has logged, for a test that fails."""
        found = []
        for name in self.machines:
            with suppress(RuntimeError):
                found.append(self.sh(name, "journalctl -u luc-agent -u luc-disks -n 300"))
        return "\n".join(found)


def _md5(file, size_mib):
    direct = "iflag=direct" if file.startswith("/dev/") else ""
    read = f"dd if={file} bs=1M skip={OFFSET_MIB} count={size_mib} {direct}"
    return f'{read} | $(command -v busybox) md5sum | {{ read -r sum _; echo "$sum"; }}'


@contextmanager
def booted(bed, count, config):
    """New servers. A failure prints their logs."""
    luc = LoadedServers(bed, bed.up(count, with_package(newest_package(), config.getoption("debian"))))
    try:
        yield luc
    except Exception:
        print(luc.logs())
        raise
    finally:
        bed.down()
