"""A simulated cluster: each host runs the same trackers as a real agent."""

from __future__ import annotations

from collections import Counter

import msgspec
import numpy as np

from lucos.actors import Actor, Message, World, address
from lucos.actors.policy import POLICY
from lucos.actors.ports import HYPERVISOR, LINKS, REGISTRY, SOLVER
from lucos.actors.simulated import Link, Network, SimulatedNode, Simulation
from lucos.actors.simulated.policy import SimulatedPolicies, SimulatedPolicy
from lucos.actors.simulated.registry import SimulatedRegistry
from lucos.actors.simulated.solver import SimulatedSolver, SolverCost
from lucos.environments.cluster_rules.sync import RulesWatcher
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.near.tracker import NearTracker
from lucos.environments.publishing.publisher import Publisher
from lucos.environments.reconciler import RECONCILER, Reconciler
from lucos.environments.tracker import Environments
from lucos.hypervisors.simulated.adapter import SimulatedFleet, SimulatedHypervisor
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.hypervisors.simulated.links import HostNetworks, SimulatedLinks
from lucos.model import Boot, Constraint, Migrate, Resources, VmSpec
from lucos.model.rules.script import ClusterRules
from lucos.networks.messages import NETWORKS, PORTS
from lucos.networks.tracker import Networks
from lucos.networks.traffic import NEAR
from lucos.overlay import MEMBERSHIP, Coordinate, Leave, Member, Membership, MembershipSettings
from lucos.overlay.ring import Ring
from lucos.resources.host.actor import Host
from lucos.resources.host.settings import HostSettings
from lucos.resources.messages import (
    HOST,
    RULES,
    SCHEDULER,
    VOLUME_MANAGER,
    Execute,
    SetDraining,
    StepAside,
    SteppedAside,
)
from lucos.resources.schedulers.dvms import Dvms
from lucos.resources.schedulers.strategies import SchedulerSettings, make_scheduler
from lucos.simulator.cells import MEMBERSHIP_PORT, SimulatedCell
from lucos.simulator.oracle import OracleMembership
from lucos.simulator.platform import HostPlan, Platform, SitePlan, VmPlan, cells_of
from lucos.volumes.manager import VolumeManager
from lucos.volumes.settings import QUIET_S, VolumeSettings

STOPPING = "stopping"
LEAVE_S = 0.1

HEIGHT_S = 1e-5


def coordinates_of(platform: Platform) -> dict[str, Coordinate]:
    """A coordinate for each host: its site's place, and beside it its own, in the order of the hosts.

    Sites are laid out by classical multidimensional scaling of the round trips between them.
    """
    names = [site.name for site in platform.sites]
    rtt_s = np.full((len(names), len(names)), platform.between_rtt_ms / 1000.0)
    np.fill_diagonal(rtt_s, 0.0)
    for (a, b), rtt_ms in platform.rtt_ms.items():
        i, j = names.index(a), names.index(b)
        rtt_s[i, j] = rtt_s[j, i] = rtt_ms / 1000.0
    centring = np.eye(len(names)) - 1.0 / len(names)
    values, vectors = np.linalg.eigh(-0.5 * centring @ rtt_s**2 @ centring)
    largest = np.argsort(values)[::-1][:2]
    variances = np.maximum(values[largest], 0.0)
    deviations_s = np.sqrt(variances)
    at_s = vectors[:, largest] * deviations_s
    at_s = np.pad(at_s, ((0, 0), (0, 2 - at_s.shape[1])))  # a single site has one column
    places = {name: (float(x_s), float(y_s)) for name, (x_s, y_s) in zip(names, at_s, strict=True)}
    local_s = {site.name: site.local_rtt_ms / 1000.0 for site in platform.sites}
    counts = Counter(host.site for host in platform.hosts)
    found: dict[str, Coordinate] = {}
    met: dict[str, int] = {}
    for host in platform.hosts:
        rank = met[host.site] = met.get(host.site, 0) + 1
        x_s, y_s = places[host.site]
        # Along a line as long as the site's round trip: neighbours in the rack are nearest.
        offset_s = local_s[host.site] * (rank / counts[host.site] - 0.5)
        found[host.name] = Coordinate(x_s + offset_s, y_s, HEIGHT_S, 0.1)
    return found


