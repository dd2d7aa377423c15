"""The fault campaign on four stock Debian servers: `tests/servers/campaign.py --faults 20 --seed 1`."""

from __future__ import annotations

import argparse
import shlex
import sys
import time
from functools import partial
from pathlib import Path

import half_way
from machines import Bed, run

from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.lab import processes
from lucos.lab.campaign import run_on
from lucos.lab.campaign.testbed import DISK_MIB, DRIVE, ON_DRIVE, Heal
from lucos.simulator.campaign import Kind
from servers import Servers
from support.stock_debian import newest_package, with_package

HOSTS = 4

# What a host sends is lost, and it hears the others.
_SILENT = (
    "add table inet campaign; "
    "add chain inet campaign out { type filter hook output priority 0; }; "
    'add rule inet campaign out oifname "host0" drop'
)


class ServersGround:
    """Whole machines as the ground of a campaign. What is killed there, systemd starts again."""

    # They stand on one switch, so there are no sites to cut apart.
    kinds = tuple(kind for kind in Kind if kind is not Kind.SITES_CUT)
    link = "host0"

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self.hosts = tuple(servers.machines)

    def client(self, host: str) -> Client:
        return self._servers.client(host)

    def state_dir(self, host: str) -> Path:
        return self._servers.machines[host].root / "var/lib/luc"

    def run_dir(self, host: str) -> Path:
        return Path(f"/proc/{self._servers.machines[host].init}/root") / "run"

    def run(self, host: str, *argv: str) -> None:
        processes.run(self._servers.machines[host].command(*argv))

    def kill_guest(self, host: str, pid: int) -> None:
        self.run(host, "kill", "-KILL", str(pid))

    def targets(self, kind: Kind) -> list[str]:
        if kind in (Kind.REGISTRY_KILLED, Kind.SLOW_DRIVE):
            return [host for host in self.hosts if (self.state_dir(host) / "etcd.env").exists()]
        return list(self.hosts)

    def inflict(self, kind: Kind, target: str) -> Heal:
        machine = self._servers.machines[target]
        match kind:
            case Kind.AGENT_KILLED:
                return self._kill(target, "luc-agent")
            case Kind.AGENT_STOPPED:
                self.run(target, "systemctl", "stop", "luc-agent")
                return partial(self.run, target, "systemctl", "start", "luc-agent")
            case Kind.AGENT_HUNG:
                self._signal(target, "luc-agent", "STOP")
                return partial(self._signal, target, "luc-agent", "CONT")
            case Kind.LIBVIRTD_KILLED:
                return self._kill(target, "libvirtd")
            case Kind.REGISTRY_KILLED:
                return self._kill(target, "luc-registry")
            case Kind.HOST_KILLED:
                machine.cut()
                return partial(self._boot, target)
            case Kind.HOST_CUT:
                machine.plug(False)
                return partial(machine.plug, True)
            case Kind.ONEWAY_CUT:
                self.run(target, "nft", _SILENT)
                return partial(self.run, target, "nft", "delete table inet campaign")
        return half_way.FAULTS[kind](machine)

    def _signal(self, host: str, unit: str, signal: str) -> None:
        self.run(host, "systemctl", "kill", "--kill-whom=main", f"--signal={signal}", unit)

    def _kill(self, host: str, unit: str) -> Heal:
        self._signal(host, unit, "KILL")
        return partial(self.run, host, "systemctl", "start", unit)

    def _boot(self, host: str) -> None:
        self._servers.machines[host].start()
        self._servers.machines[host].wait()

    def lost_checkpoints(self, checkpoints: list[str]) -> list[str]:
        lost = []
        for words in (*(("info", shlex.quote(name)) for name in checkpoints), ("verify",)):
            try:
                self._servers.luc("h1", "image", *words)
            except RuntimeError as error:
                lost.append(str(error))
        return lost


def make_servers(bed: Bed) -> Servers:
    """A LUC of four machines, as an administrator makes it; they have little room for the disks of VMs."""
    machines = bed.up(HOSTS, with_package(newest_package(), more=("libfaketime",)))
    for machine in machines:
        # Mounted from outside, so that a power cut leaves it as it is.
        machine.cut()
        place = machine.root / DRIVE.lstrip("/")
        place.mkdir(parents=True, exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m,mode=755", "luc", place)
        run("sh", "-ec", ON_DRIVE, cwd=place.parent)
        half_way.give_registry_drive(machine)
        machine.start()
    for machine in machines:
        machine.wait()
    servers = Servers(bed, machines)
    servers.set_up()
    return servers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=20, help="how many")
    parser.add_argument("--seed", type=int, default=1, help="chooses their order")
    parser.add_argument("--only", type=Kind, nargs="+", metavar="KIND", help="such as 'wrong clock'")
    parser.add_argument("--report", type=Path, help="write what happened as JSON")
    parser.add_argument("--source", type=Path, help="a checkout whose code they run instead of the package's")
    parser.add_argument("--bed", default="campaign", help="the name of the machines' bed")
    parser.add_argument("--keep", action="store_true", help="leave the machines on when something was lost")
    asked = parser.parse_args()
    bed = Bed(asked.bed, asked.source and asked.source.resolve())
    broken = "it did not come to its end"
    try:
        began_s = time.monotonic()
        servers = make_servers(bed)
        print(f"{HOSTS} hosts are one cluster after {time.monotonic() - began_s:.0f} s", flush=True)
        say = partial(print, flush=True)
        ground = ServersGround(servers)
        ground.kinds = tuple(asked.only or ground.kinds)
        broken = "; ".join(run_on(ground, asked.seed, asked.faults, asked.report, say).broken)
    except LucError as error:
        broken = error.message
    finally:
        if broken and asked.keep:
            print(
                f"look at them: python tests/servers/machines.py --bed {asked.bed} sh h1; remove them: … down"
            )
        else:
            bed.down()
    if broken:
        sys.exit(f"what must hold did not: {broken}")


if __name__ == "__main__":
    main()
