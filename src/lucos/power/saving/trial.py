"""Tentative placements over the hosts that are on and those that sleep, under all placement rules."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from msgspec.structs import replace

from lucos.environments.messages import Surveyed
from lucos.environments.sleepers import as_awake
from lucos.model import Configuration, Instance
from lucos.model.lifecycle import HOLDING
from lucos.placement.constraints import meaning_of
from lucos.placement.live import CPU, problem_of
from lucos.placement.numeric.arrays import NOWHERE
from lucos.placement.primitives import Mask
from lucos.placement.solver.heuristics.assignment import Assignment
from lucos.placement.solver.lowering import arrays_of
from lucos.resources.repair_problem import POLICY, unwanted

CPU_SHARE = 1.0 - POLICY.headroom
"""The share of its CPU up to which schedulers fill a host."""


class Trial:
    """A greedy packing. The `open` hosts take VMs, and are on or waking. `jobs` add or override VMs."""

    def __init__(self, survey: Surveyed, jobs: Iterable[Instance] = ()) -> None:
        snapshots = dict(sorted(as_awake(survey).snapshots.items()))
        self.nodes = {name: each.node for name, each in snapshots.items()}
        running = (vm for each in snapshots.values() for vm in each.instances if vm.state in HOLDING)
        self.vms = {vm.spec.id: vm for vm in (*running, *jobs)}
        takers = [name for name, node in self.nodes.items() if not (node.draining or node.witness)]
        self.open = {name for name in takers if name not in survey.asleep or name in survey.waking}
        self.asleep = {*takers} - self.open
        problem = problem_of(
            Configuration(
                {name: replace(node, draining=False) for name, node in self.nodes.items()}, self.vms
            ),
            (rule for vm in self.vms.values() for rule in vm.spec.constraints),
            evicted=[vm for each in snapshots.values() for vm in unwanted(each)],
        )
        # A VM that cannot migrate can still fail over.
        pins = [rule for rule in problem.constraints if meaning_of(rule).pins]
        self.pinned = {vm for rule in pins for vm in rule.vms}
        self.pinned |= {name for name, vm in self.vms.items() if vm.spec.adopted and vm.spec.adopted.stays}
        rules = tuple(rule for rule in problem.constraints if not meaning_of(rule).pins)
        self._arrays = arrays = arrays_of(replace(problem, constraints=rules))
        self._state = Assignment(arrays)
        self._cpu = arrays.resource_of(CPU)
        self._sites = np.array([node.site for node in self.nodes.values()])
        self._undo: list[tuple[int, int]] = []

    def guests(self, host: str) -> list[str]:
        """The VMs on a host, largest first."""
        names = (self._arrays.vms[vm] for vm in self._state.guests[self._arrays.node_index[host]])
        return sorted(
            names, key=lambda vm: (-self.vms[vm].demand.memory_mib, -self.vms[vm].demand.cpu_pct, vm)
        )

    def is_overfull(self, host: str) -> bool:
        index = self._arrays.node_index[host]
        return bool((self._state.load[index] > self._state.capacity[index]).any())

    def is_allowed(self, vm: str, host: str) -> bool:
        return bool(self._state.allowed(self._arrays.vm_index[vm])[self._arrays.node_index[host]])

    @contextmanager
    def tentatively(self) -> Iterator[None]:
        """Undo all placements at the end."""
        mark = len(self._undo)
        yield
        self._roll_back(mark)

    def place(
        self, vms: Sequence[str], hosts: Collection[str], *, cpu: bool = True, wake: bool = False
    ) -> dict[str, str] | None:
        """Put all VMs on `hosts`, or none. With `wake`, a VM that fits on none may take a sleeping host."""
        arrays, mark, places = self._arrays, len(self._undo), {}
        usable = arrays.nodes_of(tuple(hosts))
        for vm in vms:
            self._put(arrays.vm_index[vm], NOWHERE)
        for vm in vms:
            node = self._best(vm, usable, cpu)
            if node == NOWHERE and wake:
                node = self._best(vm, arrays.nodes_of(tuple(self.asleep)), cpu)
            if node == NOWHERE:
                self._roll_back(mark)
                return None
            self._put(arrays.vm_index[vm], node)
            usable[node], places[vm] = True, arrays.nodes[node]
        return places

    def _best(self, name: str, hosts: Mask, cpu: bool) -> int:
        """The host of the VM's replica, else the emptiest host of its site, else of any site."""
        state, vm, index = self._state, self.vms[name], self._arrays.vm_index[name]
        after = state.load + self._arrays.need[index]
        fits, column = after <= state.allocatable, self._cpu
        if not cpu:
            fits[:, column] = True
        elif vm.node:  # a VM that is too busy for any host gets an idle one
            limit = CPU_SHARE * state.allocatable[:, column]
            fits[:, column] = (after[:, column] <= limit) | (state.load[:, column] == 0)
        options = hosts & fits.all(axis=1) & state.allowed(index)
        if (replica := self._arrays.node_index.get(vm.replica)) is not None and options[replica]:
            return replica
        if vm.node and (near := options & (self._sites == self.nodes[vm.node].site)).any():
            options = near
        return (
            int(np.where(options, self._arrays.fullness(after), np.inf).argmin())
            if options.any()
            else NOWHERE
        )

    def _put(self, vm: int, node: int) -> None:
        self._undo.append((vm, int(self._state.place[vm])))
        self._state.put(vm, node)

    def _roll_back(self, mark: int) -> None:
        while len(self._undo) > mark:
            self._state.put(*self._undo.pop())
