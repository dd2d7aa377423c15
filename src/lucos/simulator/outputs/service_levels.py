"""Service levels of VMs: demanded and delivered CPU time, and downtime."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lucos.hypervisors.simulated.host import Domain, Host
from lucos.model import VmState
from lucos.simulator.cluster import SimulatedCluster

_CORE_H = 100.0 * 3600.0
"""Percent of a core times seconds in a core-hour."""


class Integral:
    """The integral over time of a quantity that changes in steps."""

    __slots__ = ("_since_s", "_total", "_value")

    def __init__(self, now_s: float) -> None:
        self._value = self._total = 0.0
        self._since_s = now_s

    def add(self, amount: float, now_s: float) -> None:
        self._total += self._value * (now_s - self._since_s)
        self._value += amount
        self._since_s = now_s

    def at(self, now_s: float) -> float:
        return self._total + self._value * (now_s - self._since_s)


class Service:
    """Measures the service levels of the VMs of `cluster` from now on.

    A VM demands CPU time from its first start until it is stopped, or until `asked` returns False for it.
    `away` maps the VMs that should run but are down to their demand, in percent of a core.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.asked: Callable[[str], bool] | None = None
        self.away: dict[str, float] = {}
        self._simulation = cluster.simulation
        now_s = cluster.simulation.now_s
        self._since_s: dict[str, float] = {}
        self._down_s: dict[str, float] = {}  # downtime by VM; 0 for a VM that was never down
        self._runs, self._missed = Integral(now_s), Integral(now_s)
        self._lacks, self._lacked = dict[str, float](), Integral(now_s)
        for host in cluster.fleet.hosts:
            for domain in host.domains.values():
                self._turned(domain)
        cluster.fleet.on_run.append(self._turned)
        cluster.fleet.on_end.append(self._ended)

    def want(self, wanted_pct: Mapping[str, float]) -> None:
        """Record new CPU demands, in percent of a core, for VMs that are down."""
        for vm, cpu_pct in wanted_pct.items() if self.away else ():
            if vm in self.away:
                self._wants(vm, cpu_pct)

    def _wants(self, vm: str, cpu_pct: float) -> None:
        self._missed.add(cpu_pct - self.away[vm], self._simulation.now_s)
        self.away[vm] = cpu_pct

    def poll(self) -> None:
        """Stop counting downtime for VMs that are no longer requested to run."""
        for vm in [vm for vm in self.away if self.asked and not self.asked(vm)]:
            self.over(vm)

    def loaded(self, host: Host) -> None:
        """Update a host's unserved CPU demand after its load or capacity changed."""
        if host.share < 1.0 or host.name in self._lacks:
            lacks_pct = host.demand_pct * (1.0 - host.share)
            self._lacked.add(lacks_pct - self._lacks.pop(host.name, 0.0), self._simulation.now_s)
            if lacks_pct:
                self._lacks[host.name] = lacks_pct

    def _turned(self, domain: Domain) -> None:
        """Handle a VM that started or stopped running."""
        vm, now_s = domain.spec.id, self._simulation.now_s
        if domain.state is VmState.RUNNING:
            self._runs.add(1.0, now_s)
            self._down_s.setdefault(vm, 0.0)
            self.over(vm)
        elif vm in self._down_s:
            self._runs.add(-1.0, now_s)
            if self.asked is None or self.asked(vm):
                self.away[vm], self._since_s[vm] = 0.0, now_s
                self._wants(vm, domain.demand_pct)

    def _ended(self, vm: str) -> None:
        """Handle a stopped VM, which may only be a stale instance left after a failover."""
        if self.asked is None or not self.asked(vm):
            self.over(vm)

    def over(self, vm: str) -> None:
        """End a VM's downtime: it runs again, or is no longer requested."""
        if vm in self.away:
            self._wants(vm, 0.0)
            del self.away[vm]
            self._down_s[vm] += self._simulation.now_s - self._since_s.pop(vm)

    def summary(self, demanded_pct_s: float) -> dict[str, Any]:
        """The service-level figures. `demanded_pct_s` is the CPU time that VMs demanded while running."""
        now_s = self._simulation.now_s
        overloaded, missed = self._lacked.at(now_s) / _CORE_H, self._missed.at(now_s) / _CORE_H
        asked, unserved = demanded_pct_s / _CORE_H + missed, overloaded + missed
        down_s = dict(self._down_s)
        for vm, since_s in self._since_s.items():
            down_s[vm] += now_s - since_s
        total_s, ran_s = sum(down_s.values()), self._runs.at(now_s)
        return {
            "asked_core_h": asked,
            "served_core_h": asked - unserved,
            "unserved_core_h": unserved,
            "overloaded_core_h": overloaded,
            "down_core_h": missed,
            "unserved_percent": 100.0 * unserved / asked if asked else 0.0,
            "availability_percent": 100.0 * ran_s / (ran_s + total_s) if ran_s + total_s else 100.0,
            "down": {
                "vms": sum(1 for lasted_s in down_s.values() if lasted_s),
                "mean_s": total_s / len(down_s) if down_s else 0.0,
                "max_s": max(down_s.values(), default=0.0),
                "total_s": total_s,
            },
        }
