"""Lab lifecycle and faults: create, remove, inspect, partition the network, kill and revive hosts."""

from __future__ import annotations

import functools
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.web import TOKEN_PREFIX
from lucos.cluster.join.setup import SetupOptions
from lucos.cluster.pki import create_authority, create_keyring
from lucos.common.atomic_files import write_durably
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, UnknownObject
from lucos.common.retries import Attempts
from lucos.hypervisors.adapters import chosen_driver, find_driver
from lucos.hypervisors.settings import LIBVIRT_DRIVER
from lucos.images.formats.reader import open_disks
from lucos.images.formats.writer import export_disk
from lucos.lab import cgroups, host, network
from lucos.lab.host import STORE
from lucos.lab.processes import JOIN, PATIENCE_S
from lucos.lab.record import (
    DATA_ROOT,
    RUNTIME_ROOT,
    Cut,
    Host,
    LabRecord,
    check_name,
    check_record,
    data_dir,
    exclusive,
    read_record,
    runtime_dir,
    write_record,
)
from lucos.lab.requirements import check_machine, require_root
from lucos.resources.schedulers.queue import Assumptions, PolicySettings, QueueSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.storage.library import Library

Echo = Callable[[str], None]

_PROCESSES_PER_HOST = 2  # its agent, and its guests

QUICK_QUEUE = QueueSettings(
    PolicySettings(run_s_min=30.0, sleep_s_min=20.0, patience_s=15.0),
    Assumptions(settle_s=25.0),
    period_s=5.0,
    lease_s=9.0,
    lost_s=60.0,
)
"""Queue settings for guests that boot in seconds and work for minutes."""


def _quiet(_line: str) -> None:
    pass


class HostState(msgspec.Struct, frozen=True):
    """One host. `status` is up, cut (named in a cut) or killed (neither agent nor libvirtd runs).

    `pids` holds `agent`, `libvirtd` and `etcd` when they run, `guests` its QEMU processes. `socket` is the
    agent's and `libvirt_uri` libvirtd's, both as reached from outside the lab.
    """

    name: str
    site: str
    address: str
    status: str
    pids: dict[str, int]
    guests: tuple[int, ...]
    socket: str
    libvirt_uri: str
    agent_log: str


class LabState(msgspec.Struct, frozen=True):
    """A lab at one moment."""

    name: str
    sites: int
    rtt_ms: float
    cpus: float
    memory_mib: int
    hosts: tuple[HostState, ...]
    cuts: tuple[Cut, ...]
    registry: str = "sqlite"
    autonomous: tuple[str, ...] = ()

    def cell_of(self, host: HostState) -> tuple[HostState, ...]:
        """The hosts that share a registry with `host`, which is one of them."""
        if host.site in self.autonomous:
            return tuple(other for other in self.hosts if other.site == host.site)
        return tuple(other for other in self.hosts if other.site not in self.autonomous)

    def host(self, name: str) -> HostState:
        """The host of that name; raises `UnknownObject`."""
        for state in self.hosts:
            if state.name == name:
                return state
        raise UnknownObject(f"lab {self.name} has no host {name!r}")


