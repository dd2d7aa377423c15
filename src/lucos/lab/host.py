"""One host of a lab: its namespaces, its libvirtd and its agent."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import socket
import uuid
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import get_args

from lucos.actors.real.etcd import member
from lucos.cluster.disk_service import hypervisor_settings, service_command
from lucos.cluster.pki import issue_certificate
from lucos.common.atomic_files import replacing
from lucos.common.child_processes import run_program
from lucos.common.errors import LucError, OperationFailed
from lucos.control.config import (
    LAB_REGISTRY,
    MEMBERSHIP_PORT,
    AgentConfig,
    HypervisorConfig,
    Identity,
    NetworkConfig,
    RegistryConfig,
    Relay,
    dump_config,
    load_config,
)
from lucos.control.config import Host as Capacity
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.disks.service import control
from lucos.hostnet.wireguard import DEVICE, userspace_program
from lucos.hypervisors.settings import LIBVIRT_DRIVER
from lucos.hypervisors.watchdog_control import watchdog_command
from lucos.lab import cgroups
from lucos.lab.network import connect_host, holder_pid
from lucos.lab.processes import JOIN, PATIENCE_S, run, start, wait_until
from lucos.lab.record import Host, LabRecord, Part, data_dir
from lucos.storage.jobfiles import JobFiles
from lucos.storage.library import Library

STORE = Path("/var/lib/luc/store")
# libvirt takes 8 s to probe QEMU's capabilities, so the result is cached for later hosts and labs.
CAPABILITIES = Path("/var/cache/luc-lab/capabilities")
STOP_TIMEOUT_S = 90.0  # as systemd's

_ASK_HEALTH = r"""
exec 3<>"/dev/tcp/$0/$1" && printf 'GET /health HTTP/1.0\r\n\r\n' >&3 && grep -q '"true"' <&3
"""

_PROGRAM = "/etc/luc/hypervisor"
# Guests belong to the host's capacity, and outlive its agent.
_JOIN_GUESTS = """#!/bin/sh
[ "$1" != start ] || echo $$ >/var/lib/luc/guests-cgroup/cgroup.procs
exec {program} "$@"
"""

_SCRIPT = Path(__file__).with_name("host.sh")
_PLACES = ("etc/libvirt", "etc/luc", "var/cache/libvirt", "var/lib/libvirt", "var/log/libvirt")
_LEARNT = "var/cache/libvirt/qemu/capabilities"
_CLUSTER_PLACES = ("var/lib/luc/store", "var/lib/luc/registry")

_LIBVIRTD_CONF = """auth_unix_ro = "none"
auth_unix_rw = "none"
unix_sock_group = "root"
host_uuid = "{uuid}"
log_outputs = "3:stderr"
"""
_QEMU_CONF = """user = "root"
group = "root"
dynamic_ownership = 0
remember_owner = 0
security_driver = "none"
cgroup_controllers = []
namespaces = []
stdio_handler = "file"
keepalive_interval = 2
keepalive_count = 3
"""

CLIENT_PORT = 2379
PEER_PORT = 2380
HEALTH_PORT = 2381


def create_host(record: LabRecord, host: Host) -> None:
    """Make the host's files, namespaces and link; nothing runs in it yet."""
    for place in (*_PLACES, *_CLUSTER_PLACES):
        (host.root_dir / place).mkdir(parents=True)
    _make_run_dir(host)
    store = host.cell_dir / "store" if host.autonomous else STORE
    for shared in (store, Path("/etc/luc")):
        shared.mkdir(parents=True, exist_ok=True)
    names = "".join(f"{other.address} {other.name}\n" for other in record.hosts)
    (host.root_dir / "etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
    libvirt = host.root_dir / "etc/libvirt"
    libvirtd_conf = _LIBVIRTD_CONF.format(uuid=uuid.uuid4())
    (libvirt / "libvirtd.conf").write_text(libvirtd_conf)
    (libvirt / "qemu.conf").write_text(_QEMU_CONF)
    _write_agent_files(record, host)
    for part in ("", "-agent", "-guests", "-disks", "-watchdog", "-etcd"):
        cgroups.create(host.lab, host.name + part)
    registry = host.cell_dir / "registry"
    shell = ["sh", str(_SCRIPT), host.name, *map(str, (host.root_dir, host.run_dir, store, registry))]
    if record.program:
        shell.append(str(host.cgroup("guests")))
    start(cgroups.tree(host.lab) / host.name, ["unshare", "--mount", "--uts", "--net", *shell])
    connect_host(host)


def inside(host: Host, *argv: str) -> list[str]:
    """The command that runs `argv` in the host."""
    pid = holder_pid(host.lab, host.name)
    return ["nsenter", f"--target={pid}", "--mount", "--uts", "--net", "--", *argv]


def agent_pid(host: Host) -> int | None:
    return cgroups.main_pid(host.cgroup("agent"))


def guest_pids(host: Host) -> list[int]:
    """The QEMU processes of the host."""
    return [pid for pid in cgroups.pids(host.cgroup("guests")) if _command(pid).startswith("qemu")]


def libvirtd_pid(host: Host) -> int | None:
    for pid in cgroups.pids(host.cgroup("guests")):
        if _command(pid) == "libvirtd" and os.getsid(pid) == pid:
            return pid
    return None


def start_libvirtd(record: LabRecord, host: Host) -> None:
    """Start libvirtd if it does not run, and wait until it has answered a client."""
    group = host.cgroup("guests")
    if record.driver == LIBVIRT_DRIVER and libvirtd_pid(host) is None:
        _copy_capabilities(CAPABILITIES, host.root_dir / _LEARNT)
        command = ["libvirtd", "-f", "/etc/libvirt/libvirtd.conf", "-p", "/run/libvirtd.pid"]
        start(group, inside(host, *command), log=host.log("libvirtd"))
        what = f"libvirtd of {host.name}"
        _wait_for_socket(host.libvirt_socket, group, what, host.log("libvirtd"))
        # This returns only after libvirtd has probed QEMU, so the first guest need not wait for that.
        run(["virsh", "-q", "-c", libvirt_uri(host), "capabilities"])
    cgroups.limit_cpu(group, record.cpus)


def keep_capabilities(host: Host) -> None:
    """Cache the QEMU capabilities that this host's libvirtd probed, for libvirtds started later."""
    _copy_capabilities(host.root_dir / _LEARNT, CAPABILITIES)


def _copy_capabilities(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for learnt in source.glob("*.xml"):
        # Another lab may be reading or writing the same file.
        with replacing(target / learnt.name) as temporary:
            shutil.copy(learnt, temporary)


def libvirt_uri(host: Host) -> str:
    """How libvirt's clients outside the lab reach this host."""
    return f"qemu+unix:///system?socket={host.libvirt_socket}"


def kill_libvirtd(host: Host) -> None:
    """SIGKILL libvirtd; the guests keep running."""
    pid = libvirtd_pid(host)
    if pid is not None:
        group = host.cgroup("guests")
        cgroups.signal_process(group, pid, signal.SIGKILL)
        wait_until(lambda: pid not in cgroups.pids(group), PATIENCE_S, f"killing {pid}")


def member_command(
    name: str, addresses: Mapping[str, str], data: Path, certificates: Path | None = None
) -> list[str]:
    """The command of member `name`. `addresses` has all members by name, and `data` is its folder.

    With `certificates`, a folder with `ca.pem`, `host.pem` and `host.key`, all connections use mutual TLS,
    except `GET /health` at `HEALTH_PORT`.
    """
    secure = certificates is not None
    peers = {one: member.url(at, PEER_PORT, secure=secure) for one, at in addresses.items()}
    client = client_url(addresses[name], secure=secure)
    files = None
    if certificates:
        files = certificates / "ca.pem", certificates / "host.pem", certificates / "host.key"
    options = member.member_options(name, client, peers, data, files)
    options["listen-metrics-urls"] = member.url(addresses[name], HEALTH_PORT, secure=False)
    return member.as_command(options)


def client_url(address: str, *, secure: bool) -> str:
    """Where a member answers clients."""
    return member.url(address, CLIENT_PORT, secure=secure)


def start_etcd(record: LabRecord, host: Host) -> None:
    """Start the host's etcd member, with its existing data, if it has one that does not run."""
    if host in record.etcd_hosts and not cgroups.pids(host.cgroup("etcd")):
        addresses = {member.name: member.address for member in record.voters_of(host)}
        command = member_command(host.name, addresses, Path("/var/lib/luc/etcd"), Path("/etc/luc"))
        start(host.cgroup("etcd"), inside(host, *command), log=host.log("etcd"))


def wait_for_etcd(host: Host) -> None:
    """Wait until the host's etcd member is healthy, which needs a quorum."""
    probe = inside(host, "bash", "-c", _ASK_HEALTH, host.address, str(HEALTH_PORT))

    def healthy() -> bool:
        if not cgroups.pids(host.cgroup("etcd")):
            raise OperationFailed(
                f"etcd of {host.name} exited; its log ends with:\n{_last_lines(host.log('etcd'))}"
            )
        return run_program(*probe, check=False).returncode == 0

    wait_until(healthy, PATIENCE_S, f"etcd of {host.name} answering", poll_s=0.1)


def start_disks(host: Host) -> None:
    """Start the host's disk service if it does not run, and wait until it answers."""
    group = host.cgroup("disks")
    if not cgroups.pids(group):
        command = service_command(load_config(host.root_dir / "etc/luc/agent.toml"))
        start(group, inside(host, *command), log=host.log("disks"))
        # Go through the host's root, as the disks may be on a file system that only the host has mounted.
        root = Path(f"/proc/{holder_pid(host.lab, host.name)}/root")
        answers = root / "var/lib/luc/guests" / control.NAME
        _wait_for_socket(answers, group, f"the disk service of {host.name}", host.log("disks"))


def start_agent(record: LabRecord, host: Host) -> None:
    """Start the host's agent if it does not run, and wait until its socket accepts."""
    if agent_pid(host) is not None:
        return
    start_disks(host)
    if any(other.site != host.site for other in record.hosts):
        _make_wireguard_device(host)
    if not cgroups.pids(host.cgroup("watchdog")):
        settings = hypervisor_settings(load_config(host.root_dir / "etc/luc/agent.toml"))
        watchdog = watchdog_command(settings.guard, settings.records if record.driver == "command" else None)
        start(host.cgroup("watchdog"), inside(host, *watchdog), log=Path(os.devnull))
    command = inside(host, *record.luc, "agent", "--config", "/etc/luc/agent.toml")
    start(host.cgroup("agent"), command, log=host.agent_log)
    what = f"the agent of {host.name}"
    _wait_for_socket(host.agent_socket, host.cgroup("agent"), what, host.agent_log)


def _make_wireguard_device(host: Host) -> None:
    """Create the WireGuard device. A wireguard-go started by the agent would die with the agent's cgroup."""
    make = f'ip link show {DEVICE} || ip link add {DEVICE} type wireguard || "$0" {DEVICE}'
    command = inside(host, "sh", "-c", f"{make} || true", userspace_program() or "true")
    group = cgroups.create(host.lab, host.cgroup("wireguard").name)
    run(["sh", "-c", JOIN, str(group), "setsid", "--wait", *command])


def stop_agent(host: Host) -> None:
    """Send the agent SIGTERM, as systemd would, and wait. Kill it if it does not end in time."""
    group, pid = host.cgroup("agent"), agent_pid(host)
    if pid is None:
        return
    cgroups.signal_process(group, pid, signal.SIGTERM)
    try:
        wait_until(lambda: not cgroups.pids(group), STOP_TIMEOUT_S, f"stopping the agent of {host.name}")
    except OperationFailed as error:
        left = "its children" if pid not in cgroups.pids(group) else "it"
        text = f"{left} still ran; its log ends with:\n{_last_lines(host.agent_log)}"
        raise OperationFailed(f"{error.message}: {text}") from None
    finally:
        cgroups.kill_all(group)


def kill_host(host: Host) -> None:
    """SIGKILL all that runs on the host, as if it lost power."""
    for part in get_args(Part):
        cgroups.kill_all(host.cgroup(part))
    with suppress(LucError):  # its namespace may be gone
        run(inside(host, "nft", "delete table inet luc"))  # else the kernel keeps serving published ports


def revive_host(record: LabRecord, host: Host) -> None:
    """Start the host's daemons that do not run. Clear its /run first if agent and libvirtd are both dead."""
    if not cgroups.pids(host.cgroup("guests")) and agent_pid(host) is None:
        for path in host.run_dir.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        _make_run_dir(host)
    start_etcd(record, host)
    start_libvirtd(record, host)
    if record.agents:
        start_agent(record, host)


def forget_disks(lab: str) -> None:
    """Delete a lab's VM disks and job files from the machine's image store. The lab must be stopped."""
    with suppress(LucError, OSError):
        JobFiles(lambda: Library(STORE.parent), data_dir(lab) / "pki/ca.pem").keep_only((), young_s=0.0)
    deleted = set()
    with closing(Library(STORE.parent)) as images:
        for folder in data_dir(lab).glob("*/var/lib/luc/guests"):
            with suppress(LucError):  # the lab is removed in any case
                for state in folder.glob(f"*/{MIRROR_STATE}"):
                    Mirror.delete(state.parent, images.blobs)
                    deleted.add(state.parent.name)
        with suppress(LucError):
            images.release_volumes(deleted)


def _make_run_dir(host: Host) -> None:
    for place in ("libvirt", "luc", "lock"):
        (host.run_dir / place).mkdir(parents=True)


def _write_agent_files(record: LabRecord, host: Host) -> None:
    first, others = record.hosts[0], [other for other in record.cell_of(host) if other != host]
    config = AgentConfig(
        agent=Identity(
            node=host.name,
            listen=host.address,
            site=host.site,
            seeds=tuple(f"{other.address}:{MEMBERSHIP_PORT}" for other in others),
        ),
        host=Capacity(cpus=record.cpus, memory_mib=record.memory_mib),
        hypervisor=HypervisorConfig(
            driver=record.driver, program=record.program and _PROGRAM, migration_address=host.address
        ),
        registry=RegistryConfig(LAB_REGISTRY, _etcd_urls(record, host)),
        scheduler=record.scheduler,
        network=NetworkConfig(encrypt="between-sites", relay=Relay(first.name, first.address))
        if host.nat and not host.autonomous
        else NetworkConfig({"lab": "eth1"}, encrypt="between-sites"),
    )
    luc, pki = host.root_dir / "etc/luc", host.cell_dir / "pki"
    (luc / "agent.toml").write_text(dump_config(config))
    if record.program:
        (luc / Path(_PROGRAM).name).write_text(_JOIN_GUESTS.format(program=shlex.quote(record.program)))
        (luc / Path(_PROGRAM).name).chmod(0o700)
    certificate, key = issue_certificate(pki, host.name, [host.address])
    for source, name in (
        (certificate, "host.pem"),
        (key, "host.key"),
        (pki / "ca.pem", "ca.pem"),
        (pki / "keyring", "keyring"),
    ):
        shutil.copy(source, luc / name)
    if record.autonomous:  # a cell signs its directory entry
        shutil.copy(pki / "ca.key", luc)


def _etcd_urls(record: LabRecord, host: Host) -> tuple[str, ...]:
    """The client URLs of the cell's etcd members, the nearest first."""
    nearest = sorted(record.voters_of(host), key=lambda other: (other != host, other.site != host.site))
    return tuple(client_url(member.address, secure=True) for member in nearest)


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


def _wait_for_socket(path: Path, group: Path, what: str, log: Path) -> None:
    def accepts() -> bool:
        if not cgroups.pids(group):
            raise OperationFailed(f"{what} ended before it answered; it said:\n{_last_lines(log)}")
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex(str(path)) == 0

    wait_until(accepts, PATIENCE_S, f"{what} accepting connections")


def _last_lines(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-10:]) or "nothing"
