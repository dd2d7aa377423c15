"""A lab's record on disk, and the names, addresses and folders that derive from it.

The record is written before anything else is made, and every name derives from it. So a lab can always be
found and fully removed, whichever part of it was killed.
"""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.common.errors import InputError, OperationFailed, Refused, UnknownObject
from lucos.hypervisors.settings import LIBVIRT_DRIVER
from lucos.lab.cgroups import tree
from lucos.lab.processes import wait_until
from lucos.model.ready import ready
from lucos.resources.schedulers.strategies import SchedulerSettings

RUNTIME_ROOT = Path("/run/luc-lab")
DATA_ROOT = Path("/var/lib/luc-lab")
REGISTRIES = ("sqlite", "etcd")
NODES_MAX = 32
SITES_MAX = 8
RTT_MS_MAX = 10_000
LOCK_TIMEOUT_S = 10.0

# Kept short: a unix socket's path, which holds the name, has at most 107 bytes.
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,22}[a-z0-9])?")

Part = Literal["etcd", "agent", "disks", "guests", "watchdog", "wireguard"]
"""The cgroups of a host. The disk service, the watchdog and wireguard-go outlive the agent.

`guests` includes libvirtd. Only that cgroup has a CPU quota, which is the host's capacity.
"""


class Host(msgspec.Struct, frozen=True):
    """One host of a lab; hosts and sites count from 1."""

    lab: str
    number: int
    site_number: int
    nat: bool = False
    autonomous: bool = False

    @property
    def name(self) -> str:
        return f"h{self.number}"

    @property
    def site(self) -> str:
        return f"s{self.site_number}"

    @property
    def address(self) -> str:
        if self.nat and self.autonomous:
            return f"192.168.77.{self.number}"
        return f"{'198.18' if self.nat else '10.77'}.{self.site_number}.{self.number}"

    @property
    def mac(self) -> str:
        return f"02:4c:55:43:{self.site_number:02x}:{self.number:02x}"

    @property
    def run_dir(self) -> Path:
        """What the host sees as /run."""
        return RUNTIME_ROOT / self.lab / self.name

    @property
    def root_dir(self) -> Path:
        """The host's private files: `etc/luc` in this folder is its /etc/luc."""
        return DATA_ROOT / self.lab / self.name

    @property
    def cell_dir(self) -> Path:
        """The folder with the CA of the host's cell. An autonomous site also has its image store here."""
        return data_dir(self.lab) / self.site if self.autonomous else data_dir(self.lab)

    @property
    def agent_socket(self) -> Path:
        return self.run_dir / "luc/agent.sock"

    @property
    def libvirt_socket(self) -> Path:
        return self.run_dir / "libvirt/libvirt-sock"

    @property
    def agent_log(self) -> Path:
        return self.log("agent")

    def log(self, daemon: str) -> Path:
        return self.root_dir / f"{daemon}.log"

    def cgroup(self, part: Part) -> Path:
        return tree(self.lab) / f"{self.name}-{part}"


class Cut(msgspec.Struct, frozen=True):
    """What `hosts` and `peers` send each other is dropped; with `oneway` only what `hosts` send."""

    hosts: tuple[str, ...]
    peers: tuple[str, ...]
    oneway: bool

    def pairs(self) -> set[tuple[str, str]]:
        """(sender, receiver) of every direction that is cut."""
        pairs = {(host, peer) for host in self.hosts for peer in self.peers if host != peer}
        return pairs if self.oneway else pairs | {(peer, host) for host, peer in pairs}


@ready
class LabRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What `lab_up` was asked for, and the cuts made since."""

    name: str
    nodes: int
    sites: int
    rtt_ms: float
    cpus: float
    memory_mib: int
    agents: bool
    luc: tuple[str, ...]
    cuts: tuple[Cut, ...] = ()
    registry: str = "sqlite"
    scheduler: SchedulerSettings = SchedulerSettings()
    nat: bool = False
    driver: str = LIBVIRT_DRIVER
    program: str = ""
    autonomous: tuple[str, ...] = ()

    @property
    def hosts(self) -> tuple[Host, ...]:
        """Neighbours in number share a site, and sites differ by at most one host."""
        sites = (number * self.sites // self.nodes + 1 for number in range(self.nodes))
        return tuple(
            Host(self.name, n, site, self.nat and site == self.sites, f"s{site}" in self.autonomous)
            for n, site in enumerate(sites, 1)
        )

    def cell_of(self, host: Host) -> tuple[Host, ...]:
        """The hosts that share a registry with `host`, which is one of them."""
        return tuple(other for other in self.hosts if other.cell_dir == host.cell_dir)

    @property
    def cells(self) -> tuple[tuple[Host, ...], ...]:
        """The hosts of all ordinary sites, then those of each autonomous site."""
        return tuple(dict.fromkeys(map(self.cell_of, self.hosts)))

    def voters_of(self, host: Host) -> tuple[Host, ...]:
        """The etcd members of the host's cell: three, of which one may fail, or one, as two are no safer."""
        if self.registry != "etcd":
            return ()
        able = tuple(other for other in self.cell_of(host) if other.autonomous or not other.nat)
        return able[: 3 if len(able) >= 3 else 1]

    @property
    def etcd_hosts(self) -> tuple[Host, ...]:
        """The hosts with an etcd member."""
        return tuple(voter for cell in self.cells for voter in self.voters_of(cell[0]))

    @property
    def consoles(self) -> dict[str, Path]:
        """Each host's folder with the console logs of its guests."""
        return {host.name: host.root_dir / "var/lib/luc/console" for host in self.hosts}

    def host(self, name: str) -> Host:
        for host in self.hosts:
            if host.name == name:
                return host
        raise UnknownObject(f"lab {self.name} has no host {name!r}", hint=f"it has h1 to h{self.nodes}")

    def hosts_at(self, site: str) -> list[Host]:
        hosts = [host for host in self.hosts if host.site == site]
        if not hosts:
            raise UnknownObject(f"lab {self.name} has no site {site!r}", hint=f"it has s1 to s{self.sites}")
        return hosts