def lab_up(
    name: str = "lab",
    *,
    nodes: int,
    sites: int = 1,
    rtt_ms: float = 0,
    cpus: float = 0.5,
    memory_mib: int = 1024,
    registry: str = "sqlite",
    scheduler: SchedulerSettings | None = None,
    nat: bool = False,
    autonomous: Iterable[str] = (),
    agents: bool = True,
    luc: list[str] | None = None,
    driver: str = "",
    program: str = "",
    say: Echo = _quiet,
) -> LabState:
    """Make `nodes` hosts on `sites` sites `rtt_ms` apart, each with `cpus` cores for its guests.

    With `nat` the last site is behind NAT, and h1 is its relay.
    The sites named in `autonomous` each get their own CA, image store and etcd, whatever `registry` says.
    With `registry="etcd"` the first hosts each run an etcd member; otherwise all share an SQLite file. `luc`
    is the command that starts the CLI, with an absolute path; agents run it. When anything fails, what was
    made is removed. Raises `InputError`, `EnvironmentMissing`, `AlreadyExists`, `OperationFailed`.
    """
    command = tuple(luc or [sys.executable, "-m", "lucos.cli"])
    plan = LabRecord(
        name, nodes, sites, rtt_ms, cpus, memory_mib, agents, command, autonomous=tuple(autonomous)
    )
    if plan.autonomous:  # a host with an SQLite registry cannot invite
        registry = "etcd"
    record = msgspec.structs.replace(
        plan, nat=nat, registry=registry, scheduler=scheduler or SchedulerSettings()
    )
    driver, program = chosen_driver(driver, program)
    record = msgspec.structs.replace(record, driver=driver, program=program)
    check_record(record)
    check_machine(sites=sites, registry=registry)
    if driver != LIBVIRT_DRIVER:  # a lab starts its own libvirtds
        with TemporaryDirectory() as state_dir:
            find_driver(driver).require(
                SetupOptions(state_dir=state_dir, driver=driver, program=program).hypervisor_settings
            )
    with exclusive(name):
        if _exists(name):
            raise AlreadyExists(f"lab {name} exists", hint=f"luc lab down {name} removes it")
        try:
            _build(record, say)
        except BaseException:
            _destroy(name)
            raise
    return lab_state(name)


def lab_together(state: LabState, timeout_s: float = PATIENCE_S) -> None:
    """Wait until every agent sees all hosts of its cell as alive. Raises `OperationFailed` on timeout."""
    deadline_s = time.monotonic() + timeout_s
    for one in state.hosts:
        wanted = {other.name for other in state.cell_of(one)}
        nodes = functools.partial(Client(one.socket).call, requests.Nodes(), answer_timeout_s=timeout_s)
        for _ in Attempts(0.1, deadline_s - time.monotonic()):
            if wanted <= {row.name for row in nodes() if row.status == "alive"}:
                break
        else:
            raise OperationFailed(
                f"{one.name} does not see all hosts of lab {state.name} after {timeout_s:g} s",
                hint=f"its log: {one.agent_log}",
            )


# The autonomous sites of a lab. Each starts as a separate cluster, and then joins the cluster of h1.
def copy_mini(host: Host) -> None:
    """Copy the machine's image `mini`, if there is one, to the image store of the host's site."""
    with closing(Library(STORE.parent)) as machine, closing(Library(host.cell_dir)) as site:
        try:
            about, note = machine.catalogue.get("mini").about, machine.catalogue.resolve("mini").version.note
        except UnknownObject:
            return
        with TemporaryDirectory(dir=host.cell_dir) as folder:
            disk = Path(folder) / "mini.raw"
            export_disk(machine.open("mini"), disk, progress=lambda *_: None)
            site.put("mini", open_disks(disk)[0], note=note, about=about)


def join_site(record: LabRecord, host: Host, say: Callable[[str], None]) -> None:
    """Join the host's site, as `luc cluster join --autonomous` does."""
    first = record.hosts[0]
    invitation = Client(str(first.agent_socket)).call(requests.Invite(), answer_timeout_s=PATIENCE_S)
    join = requests.SiteJoin(first.address, invitation.token)
    output = Client(str(host.agent_socket)).call(join, answer_timeout_s=PATIENCE_S)
    token_file = first.cell_dir / "admin-token"
    if token := re.search(rf"{TOKEN_PREFIX}\w+", "\n".join(output)):  # only the first join has one
        write_durably(token_file, token[0].encode())
    say(f"{host.site} is autonomous; the token for luc site login is in {token_file}")