class SimulatedCluster:
    """The hosts and VMs of `platform`, each host with its production actors.

    `overlay` is full (every ping is simulated; ready after `settle`) or oracle (answered from the platform;
    ready at once). With `host.notices` the hypervisor notifies monitors of changes. Monitors then see the
    same as by polling, at no cost while nothing changes. Without `forwarding`, hosts do not join the networks
    of published ports, whose cost is quadratic in hosts. `quiet_s` stretches routine polls, for runs of days.

    `cell_of` has the cell of each host. `registry` and `oracle` are those of the first of `cells`.
    """

    def __init__(
        self,
        seed: int,
        platform: Platform,
        *,
        scheduler: SchedulerSettings | None = None,
        overlay: str = "full",
        host: HostSettings | None = None,
        membership: MembershipSettings | None = None,
        fleet: FleetSettings | None = None,
        volumes: VolumeSettings | None = None,
        solver: SolverCost | None = None,
        network: Network | None = None,
        environments: bool = True,
        forwarding: bool = True,
        keep_events: bool = True,
        count_bytes: bool = False,
        quiet_s: float = 0.0,
    ) -> None:
        self.platform, self._quiet_s = platform, quiet_s
        self.simulation = Simulation(
            seed, network or network_of(platform), keep_events=keep_events, count_bytes=count_bytes
        )
        self.fleet = SimulatedFleet(self.simulation, fleet)
        self.names = [plan.name for plan in platform.hosts]
        self.scheduler = scheduler or SchedulerSettings()
        self.policies = SimulatedPolicies(
            self.scheduler.own_policy, self.scheduler.policy, seed, self.fleet.watts
        )
        self._host = host or HostSettings(Resources())
        self._membership = self.scheduler.membership(membership or MembershipSettings())
        self.volumes = volumes or VolumeSettings()
        self._solver = solver or SolverCost()
        self._environments, self._forwarding = environments, forwarding
        self._networks = HostNetworks()
        self.segments, self.addresses = self._networks.segments, self._networks.addresses
        if environments:
            self.fleet.require_nics(self._networks.check_nics)
        self._hosts = {plan.name: plan for plan in platform.hosts}
        cells = cells_of(platform.sites, platform.hosts)
        numbers = {plan.name: number for number, plans in enumerate(cells.values()) for plan in plans}
        for site in platform.sites:
            if site.backbone_mibps:
                self.fleet.set_backbone(site.name, site.backbone_mibps)
        for plan in platform.hosts:
            self.fleet.add_host(
                plan.name,
                Resources(plan.capacity.cpu_pct, plan.capacity.memory_mib * self._host.memory_overcommit),
                site=plan.site,
                link_mibps=plan.link_mibps,
                watts=plan.watts,
                standby_watts=plan.standby_watts,
                unloaded_watts=plan.unloaded_watts,
                cell=numbers[plan.name],
            )
            self.fleet.host(plan.name).counted = dict(plan.counted) or None
            self.simulation.add_node(plan.name, self._boot, plan.site)
        for vm in platform.vms:
            self.fleet.place(spec_of(vm), vm.host, cpu_pct=vm.cpu_pct, dirty_intensity=vm.dirty_intensity)
        self.cells = [SimulatedCell(name, plans, platform, self.fleet) for name, plans in cells.items()]
        self.cell_of = {name: self.cells[number] for name, number in numbers.items()}
        places = coordinates_of(platform) if overlay == "oracle" else None
        for cell in self.cells:
            if places:
                cell.use_oracle(places, max(self._membership.whole_max, self.scheduler.view_min))
            if environments and cell.registry.quorum:
                self.simulation.follow(cell.storage.disks.upkeep())
        self.registry, self.oracle = self.cells[0].registry, self.cells[0].oracle
        for name in self.names:
            self.simulation.nodes[name].start()

    @classmethod
    def small(
        cls,
        seed: int,
        nodes: int,
        *,
        sites: int = 1,
        capacity: Resources | None = None,
        network: Network | None = None,
        scheduler: SchedulerSettings | None = None,
        host: HostSettings | None = None,
        overlay: str = "full",
        membership: MembershipSettings | None = None,
        disks_stay: bool = False,
        rules: ClusterRules | None = None,
    ) -> SimulatedCluster:
        """Create `nodes` hosts `h1`.., each with `capacity`, spread round-robin over `sites`.

        With `disks_stay`, the disks of the VMs of VEs survive their host's power failure.
        """
        available = capacity or Resources(200.0, 4096.0)
        hosts = tuple(
            HostPlan(f"h{i + 1}", f"s{i % sites + 1}", available, link_mibps=100.0) for i in range(nodes)
        )
        names = tuple(SitePlan(f"s{i + 1}") for i in range(sites))
        platform = Platform(names, hosts, rules=rules)
        fleet = FleetSettings(disks_stay=disks_stay)
        return cls(
            seed,
            platform,
            scheduler=scheduler,
            network=network,
            host=host,
            overlay=overlay,
            membership=membership,
            fleet=fleet,
        )

    def _boot(self, node: SimulatedNode) -> None:
        plan = self._hosts[node.name]
        host = msgspec.structs.replace(
            self._host,
            capacity=plan.capacity,
            site=plan.site,
            migration_address=plan.name,
            volumes=self._environments,
            rules=self.platform.rules is not None,
        )
        node.spawn(HYPERVISOR, lambda world: SimulatedHypervisor(world, self.fleet))
        node.spawn(REGISTRY, lambda world: SimulatedRegistry(world, self.cell_of[node.name].registry))
        node.spawn(SOLVER, lambda world: SimulatedSolver(world, self._solver))
        if self.policies.name:
            node.spawn(POLICY, lambda world: SimulatedPolicy(world, self.policies))
        node.spawn(MEMBERSHIP, self._overlay)
        if self._environments:
            node.spawn(
                VOLUME_MANAGER, lambda world: VolumeManager(world, quiet_s=max(self._quiet_s, QUIET_S))
            )
        if host.rules:
            node.spawn(RULES, lambda world: RulesWatcher(world, plan.site))
        node.spawn(HOST, lambda world: Host(world, host))
        node.spawn(SCHEDULER, lambda world: make_scheduler(world, self.scheduler))
        if self._environments:
            node.spawn(ENVIRONMENTS, lambda world: Environments(world, self.volumes))
            # Spawned at its first message: a spawn shifts later random streams, and so changes seeded runs.
            node.before[NEAR] = lambda _sender: None if node.actor(NEAR) else node.spawn(NEAR, NearTracker)
            node.spawn(
                RECONCILER,
                lambda world: Reconciler(world, in_turn=host.boots_at_once > 0, quiet_s=self._quiet_s),
            )
            node.spawn(LINKS, lambda world: SimulatedLinks(world, self._networks))
            node.spawn(NETWORKS, Networks)
            if self._forwarding:
                node.spawn(PORTS, lambda world: Publisher(world, host.lease))

    def _overlay(self, world: World) -> Membership | OracleMembership:
        cell = self.cell_of[world.node]
        if cell.oracle is not None:
            return OracleMembership(world, cell.oracle)
        me = Member(world.node, world.node, 7410, MEMBERSHIP_PORT, self._hosts[world.node].site)
        return Membership(world, self._membership, me, cell.seeds)

    @property
    def capacity(self) -> Resources:
        """The capacity of the first host."""
        return self.platform.hosts[0].capacity

    def stop_agent(self, name: str) -> None:
        """Stop a host's agent gracefully, as for an upgrade. `start_agent` restarts it."""
        node = self.simulation.nodes[name]
        node.spawn(STOPPING, lambda world: _Stopping(world, node))

    def start_agent(self, name: str) -> None:
        """Start a host's agent, unless the host is powered off. A stopping agent ends first."""
        if self.simulation.nodes[name].actor(STOPPING):
            self.simulation.schedule(LEAVE_S, self.start_agent, None, (name,))
        elif self.fleet.host(name).up:
            self.simulation.nodes[name].start()
            if oracle := self.cell_of[name].oracle:
                oracle.returned(name)

    def cut(self, hosts: list[str], *, oneway: bool = False) -> None:
        """Partition `hosts` from the other hosts and from an external registry.

        With `oneway`, only the messages that `hosts` send are lost.
        """
        inside = set(hosts)
        self.simulation.network.cut(hosts, [name for name in self.names if name not in inside], oneway=oneway)
        for cell in dict.fromkeys(self.cell_of[name] for name in hosts):
            members = [name for name in hosts if self.cell_of[name] is cell]
            if cell.registry.quorum is None:
                cell.registry.cut_off.update(members)
            if cell.oracle is not None and len(members) < len(cell.names):
                cell.oracle.cut(members)

    def heal(self) -> None:
        """Heal all network partitions."""
        for cell in self.cells:
            cell.registry.cut_off.clear()
        self.simulation.network.heal()
        for cell in self.cells:
            if cell.oracle is not None:
                cell.oracle.healed()

    def crash_host(self, name: str) -> None:
        """The host loses power, and its agent with it."""
        self.fleet.crash_host(name)
        self._networks.clear(name)
        if oracle := self.cell_of[name].oracle:
            oracle.crashed(name)

    def repair_host(self, name: str) -> None:
        """The host is powered on again, with its agent."""
        self.fleet.repair_host(name)
        if oracle := self.cell_of[name].oracle:
            oracle.returned(name)

    def settle(self, timeout_s: float = 30.0) -> None:
        """Run until every node knows all others or, where views are bounded, its successor on the ring."""
        simulation, after = self.simulation, self._successors()
        until_s = simulation.now_s + timeout_s
        while not all(self._found(name, after[name]) for name in self.names):
            if simulation.now_s >= until_s:
                raise RuntimeError(f"seed {simulation.seed}: the hosts did not find each other")
            simulation.run(simulation.now_s + 0.5)
        simulation.run(simulation.now_s + 2.0)

    def _successors(self) -> dict[str, str]:
        rings = [Ring(cell.names).names for cell in self.cells]
        return {ring[at - 1]: name for ring in rings for at, name in enumerate(ring)}

    def _found(self, name: str, successor: str) -> bool:
        actor = self.simulation.nodes[name].actor(MEMBERSHIP)
        if not isinstance(actor, Membership):
            return False
        if (hosts := len(self.cell_of[name].names)) <= self._membership.view_max // 2:
            return len(actor.members) == hosts
        return actor.successors()[:1] == [successor]

    def boot(
        self,
        vm: str,
        node: str,
        cpu_pct: float,
        memory_mib: int = 256,
        constraints: tuple[Constraint, ...] = (),
    ) -> None:
        """Start `vm` (`ve.name`) on `node` as its host actor would be asked to."""
        spec = VmSpec(
            vm,
            vm.partition(".")[0],
            "mini",
            memory_mib=memory_mib,
            workload=f"cpu:{max(1, round(cpu_pct))}",
            constraints=constraints,
        )
        order = Execute(0, Boot(vm, node), "asked to run", spec)
        self.simulation.transmit(node, "test", address(node, HOST), order)

    def drain(self, node: str, draining: bool = True) -> None:
        self.simulation.transmit(node, "test", address(node, HOST), SetDraining(0, draining))

    def migrate(self, vm: str, source: str, destination: str) -> None:
        order = Execute(0, Migrate(vm, source, destination), "asked to migrate")
        self.simulation.transmit(source, "test", address(source, HOST), order)

    def dvms(self, node: str) -> Dvms | None:
        """The scheduler of a node whose agent is up."""
        actor = self.simulation.nodes[node].actor(SCHEDULER)
        return actor if isinstance(actor, Dvms) else None

    def host(self, node: str) -> Host | None:
        actor = self.simulation.nodes[node].actor(HOST)
        return actor if isinstance(actor, Host) else None


class _Stopping(Actor):
    """Simulates an agent's graceful shutdown."""

    def __init__(self, world: World, node: SimulatedNode) -> None:
        super().__init__(world)
        self._node = node
        world.send(HOST, StepAside(1))

    def receive(self, message: Message, _sender: str) -> None:
        if isinstance(message, SteppedAside):
            self.world.send(MEMBERSHIP, Leave())
            self._node.simulation.schedule(LEAVE_S, self._node.crash)


def spec_of(vm: VmPlan) -> VmSpec:
    ve = vm.id.partition(".")[0]
    return VmSpec(vm.id, ve, "mini", cpu=vm.cpu, memory_mib=vm.memory_mib, constraints=vm.constraints)


def network_of(platform: Platform) -> Network:
    """The latencies between the platform's sites."""
    links: dict[tuple[str, str], Link] = {
        (site.name, site.name): Link(site.local_rtt_ms, platform.jitter) for site in platform.sites
    }
    for (a, b), rtt_ms in platform.rtt_ms.items():
        links[a, b] = links[b, a] = Link(rtt_ms, platform.jitter)
    return Network(between=Link(platform.between_rtt_ms, platform.jitter), loss=platform.loss, sites=links)
