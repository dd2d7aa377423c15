"""The metrics of a run, from the hosts' true CPU demand rather than from their monitors.

A violation is a period in which demand on a powered host exceeds its CPU capacity. Counting is O(1) per
event; only durations and sizes are kept, for exact percentiles. Violations of zero length are ignored, and
back-to-back violations count as one.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from lucos.hypervisors.simulated.energy import Power
from lucos.hypervisors.simulated.host import Host
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.outputs.service_levels import Integral, Service

# Tolerance, so that rounding errors do not count as overload.
_SLACK = 1.0 + 1e-9
# The share of its demand that a VM loses while it migrates, in CloudSim's SLA accounting.
_MIGRATION_LOSS = 0.1


class _Violation:
    """A period of CPU overload on a host. `by_arrival` if it started as a VM arrived."""

    __slots__ = ("begin_s", "by_arrival", "end_s")

    def __init__(self, begin_s: float, by_arrival: bool) -> None:
        self.begin_s = self.end_s = begin_s
        self.by_arrival = by_arrival


class Metrics:
    """Watches `cluster` from now on; `summary` closes the account.

    `sites` is the site of each host. `load_changes` is called with True before and False after the load is
    changed from outside: a violation that begins at another moment was caused by a VM that arrived.
    `service` accounts for what VMs got.
    """

    def __init__(self, cluster: SimulatedCluster, sites: Mapping[str, str]) -> None:
        self._cluster = cluster
        self._simulation = cluster.simulation
        self._sites = sites
        self._begin_s = self._simulation.now_s
        self._events_before = self._simulation.events_processed
        self._messages_before = (self._simulation.messages_sent, self._simulation.bytes_sent)
        self._requests_before = {cell: cell.registry.requests for cell in cluster.cells}
        self._received_before = {name: self._simulation.nodes[name].messages for name in cluster.names}
        self._energy_before_j = self._energy_j()
        self._loading = False
        self.service = Service(cluster)
        self._violated: dict[str, _Violation] = {}
        self._last: dict[str, _Violation] = {}  # by host, as it may resume at the same instant
        self._violations_s = array("d")
        self._incoming = 0
        self._demanded_before_pct_s = self._demanded_pct_s()
        self._active: set[str] = set()
        self._active_hosts = Integral(self._begin_s)
        self._crashed_s: dict[str, float] = {}
        self._detections_s = array("d")
        self._migrations_s = array("d")
        self._intra = self._unserved_pct_s = 0.0
        self._sizes = array("d")
        self._counts: Counter[str] = Counter()
        self._failed: set[str] = set()  # VMs whose last migration failed
        self._repeated = 0
        self._reactions: dict[str, Callable[[Event], None]] = {
            EventKind.MIGRATION_START: self._migrates,
            EventKind.MIGRATION_END: self._migrated,
            EventKind.MIGRATION_FAILED: lambda event: self._failed.add(event.subject),
            EventKind.PARTITION_DISSOLVED: self._partition_ended,
            EventKind.PARTITION_FAILED: self._partition_ended,
            EventKind.MEMBER_DEAD: self._detected,
        }
        for host in cluster.fleet.hosts:
            self._load_changed(host)
            host.on_strain += (self._load_changed,)
        self._simulation.listeners.append(self._heard)

    def load_changes(self, begins: bool) -> None:
        self._loading = begins

    def crashes(self, host: str) -> None:
        """`host` loses power now: how long the others take to notice is measured."""
        self._crashed_s[host] = self._simulation.now_s

    # --- What happens -----------------------------------------------------------------------------------

    def _load_changed(self, host: Host) -> None:
        name, now_s = host.name, self._simulation.now_s
        on = host.power is Power.ON
        demand_pct = host.demand_pct if on else 0.0
        if on is not (name in self._active):
            self._active_hosts.add(1.0 if on else -1.0, now_s)
            (self._active.add if on else self._active.discard)(name)
        self.service.loaded(host)
        if demand_pct > host.capacity.cpu_pct * _SLACK:
            if name not in self._violated:
                self._violated[name] = self._violation(name, now_s)
        elif name in self._violated:
            violation = self._violated.pop(name)
            violation.end_s = now_s
            if now_s > violation.begin_s:
                self._last[name] = violation

    def _violation(self, name: str, now_s: float) -> _Violation:
        """Start a violation, or resume the host's last one if that ended at this instant."""
        last = self._last.pop(name, None)
        if last is not None:
            if last.end_s == now_s:
                return last
            self._close(last)
        return _Violation(now_s, not self._loading)

    def _close(self, violation: _Violation) -> None:
        self._violations_s.append(violation.end_s - violation.begin_s)
        self._incoming += violation.by_arrival

    def _heard(self, event: Event) -> None:
        self._counts[event.kind] += 1
        reaction = self._reactions.get(event.kind)
        if reaction is not None:
            reaction(event)

    def _migrates(self, event: Event) -> None:
        self._repeated += event.subject in self._failed
        self._failed.discard(event.subject)

    def _migrated(self, event: Event) -> None:
        source, destination = str(event.data["source"]), str(event.data["destination"])
        duration_s = _number(event, "duration_s")
        self._migrations_s.append(duration_s)
        self._intra += self._sites[source] == self._sites[destination]
        domain = self._cluster.fleet.host(destination).domains.get(event.subject)
        if domain is not None:
            self._unserved_pct_s += _MIGRATION_LOSS * domain.demand_pct * duration_s

    def _partition_ended(self, event: Event) -> None:
        members = event.data.get("members")
        self._sizes.append(len(members) if isinstance(members, list | tuple) else 0)

    def _detected(self, event: Event) -> None:
        crashed_s = self._crashed_s.get(event.subject)
        if crashed_s is not None and not self._cluster.fleet.host(event.subject).up:
            self._detections_s.append(event.time_s - crashed_s)

    # --- The account ------------------------------------------------------------------------------------

    def summary(self) -> dict[str, Any]:
        """The part of the summary that was measured; violations under way count up to now."""
        now_s, simulation = self._simulation.now_s, self._simulation
        elapsed_s = now_s - self._begin_s
        under_way = [violation for violation in self._violated.values() if now_s > violation.begin_s]
        under_way_s = [now_s - violation.begin_s for violation in under_way]
        ended_s = [violation.end_s - violation.begin_s for violation in self._last.values()]
        by_arrival = sum(violation.by_arrival for violation in (*self._last.values(), *under_way))
        violations_s = array("d", [*self._violations_s, *ended_s, *under_way_s])
        violated_s, active_s = sum(violations_s), self._active_hosts.at(now_s)
        demanded_pct_s = self._demanded_pct_s() - self._demanded_before_pct_s
        otf = violated_s / active_s if active_s else 0.0
        pdm = self._unserved_pct_s / demanded_pct_s if demanded_pct_s else 0.0
        messages = simulation.messages_sent - self._messages_before[0]
        bytes_sent = simulation.bytes_sent - self._messages_before[1]
        requests = sum(cell.registry.requests - before for cell, before in self._requests_before.items())
        hosts, counts = len(self._cluster.names), self._counts
        service, energy_kwh = self.service.summary(demanded_pct_s), self._energy_kwh()
        served = service["served_core_h"]
        migrations, intra = len(self._migrations_s), int(self._intra)
        return {
            "simulated_s": elapsed_s,
            "events": simulation.events_processed - self._events_before,
            "violations": {
                **spread_of(violations_s),
                "total_s": violated_s,
                "by_arrival": self._incoming + by_arrival,
                "open_at_end": len(under_way_s),
            },
            "migrations": {
                "count": migrations,
                "intra_site": intra,
                "inter_site": migrations - intra,
                "failed": counts[EventKind.MIGRATION_FAILED],
                "repeated": self._repeated,
                "mean_s": _mean(self._migrations_s),
                "bytes": round(self._cluster.fleet.migrated_mib * 2**20),
            },
            "partitions": {
                "count": len(self._sizes),
                "mean_size": _mean(self._sizes),
                "p95_size": _percentile(self._sizes, 95),
                "merges": counts[EventKind.PARTITION_MERGED],
                "gave_up": counts[EventKind.PARTITION_FAILED],
                "started": counts[EventKind.PARTITION_STARTED],
                "expired": counts[EventKind.PARTITION_EXPIRED],
            },
            "messages": {
                "count": messages,
                "bytes": bytes_sent,
                "per_host_per_s": messages / hosts / elapsed_s if elapsed_s else 0.0,
                "bytes_per_host_per_s": bytes_sent / hosts / elapsed_s if elapsed_s else 0.0,
            },
            "registry": {"requests": requests, "per_s": requests / elapsed_s if elapsed_s else 0.0},
            **({"sites": self.loads()} if len(self._cluster.cells) > 1 else {}),
            "service": {
                **service,
                "wh_per_core_h": 1000.0 * energy_kwh / served if energy_kwh and served else None,
            },
            "energy_kwh": energy_kwh,
            "slav_percent": 100.0 * otf * pdm,
            "otf_percent": 100.0 * otf,
            "pdm_percent": 100.0 * pdm,
            "load": {
                "mean_percent": 100.0 * demanded_pct_s / self._capacity_pct_s(elapsed_s),
                "mean_hosts_on": active_s / elapsed_s if elapsed_s else 0.0,
            },
            "overlay": {"detections": spread_of(self._detections_s)},
            "happened": dict(sorted(counts.items())),
        }

    def loads(self) -> dict[str, dict[str, float]]:
        """For each cell, the rates of requests to its registry and of messages to its hosts."""
        elapsed_s, nodes, found = self._simulation.now_s - self._begin_s or 1.0, self._simulation.nodes, {}
        for cell, before in self._requests_before.items():
            messages = [nodes[name].messages - self._received_before[name] for name in cell.names]
            found[cell.name] = {
                "requests_per_s": (cell.registry.requests - before) / elapsed_s,
                "messages_per_host_per_s": sum(messages) / len(messages) / elapsed_s,
                "busiest_host_messages_per_s": max(messages) / elapsed_s,
            }
        return found

    def _energy_kwh(self) -> float | None:
        """The energy used during the run, or None if no host has a power model."""
        if not any(host.meter for host in self._cluster.fleet.hosts):
            return None
        return (self._energy_j() - self._energy_before_j) / 3.6e6

    def _energy_j(self) -> float:
        return sum(map(self._cluster.fleet.energy_j, self._cluster.names))

    def _demanded_pct_s(self) -> float:
        now_s, hosts = self._simulation.now_s, self._cluster.fleet.hosts
        return sum(host.demanded_pct_s + host.demand_pct * (now_s - host.settled_s) for host in hosts)

    def _capacity_pct_s(self, elapsed_s: float) -> float:
        return sum(host.capacity.cpu_pct for host in self._cluster.fleet.hosts) * elapsed_s or 1.0


def _number(event: Event, key: str) -> float:
    value = event.data[key]
    assert isinstance(value, int | float)
    return float(value)


def _mean(values: array[float]) -> float:
    return sum(values) / len(values) if values else 0.0


def _percentile(values: array[float], percent: float) -> float:
    """An exact percentile with linear interpolation; 0 without values."""
    return float(np.percentile(values, percent)) if values else 0.0


def spread_of(durations_s: array[float]) -> dict[str, float]:
    return {
        "count": len(durations_s),
        "mean_s": _mean(durations_s),
        "p50_s": _percentile(durations_s, 50),
        "p95_s": _percentile(durations_s, 95),
        "max_s": max(durations_s, default=0.0),
    }
