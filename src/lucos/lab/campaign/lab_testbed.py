"""Runs a campaign's hosts in a lab: four hosts on two sites, with etcd on three of them."""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec

from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.images.blobs.maintenance.verify import verify
from lucos.lab import cgroups, lab
from lucos.lab.campaign.testbed import DISK_MIB, DRIVE, ON_DRIVE, Heal
from lucos.lab.host import STORE, agent_pid, inside
from lucos.lab.processes import run
from lucos.lab.record import Host, read_record, write_record
from lucos.simulator.campaign import Kind
from lucos.simulator.campaign.faults import ANYWHERE
from lucos.storage.library import Library

HOSTS, SITES, RTT_MS, CPUS = 4, 2, 10.0, 1.0


class LabTestbed:
    """Makes the lab `name`; `lucos.lab.lab_down` removes it."""

    kinds = ANYWHERE
    link = "eth0"

    def __init__(self, name: str, say: Callable[[str], None]) -> None:
        self._name = name
        lab.lab_up(
            name, nodes=HOSTS, sites=SITES, rtt_ms=RTT_MS, cpus=CPUS, registry="etcd", agents=False, say=say
        )
        write_record(msgspec.structs.replace(read_record(name), agents=True))
        self._record = read_record(name)
        self.hosts = tuple(one.name for one in self._record.hosts)
        for one in self.hosts:
            self.run(one, "mkdir", "-p", DRIVE)
            self.run(one, "mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "luc", DRIVE)
            self.run(one, "sh", "-ec", f"cd {DRIVE}/..; {ON_DRIVE}")
            lab.lab_revive(name, one)
        lab.lab_together(lab.lab_state(name))

    def client(self, host: str) -> Client:
        return Client(str(self._record.host(host).agent_socket))

    def state_dir(self, host: str) -> Path:
        return self._record.host(host).root_dir / "var/lib/luc"

    def run_dir(self, host: str) -> Path:
        return self._record.host(host).run_dir

    def run(self, host: str, *argv: str) -> None:
        run(inside(self._record.host(host), *argv))

    def kill_guest(self, host: str, pid: int) -> None:
        cgroups.signal_process(self._record.host(host).cgroup("guests"), pid, signal.SIGKILL)

    def targets(self, kind: Kind) -> list[str]:
        match kind:
            case Kind.SITES_CUT:
                return [self._record.hosts[-1].site]
            case Kind.REGISTRY_KILLED:
                return [one.name for one in self._record.etcd_hosts]
            case _:
                return list(self.hosts)

    def inflict(self, kind: Kind, target: str) -> Heal:
        name = self._name
        match kind:
            case Kind.AGENT_KILLED:
                lab.kill_agent(name, target)
                return partial(lab.start_agent, name, target)
            case Kind.AGENT_STOPPED:
                lab.stop_agent(name, target)
                return partial(lab.start_agent, name, target)
            case Kind.AGENT_HUNG:
                return _hang_agent(self._record.host(target))
            case Kind.LIBVIRTD_KILLED:
                lab.kill_libvirtd(name, target)
                return partial(lab.start_libvirtd, name, target)
            case Kind.HOST_KILLED:
                lab.lab_kill(name, target)
                return partial(lab.lab_revive, name, target)
            case Kind.HOST_CUT | Kind.ONEWAY_CUT:
                lab.lab_cut(name, [target], oneway=kind is Kind.ONEWAY_CUT)
                return partial(lab.lab_heal, name)
            case Kind.SITES_CUT:
                here = [one.name for one in self._record.hosts_at(target)]
                lab.lab_cut(name, here, peers=[one for one in self.hosts if one not in here])
                return partial(lab.lab_heal, name)
            case Kind.REGISTRY_KILLED:
                lab.kill_etcd(name, target)
                return partial(lab.start_etcd, name, target)
            case _:
                raise ValueError(f"{kind} is no fault of a lab")

    def lost_checkpoints(self, checkpoints: list[str]) -> list[str]:
        lost = []
        with closing(Library(STORE.parent)) as images:
            for checkpoint in checkpoints:
                try:
                    images.catalogue.resolve(checkpoint)
                except LucError as error:
                    lost.append(f"{checkpoint}: {error.message}")
            damaged = {image for damage in verify(images.blobs).damages for image in damage.images}
        return lost + sorted(damaged.intersection(checkpoints))


def _hang_agent(one: Host) -> Heal:
    pid, group = agent_pid(one), one.cgroup("agent")
    if pid is None:
        return lambda: None
    cgroups.signal_process(group, pid, signal.SIGSTOP)
    return partial(cgroups.signal_process, group, pid, signal.SIGCONT)
