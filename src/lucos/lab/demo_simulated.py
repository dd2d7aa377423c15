"""The demo in the simulated world: the same trackers and the same story, without root or QEMU."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors import address
from lucos.actors.ports import SetWorkload
from lucos.actors.simulated import Link, Network
from lucos.common.errors import OperationFailed
from lucos.environments.messages import ENVIRONMENTS, RunVe
from lucos.lab.demo_report import Account, Echo, Report
from lucos.lab.demo_scenario import (
    BUSY_PCT,
    CPUS,
    HOSTS,
    ORDERS,
    RTT_MS,
    SITES,
    busy_hosts,
    demo_ve,
    orders_ve,
)
from lucos.model import Resources
from lucos.resources.messages import HOST
from lucos.simulator import SimulatedCluster

SEED = 1


def run_simulated(say: Echo) -> Account:
    """Play the demo in virtual time."""
    ve = demo_ve()
    network = Network(between=Link(RTT_MS))
    cluster = SimulatedCluster.small(
        SEED, HOSTS, sites=SITES, capacity=Resources(100.0 * CPUS, 1024.0), network=network, disks_stay=True
    )
    simulation = cluster.simulation
    hypervisor = {"kind": "simulated", "accel": "simulated", "qemu": "", "libvirt": ""}
    account = Account(Report(HOSTS, len(ve.vms) + 1, dict(hypervisor)), say, 0.0)
    simulation.listeners.append(account.hear)

    def wait(what: str, done: Callable[[], bool], timeout_s: float) -> None:
        if not simulation.run(simulation.now_s + timeout_s, stop=done):
            raise OperationFailed(f"{what}: not within {timeout_s:g} s of virtual time")

    def where() -> dict[str, str]:
        places = {vm: nodes[0] for vm, nodes in sorted(cluster.fleet.running().items())}
        account.check_rules(ve.constraints, places)
        return places

    def load(vm: str, node: str, workload: str) -> None:
        order = SetWorkload(0, vm, workload)
        simulation.transmit(node, "demo", address(node, HOST), order)

    def clock() -> float:
        return simulation.now_s

    with account.phase(
        "lab", f"A simulated cluster: {HOSTS} hosts on {SITES} sites, {RTT_MS:g} ms apart", clock
    ):
        cluster.settle()
    with account.phase("run", f"{len(ve.vms)} VMs in three tiers, with rules", clock):
        simulation.transmit("h1", "demo", address("h1", ENVIRONMENTS), RunVe(0, ve))
        wait("the VMs", lambda: len(cluster.fleet.running()) == len(ve.vms), 60.0)
        simulation.run(simulation.now_s + 25.0)
        for vm, node in where().items():
            say(f"  {vm} on {node}")
    places = where()
    busiest, neighbour = busy_hosts({host.name: host.site for host in cluster.platform.hosts}, places)
    text = f"{busiest}'s VMs get busy; {neighbour}, its neighbour, is full"
    with account.phase("overload", text, clock):
        full = next(vm for vm, node in places.items() if node == neighbour)
        load(full, neighbour, f"cpu:{BUSY_PCT}")
        for vm in [vm for vm, node in places.items() if node == busiest][:2]:
            load(vm, busiest, f"cpu:{BUSY_PCT}")
        wait("an overload", lambda: bool(account.report.violations), 60.0)
        wait("relief", lambda: not account.open_violations(), 120.0)
    for vm, node in where().items():
        load(vm, node, "idle")
    simulation.run(simulation.now_s + 10.0)
    victim = cluster.names[-1]
    with account.phase("drain", f"{victim} is drained: its VMs move away", clock):
        cluster.drain(victim)
        wait("the drain", lambda: victim not in where().values(), 120.0)
        wait("the drain's end", lambda: not account.open_violations(), 30.0)
    with account.phase("replicate", f"{victim} returns, and gets {ORDERS}, a VM with restart", clock):
        cluster.drain(victim, False)
        simulation.run(simulation.now_s + 1.0)
        simulation.transmit("h1", "demo", address("h1", ENVIRONMENTS), RunVe(0, orders_ve()))
        wait(ORDERS, lambda: where().get(ORDERS) == victim, 60.0)
        simulation.run(simulation.now_s + 5.0)
    with account.phase("kill", f"{victim} is killed", clock):
        account.killed(victim, simulation.now_s)
        cluster.fleet.crash_host(victim)
        wait("detection", lambda: len(account.report.detections) == HOSTS - 1, 30.0)
        wait("the failover", lambda: bool(account.report.failovers), 60.0)
    account.report.vms_lost = [vm.id for vm in ve.vms if vm.id not in where()]
    return account
