"""Fleets on simulated hosts, deployed by the same tracker as on real ones."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from lucos.api.requests import Deploy
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Event, Outcome, Resources
from lucos.model.ve.fleet import Fleet
from lucos.resources.host.settings import HostSettings
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.platform import HostPlan, Platform, SitePlan

_MINI = FleetSettings(boot_cpu_s=3.3, boot_read_mib=17.0)


def simulated_hosts(hosts: int, cores: float = 8, memory_mib: int = 32768, seed: int = 1) -> SimulatedCluster:
    """Equal hosts h1, h2, ... at one site, ready for VMs."""
    capacity = Resources(100.0 * cores, float(memory_mib))
    plans = tuple(HostPlan(f"h{number + 1}", "s1", capacity) for number in range(hosts))
    platform, host = Platform((SitePlan("s1"),), plans), HostSettings(capacity, notices=True)
    cluster = SimulatedCluster(seed, platform, host=host, overlay="oracle", fleet=_MINI)
    cluster.simulation.run(3.0)
    return cluster


def unplugged(fleet: Fleet) -> Fleet:
    """The fleet without networks: simulated guests send nothing, yet each host would track each VM."""
    vms = tuple(msgspec.structs.replace(vm, lan=None, cards=()) for vm in fleet.ve.vms)
    return Fleet(msgspec.structs.replace(fleet.ve, vms=vms, network=None, publish=()), fleet.rollout)


def deploy_simulated(
    cluster: SimulatedCluster, fleet: Fleet, on_event: Callable[[Event], None] | None = None
) -> list[Outcome]:
    """Let time pass until the fleet is deployed. Returns and raises as `requests.Deploy` does."""
    simulation = cluster.simulation

    def listen(event: Event) -> None:
        if on_event and event.subject == fleet.ve.name:
            on_event(event)

    agent = SimulatedAgent(cluster, next(name for name in cluster.names if simulation.nodes[name].up))
    simulation.listeners.append(listen)
    try:
        return agent.run(agent.call(Deploy(fleet)))
    finally:
        simulation.listeners.remove(listen)
