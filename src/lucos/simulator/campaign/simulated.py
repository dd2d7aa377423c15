"""A simulated fault campaign. Invariants are checked against the VMs that really run."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from lucos.actors import Message
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, MoveVm, RunVe, SwitchVe
from lucos.environments.records.checkpoints import key_of
from lucos.environments.records.ves import VES
from lucos.model import (
    Constraint,
    Reliability,
    Resources,
    Restart,
    VeCheckpoint,
    VeState,
    VirtualEnvironment,
    VmSpec,
    from_json,
)
from lucos.model.events import EventKind
from lucos.simulator.campaign.faults import Fault, Kind, Meanwhile, draw
from lucos.simulator.cluster import SimulatedCluster

HOSTS, SITES = 4, 2
HELD_S = 15.0
CALM_S = 180.0


class CampaignFailed(AssertionError):
    """An invariant was violated during a campaign. The message says how to replay it."""


def _ve(name: str, count: int, *, memory: bool) -> VirtualEnvironment:
    vms = tuple(f"{name}.{n}" for n in range(1, count + 1))
    rule = Constraint("spread", vms)
    specs = tuple(
        VmSpec(
            vm,
            name,
            "mini",
            memory_mib=256,
            workload="cpu:10",
            constraints=(rule,),
            leased=True,
            heartbeat_s=5.0,
        )
        for vm in vms
    )
    asked = Reliability(Restart.ALWAYS, checkpoint_every_s=60.0, checkpoint_memory=memory, heartbeat_s=5.0)
    return VirtualEnvironment(name, specs, (rule,), reliability=asked)


class SimulatedCampaign:
    """Two VEs on four hosts of two sites, while `count` faults of `seed` happen."""

    def __init__(self, seed: int, count: int) -> None:
        self.seed = seed
        self.faults = draw(seed, count)
        available = Resources(200.0, 1024.0)
        self.luc = SimulatedCluster.small(seed, HOSTS, sites=SITES, capacity=available, disks_stay=True)
        self.simulation = self.luc.simulation
        self.ves = {ve.name: ve for ve in (_ve("shop", 3, memory=True), _ve("blog", 2, memory=False))}
        self.vms = [vm.id for ve in self.ves.values() for vm in ve.vms]

    def run(self) -> None:
        """Run the campaign. Raises `CampaignFailed` if an invariant is violated."""
        self.luc.settle()
        for ve in self.ves.values():
            self._ask("h1", partial(RunVe, ve=ve))
        self._calm("the start")
        for number, fault in enumerate(self.faults, 1):
            self._begin(fault)
            self._pass(fault.after_s)
            repair = self._break(fault)
            self._pass(HELD_S if fault.kind in _HELD else 1.0)
            repair()
            self._calm(f"fault {number}, {fault.kind} during {fault.meanwhile}")

    # --- what people do ---------------------------------------------------------------------------------

    def _ask(self, node: str, question: Callable[[int], Message]) -> None:
        """Send a request to a host's VE tracker, without waiting for the answer."""
        if self.simulation.nodes[node].up:
            self.simulation.transmit(node, "people", ENVIRONMENTS, question(0))

    def _begin(self, fault: Fault) -> None:
        at = self.luc.names[fault.pick // 7 % HOSTS]
        ve = list(self.ves)[fault.pick // 3 % len(self.ves)]
        match fault.meanwhile:
            case Meanwhile.MIGRATE:
                vm, node = self.ves[ve].vms[0].id, self.luc.names[fault.pick // 5 % HOSTS]
                self._ask(at, partial(MoveVm, vm=vm, node=node))
            case Meanwhile.CHECKPOINT:
                self._ask(at, partial(CheckpointVe, ve=ve))
            case Meanwhile.SUSPEND:
                self._ask(at, partial(SwitchVe, ve=ve, event="suspend"))
            case _:
                pass

    # --- what breaks ------------------------------------------------------------------------------------

    def _break(self, fault: Fault) -> Callable[[], None]:
        """Inject the fault. Return a function that repairs it."""
        cluster, names, network = self.luc, self.luc.names, self.simulation.network
        host = names[fault.pick % HOSTS]
        others = [name for name in names if name != host]
        node = self.simulation.nodes[host]
        running = sorted(cluster.fleet.running()) or self.vms
        vm = running[fault.pick % len(running)]
        match fault.kind:
            case Kind.AGENT_KILLED:
                node.crash()
                return node.start
            case Kind.AGENT_STOPPED:
                cluster.stop_agent(host)
                return node.start
            case Kind.AGENT_HUNG:
                node.stall(HELD_S)
            case Kind.GUEST_KILLED:
                cluster.fleet.crash_vm(vm)
            case Kind.GUEST_HUNG:
                cluster.fleet.hang_vm(vm)
            case Kind.HOST_KILLED:
                cluster.crash_host(host)
                return partial(cluster.repair_host, host)
            case Kind.HOST_CUT:
                network.cut([host], others)
                cluster.registry.cut_off.add(host)
            case Kind.SITES_CUT:
                far = [name for name in names if cluster.fleet.host(name).site != "s1"]
                network.cut(far, [name for name in names if name not in far])
                cluster.registry.cut_off.update(far)
            case Kind.ONEWAY_CUT:
                network.cut([host], others, oneway=True)
                cluster.registry.cut_off.add(host)
            case Kind.REGISTRY_KILLED:
                cluster.registry.unavailable = True
            case _:
                pass
        return self._heal

    def _heal(self) -> None:
        self.simulation.network.heal()
        self.luc.registry.cut_off.clear()
        self.luc.registry.unavailable = False

    # --- what holds -------------------------------------------------------------------------------------

    def _pass(self, seconds: float) -> None:
        self.simulation.run(self.simulation.now_s + seconds)
        if self.luc.fleet.broken:
            self._fail(f"ran twice: {self.luc.fleet.broken[0]}")

    def _calm(self, after: str) -> None:
        """Resume suspended VEs, wait until all VMs run, and check that nothing was lost."""
        until_s = self.simulation.now_s + CALM_S
        while missing := [vm for vm in self.vms if vm not in self.luc.fleet.running()]:
            if self.simulation.now_s > until_s:
                self._fail(f"{', '.join(missing)} did not run {CALM_S:g} s after {after}")
            for ve in self._records():
                if ve.state is VeState.SLEEPING and ve.settled:
                    self._ask("h1", partial(SwitchVe, ve=ve.name, event="resume"))
            self._pass(2.0)
        if lost := self.ves.keys() - {ve.name for ve in self._records()}:
            self._fail(f"lost: {', '.join(lost)} after {after}")
        self._check_checkpoints(after)
        if self.simulation.failures:
            self._fail(f"an actor failed: {self.simulation.failures[0]}")

    def _check_checkpoints(self, after: str) -> None:
        """Check that the newest acknowledged checkpoints are in the registry, with their disks stored."""
        acknowledged = [event for event in self.simulation.events if event.kind == EventKind.VE_CHECKPOINT]
        for name, ve in self.ves.items():
            mine: list[Any] = [event.data["number"] for event in acknowledged if event.subject == name]
            for number in mine[-ve.reliability.checkpoints_kept :]:
                record = self.luc.registry.records.get(key_of(name, number))
                found = from_json(record.value, VeCheckpoint) if record else None
                if found is None or found.void:
                    self._fail(f"checkpoint {number} of {name} was lost after {after}")
                for image in found.disks.values():
                    self.luc.fleet.checkpoints.check(image)

    def _records(self) -> list[VirtualEnvironment]:
        records = self.luc.registry.records.values()
        return [from_json(r.value, VirtualEnvironment) for r in records if r.key.startswith(VES.prefix)]

    def _fail(self, text: str) -> NoReturn:
        raise CampaignFailed(
            f"{text}\nseed {self.seed}; "
            f"replay: pytest tests/invariants/test_campaign.py --run-seed {self.seed} -s"
        )


_HELD = frozenset(
    {
        Kind.AGENT_KILLED,
        Kind.AGENT_STOPPED,
        Kind.HOST_KILLED,
        Kind.HOST_CUT,
        Kind.SITES_CUT,
        Kind.ONEWAY_CUT,
        Kind.AGENT_HUNG,
    }
)
