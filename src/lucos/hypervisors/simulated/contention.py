"""Boots and migrations on simulated hosts, which compete with the running VMs for CPU and disk."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from lucos.actors.simulated.runtime import Scheduled
from lucos.hypervisors.simulated.guests import Guests
from lucos.hypervisors.simulated.host import Domain, FleetSettings, Host
from lucos.model import VmState
from lucos.model.vm.workload import parse_workload


def cores_each(settings: FleetSettings, host: Host, tasks: int) -> float:
    """The share of a core that each of `tasks` tasks gets, when each wants a whole core beside the VMs."""
    wanted_pct = host.demand_pct + 100.0 * tasks
    for domain in host.domains.values() if settings.write_cpu_pct else ():
        if domain.state is VmState.RUNNING:
            written_mibps = domain.dirty_mibps + parse_workload(domain.workload).disk_mib_per_s
            wanted_pct += domain.demand_of(settings.write_cpu_pct * written_mibps)
    return min(1.0, host.capacity.cpu_pct / wanted_pct)


class _Task(msgspec.Struct, eq=False):
    left: float
    done: Callable[[], None]
    rate: float = 0.0
    since_s: float = 0.0
    timer: Scheduled | None = None


class SharedWork:
    """Tasks that share a resource of their host. Each of n tasks advances by `rate(host, n)` a second."""

    def __init__(self, guests: Guests, rate: Callable[[Host, int], float]) -> None:
        self._guests = guests
        self._rate = rate
        self._tasks: dict[Host, list[_Task]] = {}

    def start(self, host: Host, amount: float, done: Callable[[], None]) -> None:
        if not amount:
            done()
            return
        if not self._tasks:  # register late: loads change very often in runs without such work
            self._guests.on_load.append(self._pace)
        self._tasks.setdefault(host, []).append(_Task(amount, done))
        self._pace(host)

    def _pace(self, host: Host) -> None:
        simulation, tasks = self._guests.simulation, self._tasks.get(host, [])
        rate = self._rate(host, len(tasks)) if tasks else 0.0
        for task in tasks:
            task.left -= task.rate * (simulation.now_s - task.since_s)
            task.rate, task.since_s = rate, simulation.now_s
            if task.timer is not None:
                task.timer.cancel()
            task.timer = simulation.schedule(task.left / rate, self._end, None, (host, task))

    def _end(self, host: Host, task: _Task) -> None:
        self._tasks[host].remove(task)
        self._pace(host)
        task.done()


class Boots:
    """A guest whose VM has started reads from the host's disk, then computes. Until then it is `booting`."""

    def __init__(self, guests: Guests, settings: FleetSettings, cpu: SharedWork) -> None:
        self.booting: set[Domain] = set()
        self._settings = settings
        self._cpu, self._disk = cpu, SharedWork(guests, self._read_mibps)

    def start(self, domain: Domain) -> None:
        def compute() -> None:
            self._cpu.start(domain.host, self._settings.boot_cpu_s, lambda: self.booting.discard(domain))

        self.booting.add(domain)
        self._disk.start(domain.host, self._settings.boot_read_mib, compute)

    def _read_mibps(self, host: Host, tasks: int) -> float:
        up = (d for d in host.domains.values() if d.state is VmState.RUNNING and d not in self.booting)
        written_mibps = sum(parse_workload(domain.workload).disk_mib_per_s for domain in up)
        return self._settings.disk_mibps / (tasks + written_mibps / self._settings.disk_mibps)
