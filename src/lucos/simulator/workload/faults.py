"""The faults of a scenario, planned or random: crashes, cuts, stalls and loss. Only in the simulator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from lucos.model import VmSpec, VmState
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.scenario import Fault, Scenario
from lucos.simulator.workload.clients import Clients

# The time from an agent's stop request to its restart.
UPGRADE_S = 3.0


class FaultPlan:
    """Injects the faults of `scenario` into `cluster`, their times counted from now.

    `crashes` are called with a host before it loses power; `counts` has all faults. Random faults are drawn
    from the seed alone, so that all strategies meet the same.
    """

    def __init__(self, cluster: SimulatedCluster, scenario: Scenario, seed: int, clients: Clients) -> None:
        self.crashes: list[Callable[[str], None]] = []
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._simulation = cluster.simulation
        self._network = cluster.simulation.network
        self._table = scenario.faults
        self._clients = clients
        self._loss = self._network.loss
        self._cuts: dict[int, tuple[list[str], bool]] = {}
        self._next_cut = 0
        self._lost: dict[str, list[VmSpec]] = {}
        self._by_site: dict[str, list[str]] = {}
        for host, site in scenario.host_sites.items():
            self._by_site.setdefault(site, []).append(host)
        for fault in self._table.at:
            self._simulation.schedule(fault.at_s, partial(self._inject, fault))
        table, hosts = self._table, [[name] for name in cluster.names]
        for kind, period_s, duration_s in (
            ("crash", table.crash_period_s, table.downtime_s),
            ("cut", table.cut_period_s, table.cut_s),
            ("slow", table.slow_period_s, table.slow_s),
        ):
            if period_s:
                random = Random(f"{seed}/faults/{kind}")
                self._draw(kind, hosts, period_s, duration_s, random)
        if table.site_cut_period_s:
            sites, random = [*self._by_site.values()], Random(f"{seed}/faults/site-cut")
            self._draw("site-cut", sites, table.site_cut_period_s, table.site_cut_s, random)

    def _draw(
        self, kind: str, targets: list[list[str]], period_s: float, duration_s: float, random: Random
    ) -> None:
        """Schedule the next random fault of a kind. Each fault schedules its successor."""
        mean_s = period_s / len(targets)
        delay_s, hosts = random.expovariate(1.0 / mean_s), random.choice(targets)

        def strike() -> None:
            self._act(kind, hosts, duration_s)
            self._draw(kind, targets, period_s, duration_s, random)

        self._simulation.schedule(delay_s, strike)

    def _inject(self, fault: Fault) -> None:
        hosts = [host for target in fault.targets for host in self._by_site.get(target, [target])]
        self._act(fault.kind, hosts, fault.duration_s, fault.share)

    def _act(self, kind: str, hosts: list[str], duration_s: float, share: float = 0.0) -> None:
        self.counts[kind] += 1
        match kind:
            case "crash":
                for host in hosts:
                    self._crash(host, duration_s)
            case "cut" | "cut-oneway" | "site-cut":
                self._cut(hosts, duration_s, kind == "cut-oneway")
            case "slow":
                for host in hosts:
                    self._simulation.nodes[host].stall(duration_s)
            case "restart":
                for n, host in enumerate(hosts):
                    self._simulation.schedule(duration_s * n / len(hosts), partial(self._restart, host))
            case "loss":
                self._network.loss = share
                if duration_s:
                    self._simulation.schedule(duration_s, self._end_loss)
            case "heal":
                self._cuts.clear()
                self._cluster.heal()
                self._end_loss()
            case _:
                pass

    def _end_loss(self) -> None:
        self._network.loss = self._loss

    def _crash(self, name: str, downtime_s: float) -> None:
        host = self._cluster.fleet.host(name)
        if not host.up:
            return
        self._lost[name] = [
            domain.spec
            for domain in host.domains.values()
            if not domain.incoming and domain.state is not VmState.SLEEPING
        ]
        self.counts["vms_lost"] += len(self._lost[name])
        for tell in self.crashes:
            tell(name)
        self._cluster.crash_host(name)
        if downtime_s:
            self._simulation.schedule(downtime_s, partial(self._return, name))

    def _return(self, name: str) -> None:
        self._cluster.repair_host(name)
        # The agents restart leased VMs themselves.
        lost = [spec for spec in self._lost.pop(name, []) if not spec.leased]
        if self._table.restart_vms:
            self.counts["vms_restarted"] += len(lost)
            for spec in lost:
                self._clients.restart(spec, name)

    def _cut(self, hosts: list[str], duration_s: float, oneway: bool) -> None:
        number = self._next_cut = self._next_cut + 1
        self._cuts[number] = hosts, oneway
        self._cluster.cut(hosts, oneway=oneway)
        if duration_s:
            self._simulation.schedule(duration_s, partial(self._end_cut, number))

    def _end_cut(self, number: int) -> None:
        """End one network partition: heal the whole network, then reapply the remaining partitions."""
        if self._cuts.pop(number, None) is not None:
            with self._network.one_change():
                self._cluster.heal()
                for hosts, oneway in self._cuts.values():
                    self._cluster.cut(hosts, oneway=oneway)

    def _restart(self, host: str) -> None:
        """Restart a host's agent gracefully, as for an upgrade."""
        if self._simulation.nodes[host].up:
            self._cluster.stop_agent(host)
            self._simulation.schedule(UPGRADE_S, partial(self._cluster.start_agent, host))
