"""A small simulated cluster and what people ask of its environments trackers in the stories."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from lucos.environments.messages import (
    ENVIRONMENTS,
    ForgetHost,
    Managed,
    ManageVms,
    MoveVm,
    RunVe,
    Survey,
    Surveyed,
    SwitchVe,
)
from lucos.environments.records.ves import VES
from lucos.hypervisors.simulated.host import Disk
from lucos.model import (
    Constraint,
    Reliability,
    Resources,
    Restart,
    VeState,
    VirtualEnvironment,
    VmSpec,
    from_json,
)
from lucos.overlay import MembershipSettings
from lucos.overlay.messages import MEMBERSHIP, Remove
from lucos.registry.encoding import value_of
from lucos.simulator import SimulatedCluster
from lucos.volumes.lineage import Lineage, Volume
from lucos.volumes.records import key_of
from support.asking import Client


def environment(
    name: str,
    *vms: str,
    rules: tuple[Constraint, ...] = (),
    memory_mib: int = 256,
    workload: str = "cpu:10",
    restart: Restart = Restart.NEVER,
    heartbeat_s: float = 0.0,
    disk_gib: int = 0,
    durability: str = "host",
    **reliability: Any,
) -> VirtualEnvironment:
    """A VE of equal VMs, `rules` given to each VM they speak about; `reliability` are fields of that."""
    specs = tuple(
        VmSpec(
            f"{name}.{vm}",
            name,
            "mini",
            memory_mib=memory_mib,
            workload=workload,
            constraints=tuple(rule for rule in rules if f"{name}.{vm}" in rule.vms),
            leased=restart is not Restart.NEVER,
            heartbeat_s=heartbeat_s,
            disk_gib=disk_gib,
            durability=durability,
        )
        for vm in vms
    )
    asked = Reliability(restart, heartbeat_s=heartbeat_s, **reliability)
    return VirtualEnvironment(name, specs, rules, reliability=asked)


class Story:
    """Hosts h1.. of 200 % CPU and 1024 MiB; people ask on `at`, any of them."""

    def __init__(self, nodes: int = 3, seed: int = 1, membership: MembershipSettings | None = None) -> None:
        room = Resources(200.0, 1024.0)
        self.luc = SimulatedCluster.small(seed, nodes, capacity=room, membership=membership, disks_stay=True)
        self.luc.settle()
        self.client = Client(self.luc)

    def ask_run(self, ve: VirtualEnvironment, at: str = "h1") -> int:
        return self.client.tell(at, ENVIRONMENTS, lambda c: RunVe(c, ve))

    def wait(self, call: int) -> Managed:
        answer = self.client.wait(call, 700.0)
        assert isinstance(answer, Managed)
        return answer

    def run(self, ve: VirtualEnvironment, at: str = "h1") -> Managed:
        return self.wait(self.ask_run(ve, at))

    def started(self, name: str, *vms: str, at: str = "h1", **what: Any) -> VirtualEnvironment:
        """Run a VE, which must work."""
        ve = environment(name, *vms, **what)
        answer = self.run(ve, at)
        assert not answer.error, answer.error
        return ve

    def manage(self, verb: str, target: str, at: str = "h1") -> Managed:
        return self.wait(self.client.tell(at, ENVIRONMENTS, lambda c: ManageVms(c, verb, target)))

    def switch(self, event: str, ve: str, at: str = "h1") -> Managed:
        return self.wait(self.client.tell(at, ENVIRONMENTS, lambda c: SwitchVe(c, ve, event)))

    def move(self, vm: str, node: str, at: str = "h1") -> Managed:
        return self.wait(self.client.tell(at, ENVIRONMENTS, lambda c: MoveVm(c, vm, node)))

    def survey(self, at: str = "h1") -> Surveyed:
        answer = self.client.ask(at, ENVIRONMENTS, Survey)
        assert isinstance(answer, Surveyed)
        return answer

    @property
    def records(self) -> dict[str, VirtualEnvironment]:
        """The VEs on record, straight from the registry."""
        records = self.luc.registry.records.values()
        return {
            r.key: from_json(r.value, VirtualEnvironment) for r in records if r.key.startswith(VES.prefix)
        }

    def where(self, vm: str) -> str:
        """The one host where the VM really runs, "" when it runs nowhere."""
        hosts = self.luc.fleet.running().get(vm, [])
        assert len(hosts) <= 1
        return hosts[0] if hosts else ""

    def left_s(self, vm: str) -> float:
        """The work that the guest has yet to do, running or asleep."""
        run = self.luc.fleet.host(self.luc.fleet.where(vm)).domains[vm].run
        assert run
        return run.left_s

    def pass_time(self, seconds: float) -> None:
        self.luc.simulation.run(self.luc.simulation.now_s + seconds)

    def until(self, condition: Callable[[], bool], timeout_s: float = 90.0) -> None:
        simulation = self.luc.simulation
        assert simulation.run(simulation.now_s + timeout_s, stop=condition)

    def isolate(self, node: str) -> None:
        """Cut a host off from all others and from the registry."""
        self.luc.simulation.network.cut([node], [name for name in self.luc.names if name != node])
        self.luc.registry.cut_off.add(node)

    def break_something(self, chance: Random, stall_s_max: float) -> None:
        """An agent dies or hangs, or a host is cut off from the others or from the registry."""
        simulation, names = self.luc.simulation, self.luc.names
        node = chance.choice(names)
        match chance.randrange(4):
            case 0:
                simulation.nodes[node].crash()
            case 1:
                simulation.network.cut([node], [name for name in names if name != node])
            case 2:
                simulation.nodes[node].stall(chance.uniform(0.1, stall_s_max))
            case 3:
                self.luc.registry.cut_off.add(node)

    def mend(self) -> None:
        self.luc.simulation.network.heal()
        self.luc.registry.cut_off.clear()
        for node in self.luc.simulation.nodes.values():
            if not node.up:
                node.start()

    def kinds(self, subject: str) -> list[str]:
        return [event.kind for event in self.luc.simulation.events if event.subject == subject]

    def is_stopped(self, ve: str = "shop") -> bool:
        """The VE is on record, and nothing of it on any host that is up."""
        up = [name for name in self.luc.names if self.luc.simulation.nodes[name].up]
        record = self.records[f"ve/{ve}"]
        assert {vm.id for vm in record.vms} == {*record.off}
        here = (vm.spec.ve for name in up for vm in self.luc.fleet.sample(name))
        return record.state is VeState.STOPPED and record.settled and ve not in here

    def disk(self, vm: str) -> Disk:
        """Of a VM that runs."""
        return self.luc.fleet.host(self.where(vm)).domains[vm].disk

    def lineage(self, name: str) -> Lineage:
        """The record of a volume's name, straight from the registry."""
        record = self.luc.registry.records.get(key_of(name))
        return value_of(record, Lineage) if record else Lineage(name, "")

    def volume(self, name: str) -> Volume:
        volume = self.lineage(name).current
        assert volume
        return volume

    def remove_host(self, node: str, at: str = "h1") -> None:
        """As `luc host rm`."""
        assert self.client.ask(at, MEMBERSHIP, lambda call: Remove(call, node)).ok
        assert not self.wait(self.client.tell(at, ENVIRONMENTS, lambda c: ForgetHost(c, node))).error

    def nothing_remains(self) -> bool:
        """No VM exists on any host that is up and no VE is on record."""
        up = [name for name in self.luc.names if self.luc.simulation.nodes[name].up]
        return not self.records and not any(self.luc.fleet.sample(name) for name in up)

    def check(self) -> None:
        """Nothing ran twice and no actor failed."""
        assert not self.luc.fleet.broken
        assert not self.luc.simulation.failures, self.luc.simulation.failures
