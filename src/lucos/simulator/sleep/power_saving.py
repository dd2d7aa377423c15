"""Replays a load history with the real power saver, scheduler and power workflow.

Days are affordable because no fault is injected, so leases and routine polls can be slow.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from lucos.api.power_saving import SavingSettings
from lucos.common.errors import OperationFailed
from lucos.control.calls import call
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, RunVe
from lucos.hypervisors.simulated.energy import watts_at
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Event, Reliability, Resources, Restart, VirtualEnvironment, VmSpec
from lucos.model.events import EventKind
from lucos.model.vm.durability import REPLICATED
from lucos.power.saving.controller import PowerSaver
from lucos.power.saving.settings import SAVING
from lucos.resources.host.settings import HostSettings
from lucos.resources.leases import LeaseSettings
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster, spec_of
from lucos.simulator.invariants.cluster import Invariants
from lucos.simulator.invariants.volumes import VolumeInvariants
from lucos.simulator.outputs.service_levels import Service
from lucos.simulator.platform import HostPlan, Platform, SitePlan, VmPlan
from lucos.simulator.sleep.power import SimulatedPower

PERIOD_S, QUIET_S = 300.0, 3600.0
"""The period of the saver, and that of leases and routine polls."""
SETTLE_S, WRITE_S = 60.0, 6 * 3600.0
_J_PER_KWH = 3.6e6

Load = tuple[float, str, float]
"""From this time in seconds, this VM demands this percentage of one core."""


class Replay(NamedTuple):
    """`always_on_kwh` spreads the load evenly over all hosts. `least_watts` explains `bound_kwh`."""

    energy_kwh: float
    always_on_kwh: float
    bound_kwh: float
    unserved_pct: float
    hosts_on_mean: float
    cycles: dict[str, int]
    migrations: int
    invariants_broken: list[str]


def replay(
    hosts: Sequence[HostPlan],
    vms: Sequence[VmPlan],
    loads: Iterable[Load],
    duration_s: float,
    *,
    boot_s: float = 300.0,
    replicated: bool = False,
    kept: Collection[str] = (),
    settings: SavingSettings | None = None,
    seed: int = 1,
    progress: Callable[[float], None] | None = None,
) -> Replay:
    """Run `loads`, which are sorted by time. All hosts need `watts`. `progress` gets the simulated seconds.

    The hosts in `kept` never sleep; by default the first. The cluster places `replicated` VMs itself.
    """
    sites = tuple(map(SitePlan, dict.fromkeys(host.site for host in hosts)))
    cluster = SimulatedCluster(
        seed,
        Platform(sites, tuple(hosts), () if replicated else tuple(vms)),
        overlay="oracle",
        host=HostSettings(Resources(), notices=True, lease=LeaseSettings(QUIET_S, stopped_s=QUIET_S)),
        fleet=FleetSettings(disks_stay=True),
        forwarding=False,
        keep_events=False,
        quiet_s=QUIET_S,
    )
    settings = replace(settings or SavingSettings(), on=True, keep=tuple(sorted(kept)) or (hosts[0].name,))
    run = _Run(cluster, vms, settings, boot_s)

    async def work() -> Replay:
        await run.start(replicated)
        return await run.follow(loads, duration_s, progress or (lambda _: None))

    return run.agent.run(work())


class _Run:
    def __init__(
        self, cluster: SimulatedCluster, vms: Sequence[VmPlan], settings: SavingSettings, boot_s: float
    ) -> None:
        self.agent = SimulatedAgent(cluster, settings.keep[0])
        self._cluster, self._vms, self._settings = cluster, {vm.id: vm for vm in vms}, settings
        self._power = SimulatedPower(cluster, boot_s)
        self._invariants = Invariants(cluster, "light")
        self._volumes = VolumeInvariants(cluster, self._invariants.fail)
        # The check walks all disks, so it runs at each shutdown and each write instead of each event.
        cluster.simulation.after_each.remove(self._volumes.check)
        self._cycles = dict.fromkeys(cluster.names, 0)
        self._migrations = 0
        self._power.on_shutdown.append(self._shuts_down)
        cluster.simulation.listeners.append(self._hear)

    def _shuts_down(self, host: str) -> None:
        self._cycles[host] += 1
        self._volumes.check()

    def _hear(self, event: Event) -> None:
        self._migrations += event.kind == EventKind.MIGRATION_END

    async def start(self, replicated: bool) -> None:
        self._power.start(self.agent)
        leader = self._power.agents[self.agent.node]
        await asyncio.sleep(SETTLE_S)
        for ve in _replicated_ves(self._vms.values()) if replicated else ():
            answer = await call(leader, ENVIRONMENTS, partial(RunVe, ve=ve), ACTION_TIMEOUT_S, check=False)
            if answer.error:
                raise OperationFailed(answer.error)
        for vm in self._vms:
            self._invariants.expect(vm)
        await self._power.prove_all()
        await SAVING.put(leader, "", self._settings)
        leader.controllers.start(PowerSaver(leader, PERIOD_S))

    async def follow(
        self, loads: Iterable[Load], duration_s: float, progress: Callable[[float], None]
    ) -> Replay:
        cluster, fleet, totals = self._cluster, self._cluster.fleet, defaultdict[str, float](float)
        service, began_s, began_j = Service(cluster), cluster.simulation.now_s, self._energy_j()
        fleet.on_load.append(service.loaded)
        demands = {vm.id: vm.cpu_pct for vm in self._vms.values()}
        fleet.set_demands(demands.items())
        at_s = write_s = 0.0
        changes = groupby((load for load in loads if load[0] < duration_s), itemgetter(0))
        for until_s, batch in chain(changes, [(duration_s, iter(()))]):
            while at_s < until_s:
                if at_s >= write_s:
                    write_s += WRITE_S
                    self._write()
                step_s = min(until_s - at_s, PERIOD_S)
                for name, value in self._sample(sum(demands.values())).items():
                    totals[name] += value * step_s
                at_s += step_s
                await asyncio.sleep(began_s + at_s - cluster.simulation.now_s)
                progress(at_s)
            changed = {vm: min(cpu_pct, 100.0 * self._vms[vm].cpu) for _, vm, cpu_pct in batch}
            demands |= changed
            fleet.set_demands(changed.items())
        self._volumes.check()
        self._invariants.check_vms()
        crashes = [f"{node}/{actor}: {error!r}" for node, actor, error in cluster.simulation.failures]
        return Replay(
            (self._energy_j() - began_j) / _J_PER_KWH,
            totals["always_on"] / _J_PER_KWH,
            totals["bound"] / _J_PER_KWH,
            service.summary(totals["cpu_pct"])["unserved_percent"],
            totals["hosts"] / duration_s,
            self._cycles,
            self._migrations,
            [*self._invariants.broken, *self._power.violations, *crashes],
        )

    def _write(self) -> None:
        self._volumes.check()
        for _, disk in [*self._volumes.in_use()]:
            self._volumes.write(disk)

    def _energy_j(self) -> float:
        return sum(map(self._cluster.fleet.energy_j, self._cluster.names))

    def _sample(self, cpu_pct: float) -> Mapping[str, float]:
        hosts, memory_mib = self._cluster.platform.hosts, sum(vm.memory_mib for vm in self._vms.values())
        return {
            "cpu_pct": cpu_pct,
            "always_on": _shared_watts(hosts, cpu_pct),
            "bound": least_watts(hosts, Resources(cpu_pct, memory_mib)),
            "hosts": sum(host.up for host in self._cluster.fleet.hosts),
        }


def _replicated_ves(vms: Iterable[VmPlan]) -> list[VirtualEnvironment]:
    specs = defaultdict[str, list[VmSpec]](list)
    for spec in map(spec_of, vms):
        specs[spec.ve].append(replace(spec, leased=True, durability=REPLICATED))
    rules = {ve: tuple(dict.fromkeys(r for vm in own for r in vm.constraints)) for ve, own in specs.items()}
    restarts = Reliability(Restart.ON_FAILURE)
    return [VirtualEnvironment(ve, tuple(specs[ve]), rules[ve], reliability=restarts) for ve in specs]


def _shared_watts(hosts: Sequence[HostPlan], cpu_pct: float) -> float:
    share = cpu_pct / sum(host.capacity.cpu_pct for host in hosts)
    return sum(watts_at(host.watts, share) for host in hosts)


def least_watts(hosts: Sequence[HostPlan], demand: Resources) -> float:
    """The power of just enough hosts for `demand`, plus one. A lower bound for equal, linear hosts."""
    count, offered = 0, Resources()
    while count < len(hosts) and not demand.fits(offered):
        offered, count = offered + hosts[count].capacity, count + 1
    on, off = hosts[: count + 1], hosts[count + 1 :]
    return _shared_watts(on, demand.cpu_pct) + sum(host.standby_watts for host in off)
