"""Fleets on simulated hosts, deployed by the same tracker as on real ones."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from lucos.actors import Actor, Message, World
from lucos.environments.messages import ENVIRONMENTS, DeployFleet, Managed
from lucos.errors import OperationFailed, from_wire
from lucos.hypervisors.simulated_host import FleetSettings
from lucos.model import Event, Outcome, Resources
from lucos.model.fleet import Fleet
from lucos.resources.host_settings import HostSettings
from lucos.simulator.cluster import SimulatedLuc
from lucos.simulator.platform import HostPlan, Platform, SitePlan

_MINI = FleetSettings(boot_cpu_s=3.3, boot_read_mib=17.0)
_DEPLOY_S = 86_400.0


class _Deployer(Actor):
    def __init__(self, world: World, fleet: Fleet, answers: list[Managed]) -> None:
        super().__init__(world)
        self._answers = answers
        world.send(ENVIRONMENTS, DeployFleet(1, fleet))

    def receive(self, message: Message, _sender: str) -> None:
        assert isinstance(message, Managed)
        self._answers.append(message)


def simulated_hosts(hosts: int, cores: float = 8, memory_mib: int = 32768, seed: int = 1) -> SimulatedLuc:
    """Equal hosts h1, h2, ... at one site, ready for VMs."""
    capacity = Resources(100.0 * cores, float(memory_mib))
    plans = tuple(HostPlan(f"h{number + 1}", "s1", capacity) for number in range(hosts))
    platform, host = Platform((SitePlan("s1"),), plans), HostSettings(capacity, notices=True)
    luc = SimulatedLuc(seed, platform, host=host, overlay="oracle", fleet=_MINI)
    luc.simulation.run(3.0)
    return luc


def unplugged(fleet: Fleet) -> Fleet:
    """Without networks. Simulated guests send nothing, and each host would track each VM of a network."""
    vms = tuple(msgspec.structs.replace(vm, lan=None, cards=()) for vm in fleet.ve.vms)
    return Fleet(msgspec.structs.replace(fleet.ve, vms=vms, network=None, publish=()), fleet.rollout)


def deploy_simulated(
    luc: SimulatedLuc, fleet: Fleet, on_event: Callable[[Event], None] | None = None
) -> list[Outcome]:
    """Let time pass until the fleet is deployed. Returns and raises as `requests.Deploy` does."""
    simulation = luc.simulation
    answers: list[Managed] = []

    def listen(event: Event) -> None:
        if on_event and event.subject == fleet.ve.name:
            on_event(event)

    node = next(simulation.nodes[name] for name in luc.names if simulation.nodes[name].up)
    node.spawn(f"deploy-{simulation.events_processed}", lambda world: _Deployer(world, fleet, answers))
    simulation.listeners.append(listen)
    simulation.run(
        simulation.now_s + _DEPLOY_S, stop=lambda: bool(answers or simulation.failures) or not node.up
    )
    simulation.listeners.remove(listen)
    if not answers:
        raise OperationFailed(f"{node.name} failed while it deployed {fleet.ve.name}: {simulation.failures}")
    if answers[0].error:
        raise from_wire(answers[0].kind, answers[0].error, answers[0].hint)
    return list(answers[0].outcomes)
