"""Chooses NUMA nodes and dedicated cores for VMs. A *cell* is a NUMA node of a guest.

Locality is a preference: a cell that fits on no node spans several. So a VM fits whenever the host's totals
say so, and the solver need not know the topology.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from math import ceil
from typing import NamedTuple

import msgspec

from lucos.model.entities import VmSpec
from lucos.model.vm.tuning import cell_sizes_mib

ANY_NODE = -1
PLAIN = ""
"""The page size of ordinary memory."""
Core = tuple[int, ...]
"""The CPU numbers of a core's hardware threads."""


class NumaNode(msgspec.Struct, frozen=True):
    """The `cores` that VMs can have to themselves, and the memory by page size.

    `shared_cpus` counts the other hardware threads.
    """

    number: int
    cores: tuple[Core, ...]
    memory_mib: dict[str, int]
    shared_cpus: int = 0


class Binding(NamedTuple):
    """The host's node for each cell, and its CPU for each dedicated vCPU. Empty until they are chosen."""

    spec: VmSpec
    nodes: tuple[int, ...] = ()
    cpus: tuple[int, ...] = ()


class Allocator:
    """What is free on a host."""

    def __init__(self, nodes: Iterable[NumaNode]) -> None:
        self._free = {node.number: node for node in nodes}
        self._pinned: set[int] = set()

    @property
    def free(self) -> tuple[NumaNode, ...]:
        return tuple(self._free.values())

    def take_all(self, bindings: dict[str, Binding]) -> dict[str, Binding]:
        """Complete the bindings. VMs that have cores keep them, unless two have the same."""
        order = sorted(bindings, key=lambda vm: (not bindings[vm].cpus, vm))
        return {vm: self.take(bindings[vm]) for vm in order}

    def take(self, binding: Binding, near: Collection[int] = ()) -> Binding:
        """Complete a binding. `near`: the nodes of the VM's devices. It gets no `cpus` if cores are short."""
        if not self._pinned.isdisjoint(binding.cpus):
            binding = binding._replace(cpus=())
        spec, hardware = binding.spec, binding.spec.hardware
        sizes_mib, pages = cell_sizes_mib(hardware, spec.memory_mib), hardware.huge_pages or PLAIN
        vcpus, nodes, cpus = spec.cpu // len(sizes_mib), list[int](), list(binding.cpus)
        for cell, size_mib in enumerate(sizes_mib):
            if binding.nodes:
                number = binding.nodes[cell]
            else:
                ranks = [
                    (nodes.count(it.number), it.number not in near, -it.memory_mib[pages], it.number)
                    for it in self.free
                    if it.memory_mib.get(pages, -1) >= size_mib and _vcpus_max(it, spec) >= vcpus
                ]
                number = min(ranks)[-1] if ranks else ANY_NODE
            nodes.append(number)
            if hardware.dedicated_cores and not binding.cpus:
                order = sorted(self.free, key=lambda it: (it.number != number, -len(it.cores)))
                cpus += islice((cpu for it in order for cpu in _usable(it, spec)), vcpus)
            self._subtract(number, pages, size_mib, set(cpus))
        self._pinned.update(cpus)
        return Binding(spec, tuple(nodes), tuple(cpus) if len(cpus) == spec.cpu else ())

    def _subtract(self, number: int, pages: str, size_mib: int, cpus: set[int]) -> None:
        total_mib = sum(node.memory_mib.get(pages, 0) for node in self.free) or 1
        for node in self.free:
            had_mib = node.memory_mib.get(pages, 0)
            share = had_mib / total_mib if number == ANY_NODE else node.number == number
            memory_mib = node.memory_mib | {pages: max(had_mib - ceil(share * size_mib), 0)}
            cores = tuple(core for core in node.cores if cpus.isdisjoint(core))
            self._free[node.number] = NumaNode(node.number, cores, memory_mib, node.shared_cpus)


def _usable(node: NumaNode, spec: VmSpec) -> list[int]:
    """The guest's sibling threads are siblings on the host. The other threads of its cores stay idle."""
    return [cpu for core in node.cores for cpu in core[: spec.hardware.threads or 1]]


def _vcpus_max(node: NumaNode, spec: VmSpec) -> int:
    if spec.hardware.dedicated_cores:
        return len(_usable(node, spec))
    return node.shared_cpus + sum(map(len, node.cores))


def dedicable(cores: Sequence[Core], shared_pct: float) -> tuple[Core, ...]:
    """A node's cores without those that stay shared: the first ones, and a hybrid CPU's without SMT."""
    threads = max(map(len, cores), default=0)
    ordered = sorted(cores, key=lambda core: (len(core), core))
    return tuple(it for it in ordered[max(ceil(len(cores) * shared_pct / 100), 1) :] if len(it) == threads)
