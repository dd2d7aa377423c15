"""Live migrations of a real guest between two lab hosts, by turns with `virsh migrate --tls`. Needs root.

The guest's page cache holds its /usr. The disk is copied before the clock starts, as virsh copies none.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shlex
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path

from lucos.cluster.disk_service import hypervisor_settings
from lucos.control.config import load_config
from lucos.hypervisors.conformance import VM, Client
from lucos.hypervisors.disk_client import Disks
from lucos.images.formats.reader import open_disks
from lucos.lab import host as hosts
from lucos.lab import network
from lucos.lab.conformance import opened, two_hosts
from lucos.lab.processes import run
from lucos.lab.record import Host, data_dir, read_record
from lucos.model import Boot, Migrate, VmSpec
from lucos.storage import protocol
from lucos.storage.library import Library

MIB = 2**20
_READ = "tar c /usr 2>/dev/null | md5sum"
# Rewrites pages that do not compress, and exits if one has lost a write.
_DIRTY = """
import itertools, os, sys, time
rate_mibps = int(sys.argv[1])
memory = bytearray(os.urandom(1 << 20)) * rate_mibps
memory[::4096] = bytes(256 * rate_mibps)
if os.fork(): sys.exit()
for turn in itertools.count():
    began_s = time.monotonic()
    for mib in range(rate_mibps):
        pages = slice(mib << 20, mib + 1 << 20, 4096)
        assert memory[pages] == bytes([turn % 256]) * 256
        memory[pages] = bytes([(turn + 1) % 256]) * 256
        time.sleep(max(0, began_s + (mib + 1) / rate_mibps - time.monotonic()))
"""


class Guest:
    def __init__(self, client: Client, pair: Sequence[Host], spec: VmSpec, disk: str) -> None:
        self._client, self._spec, self._disk = client, spec, disk
        self.here, self.there = pair

    async def shell(self, line: str) -> bytes:
        """Run a line in the guest, which must be on h1."""
        ran = await self._client.ran(line)
        while ran.code is None:
            ran = await self._client.ran(pid=ran.pid)
        assert ran.code == 0, ran
        return ran.out

    async def luc(self) -> float:
        action = Migrate(VM, self.here.name, self.there.name)
        return (await self._client.done(action, self.here.name, timeout_s=0.0)).downtime_ms

    async def virsh(self) -> None:
        disks, address = _disks(self.here), self.there.address
        disks.ask(protocol.Send(disk=self._disk, address=f"{address}:{_settings(self.here).disks_port}"))
        migrate = ["migrate", "--live", "--tls", VM, hosts.libvirt_uri(self.there), f"tcp://{address}"]
        await asyncio.to_thread(run, ["virsh", "-c", hosts.libvirt_uri(self.here), *migrate])
        disks.gone(self._disk, self._spec)

    async def measure(self, migrate: Callable[[], Awaitable[float | None]]) -> float:
        disks = _disks(self.here)
        while (
            disks.elsewhere_bytes(self._disk, self._spec) is not None
            or disks.precopy(self._disk, self.there.address, 0) is not None
        ):
            await asyncio.sleep(0.1)
        before = self._counters()
        downtime_ms = await migrate()
        took_s, cpu_s, sent_mib = (b - a for a, b in zip(before, self._counters(), strict=True))
        pause = f", paused {downtime_ms:.0f} ms" if downtime_ms else ""
        print(f"  {migrate.__name__:5} {took_s:5.2f} s, CPU {cpu_s:5.2f} s, {sent_mib:4.0f} MiB sent{pause}")
        self.here, self.there = self.there, self.here
        await asyncio.sleep(1.0)  # the destination takes the disk over
        return took_s

    async def compare(self, title: str, rounds: int) -> None:
        print(title)
        ratios = [await self.measure(self.luc) / await self.measure(self.virsh) for _ in range(rounds)]
        print(f"  luc takes {statistics.median(ratios):.2f} times as long")

    def _counters(self) -> tuple[float, float, float]:
        """The time, the CPU time of the whole machine, and the MiB that this host has sent."""
        user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
        cpu_s = (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")
        return time.monotonic(), cpu_s, network.sent_bytes(self.here) / MIB


def _settings(host: Host):
    return hypervisor_settings(load_config(host.root_dir / "etc/luc/agent.toml"))


def _disks(host: Host) -> Disks:
    settings, pid = _settings(host), network.holder_pid(host.lab, host.name)
    return Disks(Path(f"/proc/{pid}/root{settings.disks_dir}"), settings.disks_port)


def give_qemu_certificates(pair: Sequence[Host]) -> None:
    """QEMU refuses the hosts' own, which permit no key encipherment."""
    folder, names = data_dir(pair[0].lab), ",".join(f"IP:{host.address}" for host in pair)
    leaf = f"-CA {folder}/ca-cert.pem -CAkey {folder}/ca-key.pem -addext basicConstraints=CA:FALSE"
    for role, more in (("ca", ""), ("server", leaf), ("client", leaf)):
        request = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={role} -addext subjectAltName={names}"
        run(f"{request} -keyout {folder}/{role}-key.pem -out {folder}/{role}-cert.pem {more}".split())
    for host in pair:
        with (host.root_dir / "etc/libvirt/qemu.conf").open("a") as file:
            file.write(f'migrate_tls_x509_cert_dir = "{folder}"\n')
        hosts.kill_libvirtd(host)
        hosts.start_libvirtd(read_record(host.lab), host)


async def boot(client: Client, pair: Sequence[Host], memory_mib: int) -> Guest:
    spec = VmSpec(VM, "ve", "guest", memory_mib=memory_mib)
    await client.done(Boot(VM, "h1"), spec=spec)
    guest = Guest(client, pair, spec, *await client.disks())
    async with asyncio.timeout(600):
        while True:
            try:
                await guest.shell("true")
                return guest
            except AssertionError:  # its agent has not started
                await asyncio.sleep(2.0)


async def play(pair: Sequence[Host], options: argparse.Namespace) -> None:
    async with opened(pair) as both:
        guest = await boot(Client(both), pair, options.memory_mib)
        checksum = await guest.shell(_READ)
        await guest.compare("an unlimited link", options.rounds)
        network.limit_link(pair[0], options.link_mibps)
        await guest.compare(f"a link of {options.link_mibps} MiB/s", options.rounds)
        assert await guest.shell(_READ) == checksum
        print(f"the same link, while the guest dirties {2 * options.link_mibps} MiB/s of random data")
        await guest.shell(f"python3 -Bc {shlex.quote(_DIRTY)} {2 * options.link_mibps} >/dev/null 2>&1")
        for _ in pair:
            await guest.measure(guest.luc)
        await guest.shell("sleep 2; grep -qs 'iter[t]ools' /proc/*/cmdline")
        print("the guest's memory is intact")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image", type=Path, help="a Linux disk for BIOS, with qemu-guest-agent and python3")
    parser.add_argument("--memory-mib", type=int, default=2048)
    parser.add_argument("--link-mibps", type=int, default=50)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with two_hosts("libvirt", "") as pair:
        with closing(Library(data_dir(pair[0].lab))) as images:
            images.put("guest", open_disks(options.image)[0], note="", about={})
        give_qemu_certificates(pair)
        asyncio.run(play(pair, options))


if __name__ == "__main__":
    main()
