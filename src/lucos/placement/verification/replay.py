"""A cluster that changes step by step while a plan is replayed: the moment at which rules are judged."""

from __future__ import annotations

from typing import Self

from msgspec.structs import replace

from lucos.model import Plan, VmState
from lucos.model.lifecycle import HOLDING
from lucos.placement.cluster import Quantities
from lucos.placement.constraints.overbook import ratios_of
from lucos.placement.moment import Moment
from lucos.placement.numeric.units import units_of
from lucos.placement.problem import Problem
from lucos.placement.verification.timeline import Step, VmStatus


class Replay(Moment):
    """A mutable `Moment`. `present[node][vm]` is a VM's allocation on a host, and `used[node]` is the sum.

    `usable` hosts may run VMs. The plan has shut down the hosts in `shut`. `images[node]` are the VMs whose
    memory is saved on a host.
    """

    hosts: dict[str, frozenset[str]]
    states: dict[str, VmState] = {}
    online: set[str] = set()
    allocations: dict[str, Quantities] = {}
    present: dict[str, dict[str, Quantities]] = {}
    used: dict[str, Quantities] = {}
    usable: set[str] = set()
    shut: set[str] = set()
    images: dict[str, dict[str, None]] = {}

    @classmethod
    def started(cls, problem: Problem, plan: Plan | None = None) -> Self:
        """The problem's cluster as it is, before the plan. O(hosts + VMs)."""
        cluster = problem.cluster
        online = {name for name, node in cluster.nodes.items() if node.online}
        replay = cls({}, cluster, online=online, usable=set(online))
        replay.ratios, replay.units = ratios_of(problem), units_of(problem, plan)
        replay.present = {name: {} for name in cluster.nodes}
        replay.used = {name: {} for name in cluster.nodes}
        places = {name: frozenset((name,)) for name in cluster.nodes}
        replay.states = {name: vm.state for name, vm in cluster.vms.items()}
        for name, vm in cluster.vms.items():
            if vm.node is None:
                continue
            if vm.state in HOLDING:
                replay.hosts[name] = places[vm.node]
                replay._put(name, vm.node, vm.demand)
            elif vm.state is VmState.SLEEPING:
                replay.images.setdefault(vm.node, {})[name] = None
        return replay

    def snapshot(self) -> Self:
        """An independent copy of the current state."""
        return replace(
            self,
            hosts=dict(self.hosts),
            states=dict(self.states),
            online=set(self.online),
            allocations=dict(self.allocations),
            present={name: dict(guests) for name, guests in self.present.items()},
            used={name: dict(used) for name, used in self.used.items()},
            usable=set(self.usable),
            shut=set(self.shut),
            images={name: dict(vms) for name, vms in self.images.items()},
        )

    def guests(self, node: str) -> list[str]:
        return list(self.present[node])

    def allocated(self, vm: str, resource: str, node: str = "") -> float:
        here = self.present[node].get(vm) if node else None
        return super().allocated(vm, resource) if here is None else here.get(resource, 0.0)

    def begin(self, step: Step) -> tuple[str, ...]:
        """Apply the start of a step. Returns the affected hosts."""
        if step.node:
            if step.boots:
                self.online.add(step.node)
            else:
                self.usable.discard(step.node)
                self.shut.add(step.node)
            return (step.node,)
        assert step.before is not None
        assert step.during is not None
        return self._change(step.vm, step.before, step.during)

    def finish(self, step: Step) -> tuple[str, ...]:
        """Apply the end of a step. Returns the affected hosts."""
        if step.node:
            if step.boots:
                self.usable.add(step.node)
                self.shut.discard(step.node)
            else:
                self.online.discard(step.node)
            return (step.node,)
        assert step.during is not None
        assert step.after is not None
        return self._change(step.vm, step.during, step.after)

    def _change(self, vm: str, old: VmStatus, new: VmStatus) -> tuple[str, ...]:
        self.states[vm] = new.state
        if old is new:
            return ()
        self.allocations[vm] = new.amounts
        for node, amounts in old.held:
            del self.present[node][vm]
            used = self.used[node]
            for resource, amount in amounts.items():
                used[resource] -= amount
        for node, amounts in new.held:
            self._put(vm, node, amounts)
        if new.held:
            self.hosts[vm] = frozenset(node for node, _ in new.held)
        else:
            self.hosts.pop(vm, None)
        if old.image:
            del self.images[old.image][vm]
        if new.image:
            self.images.setdefault(new.image, {})[vm] = None
        return tuple(node for node, _ in (*old.held, *new.held)) + tuple(filter(None, (old.image, new.image)))

    def _put(self, vm: str, node: str, amounts: Quantities) -> None:
        self.present[node][vm] = amounts
        used = self.used[node]
        for resource, amount in amounts.items():
            used[resource] = used.get(resource, 0.0) + amount
