"""Estimates what power saving would have saved, by replaying a cluster's load history."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import ceil

import msgspec

from lucos.api.energy import HostHistory, PowerHistory
from lucos.common.errors import OperationFailed, Refused
from lucos.common.plain import counted, listed
from lucos.model.energy import WattsSource, sources_text
from lucos.simulator.platform import HostPlan, VmPlan
from lucos.simulator.sleep.power_saving import Load, replay

HOUR_S, BOOT_S = 3600.0, 300.0
VMS_PER_HOST = 4
WEEK_H = 160
"""A full history, less its partial hours."""


class Estimate(msgspec.Struct, frozen=True):
    """The energy in `hours` of history. `stay_on` and `unprepared` have the reasons by host."""

    hours: int
    hosts: int
    always_on_kwh: float
    saved_kwh: float
    sources: list[WattsSource]
    asleep_mean: float
    shutdowns: int
    unserved_pct: float
    stay_on: dict[str, tuple[str, ...]]
    unprepared: dict[str, tuple[str, ...]]
    missing: list[str]

    def lines(self) -> Iterator[str]:
        share = f"{self.saved_kwh:.1f} of {self.always_on_kwh:.1f} kWh"
        yield f"power saving would save about {share} ({100 * self.saved_kwh / self.always_on_kwh:.0f} %)"
        short = "; less than a week, so it may be untypical" if self.hours < WEEK_H else ""
        yield f"  history: {counted(self.hours, 'hour')} of {counted(self.hosts, 'host')}{short}"
        yield f"  watts from: {sources_text(self.sources)}"
        yield f"  asleep: {self.asleep_mean:.1f} hosts on average, {counted(self.shutdowns, 'shutdown')}"
        yield f"  unserved CPU demand: {self.unserved_pct:.2f} %"
        yield "  not simulated: peaks under an hour, VM sizes, placement rules, memory below its peak"
        if self.missing:
            yield f"  left out (asleep or unreachable): {listed(self.missing)}"
        yield from _by_reason("can never sleep:", self.stay_on)
        yield from _by_reason("counted, but cannot sleep yet:", self.unprepared)


def _by_reason(title: str, reasons: Mapping[str, tuple[str, ...]]) -> Iterator[str]:
    if reasons:
        yield title
    for why in dict.fromkeys(reasons.values()):
        yield f"  {', '.join(host for host in reasons if reasons[host] == why)}: {'; '.join(why)}"


def estimate(history: PowerHistory, progress: Callable[[float], None] = lambda _: None) -> Estimate:
    """`progress` gets the share that is done."""
    hosts = [host for host in history.hosts if host.capacity.cpu_pct and host.capacity.memory_mib]
    if not (hours := _recorded_hours(hosts)):
        raise Refused(
            "the hosts have less than an hour of load history", hint="try again later; a week is best"
        )
    vms, loads = list[VmPlan](), list[Load]()
    for site in dict.fromkeys(host.site for host in hosts):
        site_vms, site_loads = _workload([host for host in hosts if host.site == site], hours)
        vms += site_vms
        loads += site_loads
    duration_s = len(hours) * HOUR_S
    result = replay(
        [HostPlan(h.node, h.site, h.capacity, watts=h.watts, standby_watts=h.standby_watts) for h in hosts],
        vms,
        sorted(loads),
        duration_s,
        boot_s=history.wake_s or BOOT_S,
        kept=[host.node for host in hosts if host.stays_on],
        settings=history.settings,
        progress=lambda time_s: progress(time_s / duration_s),
    )
    if result.invariants_broken:
        raise OperationFailed(f"the simulation has failed: {result.invariants_broken[0]}")
    shutdowns = sum(result.cycles.values())
    return Estimate(
        len(hours),
        len(hosts),
        result.always_on_kwh,
        result.always_on_kwh - result.energy_kwh if shutdowns else 0.0,
        sorted({host.source for host in hosts}),
        max(len(hosts) - result.hosts_on_mean, 0.0),
        shutdowns,
        result.unserved_pct,
        {host.node: host.stays_on for host in history.hosts if host.stays_on},
        {host.node: host.unprepared for host in hosts if host.unprepared},
        history.missing,
    )


def _recorded_hours(hosts: Sequence[HostHistory]) -> list[int]:
    """The hours that most hosts recorded, without the first and the current, which are partial."""
    hours = enumerate(zip(*(host.loads.cpu_demand_pct[:-1] for host in hosts), strict=True))
    return [hour for hour, loads in hours if 2 * loads.count(None) < len(hosts)][1:]


def _workload(hosts: Sequence[HostHistory], hours: Sequence[int]) -> tuple[list[VmPlan], list[Load]]:
    """VMs that hold a site's peak memory throughout, and share its CPU demand of each hour."""
    demands_pct = [sum(host.loads.cpu_demand_pct[hour] or 0.0 for host in hosts) for hour in hours]
    peak_mib = max(([host.loads.memory_used_mib[hour] or 0.0 for host in hosts] for hour in hours), key=sum)
    vms, loads = list[VmPlan](), list[Load]()
    for host, used_mib in zip(hosts, peak_mib, strict=True):
        for number in range(VMS_PER_HOST if used_mib else 0):
            name, share = f"load.{host.node}-{number}", used_mib / sum(peak_mib) / VMS_PER_HOST
            memory_mib = int(min(used_mib, host.capacity.memory_mib) / VMS_PER_HOST) or 1
            cpus = ceil(min(share * max(demands_pct), host.capacity.cpu_pct) / 100) or 1
            vms.append(VmPlan(name, host.node, memory_mib, cpus, share * demands_pct[0]))
            loads += [(step * HOUR_S, name, share * pct) for step, pct in enumerate(demands_pct)]
    return vms, loads