def _build(record: LabRecord, say: Echo) -> None:
    started_s = time.monotonic()
    data_dir(record.name).mkdir(parents=True, mode=0o700)
    write_record(record)
    for folder in (cell[0].cell_dir for cell in record.cells):
        (folder / "registry").mkdir(parents=True)
        create_authority(folder / "pki")
        create_keyring(folder / "pki/keyring")
    founders = [cell[0] for cell in record.cells[1:]]
    for founder in founders:
        copy_mini(founder)
    network.create_switch(record)
    # A cgroup counts as one process, so other work would starve a whole lab until its hosts seem dead.
    cgroups.weigh(cgroups.tree(record.name), _PROCESSES_PER_HOST * record.nodes)
    first, *rest = record.hosts
    with ThreadPoolExecutor(max_workers=2 * (os.cpu_count() or 1)) as pool:

        def each(step: Callable[[LabRecord, Host], None], hosts: Iterable[Host]) -> None:
            for _ in pool.map(functools.partial(step, record), hosts):
                pass

        each(host.create_host, record.hosts)
        say("hosts and network made")
        each(host.start_etcd, record.etcd_hosts)
        # Start one libvirtd first: it probes QEMU for 8 s, and the others reuse the result.
        host.start_libvirtd(record, first)
        host.keep_capabilities(first)
        each(host.start_libvirtd, rest)
        if record.driver == LIBVIRT_DRIVER:
            say("libvirtd answers on every host")
        for member in record.etcd_hosts:
            host.wait_for_etcd(member)
        if record.agents:
            each(host.start_agent, record.hosts)
            say("an agent answers on every host")
            for founder in founders:
                join_site(record, founder, say)
    say(f"lab {record.name} is up after {time.monotonic() - started_s:.1f} s")


def lab_state(name: str = "lab") -> LabState:
    """The lab as it is now; raises `UnknownObject`."""
    require_root()
    record = read_record(name)
    cut = {name for one in record.cuts for name in one.hosts}
    hosts = tuple(_host_state(one, cut=one.name in cut) for one in record.hosts)
    return LabState(
        name,
        record.sites,
        record.rtt_ms,
        record.cpus,
        record.memory_mib,
        hosts,
        record.cuts,
        record.registry,
        record.autonomous,
    )


def _host_state(one: Host, *, cut: bool) -> HostState:
    found = {
        "agent": host.agent_pid(one),
        "libvirtd": host.libvirtd_pid(one),
        "etcd": cgroups.main_pid(one.cgroup("etcd")),
    }
    pids = {role: pid for role, pid in found.items() if pid is not None}
    return HostState(
        name=one.name,
        site=one.site,
        address=one.address,
        status="killed" if not pids.keys() & {"agent", "libvirtd"} else "cut" if cut else "up",
        pids=pids,
        guests=tuple(host.guest_pids(one)),
        socket=str(one.agent_socket),
        libvirt_uri=host.libvirt_uri(one),
        agent_log=str(one.agent_log),
    )


def lab_list() -> list[str]:
    """The names of this machine's labs, including partly created ones."""
    return sorted(path.name for path in DATA_ROOT.glob("*") if path.is_dir())


def lab_down(name: str = "lab", say: Echo = _quiet) -> None:
    """Kill and remove a lab, even a half-made one. Harmless when there is none."""
    check_name(name)
    require_root()
    with exclusive(name):
        existed = _exists(name)
        _destroy(name)
    kept = "its images and stored disks stay in this machine's image store: luc image ls --all"
    say(f"lab {name} is down; {kept}" if existed else f"there is no lab {name}")


def _exists(name: str) -> bool:
    return any(path.exists() for path in (data_dir(name), runtime_dir(name), cgroups.tree(name)))


def _destroy(name: str) -> None:
    # Namespaces, their mounts and links live only in the processes that the cgroups own.
    cgroups.destroy(name)
    host.forget_disks(name)
    # The record goes last: until then the lab is listed and `lab_up` refuses its name.
    for path in (runtime_dir(name), data_dir(name)):
        if path.exists():
            shutil.rmtree(path)
    for root in (RUNTIME_ROOT, DATA_ROOT):
        with suppress(OSError):  # other labs remain
            root.rmdir()


