"""The load of each host and each VM over time, as two tables: `hosts.csv` and `vms.csv`.

A row is valid from its `time_s` (seconds since the start of the run) until the next row of the same host or
VM. Several changes at one instant are one row.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from lucos.common.errors import InputError
from lucos.hypervisors.simulated.host import Domain, Host
from lucos.model import VmState
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.outputs.service_levels import Service

HOSTS, VMS = "hosts.csv", "vms.csv"


class _Steps:
    """A CSV file with a row for each change of a host's or VM's values."""

    def __init__(self, path: Path, columns: str) -> None:
        self._file = path.open("w", encoding="utf-8", buffering=1 << 20)
        self._file.write(columns + "\n")
        self._written: dict[str, str] = {}
        self._now: dict[str, str] = {}

    def put(self, name: str, values: str) -> None:
        self._now[name] = values

    def write(self, at_s: float) -> None:
        """Write the pending rows for `at_s`, skipping unchanged values."""
        for name, values in self._now.items():
            if self._written.get(name) != values:
                self._written[name] = values
                self._file.write(f"{at_s:.10g},{name},{values}\n")
        self._now.clear()

    def close(self) -> None:
        self._file.close()


class LoadTables:
    """Writes both tables of `cluster` to `directory` from now on, until `close`; also a context manager.

    `cpus` has each VM's virtual CPUs, which may be fractional. Pass demand changes to `want`, to cover VMs
    that are down. Raises `InputError` if the files cannot be written.
    """

    def __init__(
        self, directory: Path, cluster: SimulatedCluster, service: Service, cpus: Mapping[str, float]
    ) -> None:
        self._fleet, self._simulation, self._service = cluster.fleet, cluster.simulation, service
        self._begin_s = self._at_s = cluster.simulation.now_s
        self._cpus = dict(cpus)
        self._seen: dict[str, dict[str, float]] = {}  # by host: its running VMs, and what they want
        try:
            self._hosts = _Steps(directory / HOSTS, "time_s,host,power,cpu_pct,given_pct,watts")
            self._vms = _Steps(directory / VMS, "time_s,vm,cpu_pct,cpus,host")
        except OSError as error:
            raise InputError(f"cannot write to {directory}: {error.strerror}") from None
        for name in cluster.names:
            self._load(cluster.fleet.host(name))
        cluster.fleet.on_load.append(self._load)
        cluster.fleet.on_run.append(self._turn)
        cluster.fleet.on_end.append(self._end)

    def __enter__(self) -> LoadTables:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._fleet.on_load.remove(self._load)
        self._fleet.on_run.remove(self._turn)
        self._fleet.on_end.remove(self._end)
        self._write()
        self._hosts.close()
        self._vms.close()

    def want(self, wanted_pct: Mapping[str, float]) -> None:
        """Record new CPU demands, in percent of a core, for VMs that are down."""
        self._poll()
        for vm, cpu_pct in wanted_pct.items() if self._service.away else ():
            if vm in self._service.away:
                self._put(vm, cpu_pct, "")

    def _poll(self) -> None:
        """Flush the pending rows if simulated time has advanced."""
        if self._simulation.now_s > self._at_s:
            self._write()
            self._at_s = self._simulation.now_s

    def _write(self) -> None:
        at_s = self._at_s - self._begin_s
        self._hosts.write(at_s)
        self._vms.write(at_s)

    def _load(self, host: Host) -> None:
        self._poll()
        given_pct = host.demand_pct * host.share
        watts = f"{host.meter.watts:.7g}" if host.meter else ""
        self._hosts.put(host.name, f"{host.power},{host.demand_pct:.7g},{given_pct:.7g},{watts}")
        seen = self._seen.setdefault(host.name, {})
        for vm, domain in host.domains.items():
            if domain.state is VmState.RUNNING and seen.get(vm) != domain.demand_pct:
                seen[vm] = domain.demand_pct
                self._cpus.setdefault(vm, domain.spec.cpu)
                self._put(vm, domain.demand_pct, host.name)

    def _turn(self, domain: Domain) -> None:
        if domain.state is not VmState.RUNNING:
            self._poll()
            vm = domain.spec.id
            self._seen[domain.host.name].pop(vm, None)
            self._put(vm, self._service.away.get(vm, 0.0), "")

    def _end(self, vm: str) -> None:
        if not any(domain.state is VmState.RUNNING for domain in self._fleet.lives(vm)):
            self._poll()
            self._put(vm, self._service.away.get(vm, 0.0), "")

    def _put(self, vm: str, cpu_pct: float, host: str) -> None:
        cpus = self._cpus.get(vm, 1)
        self._vms.put(vm, f"{cpu_pct / cpus:.7g},{cpus:g},{host}")
