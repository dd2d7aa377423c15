"""Stock servers whose guests hold random data, which a test reads back after a transfer."""

import hashlib
import os
import re
import shlex
from contextlib import contextmanager, suppress
from typing import NamedTuple

from machines import TRANSFER_PORT

from lucos.api import requests
from lucos.lab.processes import PATIENCE_S
from servers import Servers, write_guest_disk
from sites import join_line, wait
from support.stock_debian import newest_package, with_package

BOOT_DISK, DATA_DISK, MEMORY = "/dev/vda", "/dev/vdb", "/run/data"
OFFSET_MIB = 64  # behind the mini guest's file system
BLOCK_BYTES = (2 << 20) + 512
"""Too long for compression to find its repeats, and never aligned alike, so that no two chunks are equal."""
FIRST_BLOCK = OFFSET_MIB // 2
VE = """\
[ve]
name = "{name}"
image = "{image}"
{ve}
[network]

[[vm]]
name = "db"
memory_mib = {memory_mib}
disk_gib = {disk_gib}
{more}
"""


class Data(NamedTuple):
    file: str
    size_mib: int
    md5: str


class Blocks(NamedTuple):
    """Copies of one random block. An emulated guest writes them with little CPU, and a host checks them."""

    file: str
    copies: int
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

    def describe(self, name, hosts="", *, image="mini", memory_mib=96, disk_gib=2, ve="", more="", on="h1"):
        """Write a VE file, and return its name. The VM may run only on `hosts`, such as "h1 h2"."""
        text = VE.format(name=name, image=image, memory_mib=memory_mib, disk_gib=disk_gib, ve=ve, more=more)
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
        wait(f"an answer of {name}", lambda: self.sh(on, f"luc exec {name} 'echo up'"), 4 * PATIENCE_S)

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
        self.run(name, hosts, on, memory_mib=112 + 2 * size_mib if file == MEMORY else 96, **settings)
        dd, copies = f"dd bs={BLOCK_BYTES}", size_mib // 2
        write = f"of={file} conv=notrunc,fsync"
        direct = "" if file == MEMORY else "iflag=direct oflag=direct"
        steps = (
            f"{dd} if=/dev/urandom {write} seek={FIRST_BLOCK} count=1",
            f"{dd} if={file} skip={FIRST_BLOCK} {write} seek={FIRST_BLOCK + 1} count={copies - 1} {direct}",
            f"{dd} if={file} skip={FIRST_BLOCK} count=1 | busybox md5sum",
        )
        return Blocks(file, copies, self.in_guest(name, " && ".join(steps), on).split()[0])

    def check_vm(self, name, blocks, on="h1", vm="db"):
        """The guest answers, and a new checkpoint has the blocks."""
        self.wait_up(name, on)
        if blocks.file == MEMORY:
            place = f"bs={BLOCK_BYTES} skip={FIRST_BLOCK} seek={FIRST_BLOCK}"
            self.in_guest(name, f"dd if={MEMORY} of={BOOT_DISK} {place} oflag=direct conv=fsync", on)
        self.luc(on, f"checkpoint create {name}.{vm}")
        self.check_image(f"{name}.{vm}", blocks, on)

    def check(self, name, data, on="h1"):
        """The guest reads the data back."""
        self.wait_up(name, on)
        assert self.in_guest(name, _md5(data.file, data.size_mib), on) == data.md5

    def write_file(self, host, file, size_mib):
        """Write blocks to a raw disk file."""
        path, block, copies = self.home(host) / file, os.urandom(BLOCK_BYTES), size_mib // 2
        path.touch()
        with path.open("r+b") as disk:
            disk.seek(FIRST_BLOCK * BLOCK_BYTES)
            disk.writelines([block] * copies)
        return Blocks(BOOT_DISK, copies, hashlib.md5(block).hexdigest())

    def check_file(self, host, file, blocks):
        with (path := self.home(host) / file).open("rb") as disk:
            disk.seek(FIRST_BLOCK * BLOCK_BYTES)
            found = {hashlib.md5(disk.read(BLOCK_BYTES)).hexdigest() for _ in range(blocks.copies)}
        path.unlink()
        assert found == {blocks.md5}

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