def lab_cut(
    name: str,
    hosts: Iterable[str],
    *,
    peers: Iterable[str] = (),
    from_site: str = "",
    oneway: bool = False,
) -> None:
    """Cut each of `hosts` from `peers` and the hosts of `from_site`; with neither, from every other host.

    A site in `hosts` stands for its hosts, which by default still reach each other.
    With `oneway` only what `hosts` send is lost, and they still hear the others. Cuts add up until healed.
    """
    require_root()
    with exclusive(name):
        record = read_record(name)
        cut = network.plan_cut(record, hosts, peers, from_site, oneway=oneway)
        _apply_cuts(record, (*record.cuts, cut))


def lab_heal(name: str = "lab") -> None:
    """Heal all network partitions."""
    require_root()
    with exclusive(name):
        _apply_cuts(read_record(name), ())


def _apply_cuts(record: LabRecord, cuts: tuple[Cut, ...]) -> None:
    record = msgspec.structs.replace(record, cuts=cuts)
    write_record(record)
    network.apply_cuts(record)


def _find(name: str, host_name: str) -> tuple[LabRecord, Host]:
    require_root()
    record = read_record(name)
    return record, record.host(host_name)


def lab_kill(name: str, host_name: str) -> None:
    """SIGKILL agent, libvirtd, guests and the member of etcd of a host."""
    host.kill_host(_find(name, host_name)[1])


def lab_revive(name: str, host_name: str) -> None:
    """Start those daemons of a host that do not run."""
    host.revive_host(*_find(name, host_name))


def lab_seen(name: str, host_name: str, timeout_s: float = 60.0) -> bool:
    """Wait until another host sees this host as alive again. False if none does in time."""
    state = lab_state(name)
    others = [
        one for one in state.cell_of(state.host(host_name)) if one.name != host_name and "agent" in one.pids
    ]
    for _ in Attempts(0.1, timeout_s) if others else ():
        for one in others:
            with suppress(LucError):
                rows = Client(one.socket).call(requests.Nodes())
                if any(row.name == host_name and row.status == "alive" for row in rows):
                    return True
    return not others


def lab_shell_argv(name: str, host_name: str) -> list[str]:
    """The command of a shell inside a host. The shell belongs to the lab, and ends with it."""
    one = _find(name, host_name)[1]
    return ["sh", "-c", JOIN, str(cgroups.tree(name) / one.name), *host.inside(one, "bash")]


def start_agent(name: str, host_name: str) -> None:
    """Start a host's agent if it does not run, and wait until it accepts connections."""
    host.start_agent(*_find(name, host_name))


def stop_agent(name: str, host_name: str) -> None:
    """Ask a host's agent to end (SIGTERM) and wait for it."""
    host.stop_agent(_find(name, host_name)[1])


def kill_agent(name: str, host_name: str) -> None:
    """SIGKILL a host's agent; libvirtd and guests keep running."""
    cgroups.kill_all(_find(name, host_name)[1].cgroup("agent"))


def kill_libvirtd(name: str, host_name: str) -> None:
    """SIGKILL a host's libvirtd; agent and guests keep running."""
    host.kill_libvirtd(_find(name, host_name)[1])


def start_libvirtd(name: str, host_name: str) -> None:
    """Start a host's libvirtd if it does not run, and wait until it answers."""
    host.start_libvirtd(*_find(name, host_name))


def kill_etcd(name: str, host_name: str) -> None:
    """SIGKILL a host's member of etcd; all else keeps running."""
    cgroups.kill_all(_find(name, host_name)[1].cgroup("etcd"))


def start_etcd(name: str, host_name: str) -> None:
    """Start a host's etcd member again, with its data. It serves as soon as there is a quorum."""
    host.start_etcd(*_find(name, host_name))