def check_record(record: LabRecord) -> None:
    """Raise `InputError` naming the number that is out of bounds."""
    cores = os.cpu_count() or 1
    check_name(record.name)
    for what, value, least, most in (
        ("nodes", record.nodes, 1, NODES_MAX),
        ("sites", record.sites, 1, min(SITES_MAX, record.nodes)),
        ("rtt_ms", record.rtt_ms, 0, RTT_MS_MAX),
        ("cpus", record.cpus, 0.05, cores),
        ("memory_mib", record.memory_mib, 64, 1024 * 1024),
    ):
        if not least <= value <= most:
            raise InputError(f"{what} is {value:g}: a lab takes {least:g} to {most:g}")
    if record.registry not in REGISTRIES:
        raise InputError(f"registry is {record.registry!r}: a lab has {' or '.join(REGISTRIES)}")
    if record.nat and record.sites == 1:
        raise InputError("nat puts the last site behind NAT, and there is one site", hint="add --sites 2")
    if record.rtt_ms and record.sites == 1:
        raise InputError(
            "rtt_ms is the round trip between sites, and there is one site", hint="add --sites 2"
        )
    for site in record.autonomous:
        _check_autonomous(record, site)


def _check_autonomous(record: LabRecord, site: str) -> None:
    first = next((host for host in record.hosts if host.site == site), None)
    if first is None:
        raise InputError(f"the lab has no site {site!r}", hint="--sites 3 makes the sites s1, s2 and s3")
    if first.site_number == 1:
        raise InputError("s1 is the site that autonomous sites join", hint="use --sites 2 --autonomous s2")
    if record.nat and not record.hosts[-1].autonomous:
        raise InputError(
            "the site behind NAT must be autonomous too", hint=f"add --autonomous s{record.sites}"
        )


def check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise InputError(
            f"{name!r} is not a lab name", hint="use at most 24 small letters, digits and inner hyphens"
        )


def runtime_dir(name: str) -> Path:
    return RUNTIME_ROOT / name


def data_dir(name: str) -> Path:
    return DATA_ROOT / name


def write_record(record: LabRecord) -> None:
    """Replace the record on disk in one step."""
    path = data_dir(record.name) / "lab.json"
    write_durably(path, msgspec.json.format(msgspec.json.encode(record)), 0o666)


def read_record(name: str) -> LabRecord:
    """The record of a lab; raises `UnknownObject` if there is no such lab."""
    check_name(name)
    path = data_dir(name) / "lab.json"
    try:
        return msgspec.json.decode(path.read_bytes(), type=LabRecord)
    except FileNotFoundError:
        if data_dir(name).exists():
            raise OperationFailed(
                f"lab {name} was never finished", hint=f"luc lab down {name} removes it"
            ) from None
        raise UnknownObject(f"no lab {name!r}", hint="luc lab ls shows those that exist") from None
    except msgspec.MsgspecError as error:
        raise OperationFailed(f"{path}: {error}", hint=f"luc lab down {name} removes the lab") from None


@contextmanager
def exclusive(name: str) -> Iterator[None]:
    """Lock the lab against other commands that change it. Raises `Refused` if the wait times out.

    The lock is an abstract socket: the kernel frees it when its holder dies, and no file is left behind.
    """
    with socket.socket(socket.AF_UNIX) as lock:

        def taken() -> bool:
            try:
                lock.bind(f"\0luc-lab/{name}")
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                return False
            return True

        try:
            wait_until(taken, LOCK_TIMEOUT_S, f"waiting for lab {name}")
        except OperationFailed:
            raise Refused(f"another command is changing lab {name}", hint="try again when it ends") from None
        yield
