"""The VMs that a model places, their candidate hosts, and the primitives that concern each VM.

Interchangeable VMs may share a row. The model then only counts them per host, and individual VMs are assigned
afterwards. This saves variables and removes symmetric solutions.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from lucos.placement.numeric.arrays import NOWHERE, READY, RUNNING, Arrays, Target
from lucos.placement.objectives import load_of, memory_of
from lucos.placement.primitives import (
    Allow,
    Amounts,
    Ints,
    Margin,
    Online,
    Total,
    ints,
)
from lucos.placement.problem import Objective

Indexes = npt.NDArray[np.integer[Any]]


class Scope:
    """The primitives about each VM, as one sorted table: made once for arrays, used by many calls."""

    def __init__(self, arrays: Arrays) -> None:
        parts = [(i, side) for i, p in enumerate(arrays.primitives) for side in p.places]
        vm = np.concatenate([side for _, side in parts] or [ints([])])
        order = np.argsort(vm, kind="stable")
        sizes = [len(side) for _, side in parts]
        self._slot = np.repeat(np.arange(len(parts), dtype=np.int32), sizes)[order]
        self._primitive = ints([i for i, _ in parts])
        self._first = np.searchsorted(vm[order], np.arange(len(arrays.vms) + 1))
        self.soft = [i for i, p in enumerate(arrays.primitives) if p.weight]
        self._about_nodes = [
            i for i, p in enumerate(arrays.primitives) if isinstance(p, Total | Online | Margin)
        ]
        # VMs that may share a row: no rule relates them to other VMs, and staying in place costs them
        # nothing.
        self._countable = np.isin(arrays.state, (RUNNING, READY)) & (arrays.need == arrays.use).all(axis=1)
        for i, side in parts:
            if arrays.primitives[i].weight or not isinstance(arrays.primitives[i], Allow):
                self._countable[side] = False
        costs = [arrays.migrate_ticks, arrays.change_ticks]
        if Objective.MIGRATED_MEMORY in arrays.problem.objective:
            costs.append(memory_of(arrays))
        self._traits = np.column_stack([arrays.need, arrays.state, *costs])

    def slots(self, vm: int) -> Ints:
        """The ids of the primitives' VM sets that contain this VM. Equal slots mean equal constraints."""
        return self._slot[self._first[vm] : self._first[vm + 1]]

    def alike(self, vms: Ints, candidates: Sequence[Ints] | None) -> list[list[int]]:
        """Partition the positions in `vms` into groups of interchangeable VMs."""
        found: dict[object, list[int]] = {}
        for i, vm in enumerate(vms.tolist()):
            key: object = vm
            if self._countable[vm]:
                nodes = b"" if candidates is None else candidates[i].tobytes()
                key = (self._traits[vm].tobytes(), self.slots(vm).tobytes(), nodes)
            found.setdefault(key, []).append(i)
        return list(found.values())

    def touching(self, vms: Ints) -> list[int]:
        """The hard primitives that bind where these VMs may be, in order."""
        mine = np.concatenate([self.slots(vm) for vm in vms] or [ints([])])
        found = {*self._primitive[np.unique(mine)].tolist(), *self._about_nodes}
        return sorted(found.difference(self.soft))


def grouped(values: Indexes, key: Indexes) -> Iterator[tuple[int, Indexes]]:
    """Each key with the values that have it, keys ascending."""
    order = np.argsort(key, kind="stable")
    keys, first = np.unique(key[order], return_index=True)
    # Without keys the split has one part, an empty one.
    return zip(keys.tolist(), np.split(values[order], first[1:]), strict=False)


class Choices(msgspec.Struct, eq=False):
    """The model's decision variables: F rows of VMs, and P pairs of row and candidate host, sorted by row.

    A row is one VM, or several interchangeable VMs. A shared row has two pairs for a host on which some of
    its VMs run: one for VMs that stay, and one for VMs that arrive.
    """

    members: list[Ints]  # [F] the VMs of each row
    vms: Ints  # [F] the first VM of each row
    row: Ints  # [P]
    node: Ints  # [P]
    vm: Ints  # [P] a representative VM of the row to which the pair applies
    most: Ints  # [P] the maximum number of VMs for the pair; 1: the pair is a literal
    first: Ints  # [F + 1] the index of each row's first pair
    row_of: Ints  # [V] -1: not placed by the model
    fixed: Ints  # [V] the final host of each fixed VM; NOWHERE for VMs that the model places
    load: Amounts  # [N, R] the load of the fixed VMs

    def pairs(self, row: int) -> range:
        return range(int(self.first[row]), int(self.first[row + 1]))

    def pairs_of(self, vms: Ints) -> Ints:
        """The pairs of `vms`, skipping VMs that the model does not place."""
        rows = self.row_of[vms]
        parts = [np.arange(self.first[r], self.first[r + 1], dtype=np.int32) for r in rows[rows >= 0]]
        return np.concatenate(parts) if parts else ints([])

    def fixed_nodes(self, vms: Ints) -> Ints:
        """The hosts of the fixed VMs among `vms`."""
        nodes = self.fixed[vms]
        return np.unique(nodes[nodes != NOWHERE])

    def by_node(self, pairs: Indexes) -> Iterator[tuple[int, Indexes]]:
        """Each host with its share of the pairs, hosts ascending."""
        return grouped(pairs, self.node[pairs])

    def counts(self, arrays: Arrays, place: Ints) -> Indexes:
        """[P] the value of each pair's variable for the placement `place`."""
        found: Indexes = (place[self.vm] == self.node).astype(np.int64)
        for row, vms in enumerate(self.members):
            if len(vms) > 1:
                mine = slice(self.first[row], self.first[row + 1])
                nodes, stays = self.node[mine], arrays.host[self.vm[mine]] == self.node[mine]
                stayed = place[vms] == arrays.host[vms]
                here, came = (
                    np.bincount(place[vms][some], minlength=len(arrays.nodes)) for some in (stayed, ~stayed)
                )
                found[mine] = np.where(stays, here[nodes], came[nodes])
        return found

    def places(self, arrays: Arrays, counts: Indexes) -> Ints:
        """[V] the placement for these pair counts. Interchangeable VMs keep their hosts where possible."""
        place = self.fixed.copy()
        chosen = np.flatnonzero(counts)
        for row, pairs in grouped(chosen, self.row[chosen]):
            vms, left = self.members[row], np.zeros(len(arrays.nodes), dtype=np.int64)
            np.add.at(left, self.node[pairs], counts[pairs])
            for vm in vms[arrays.runs_now[vms]].tolist() if len(vms) > 1 else ():
                host = arrays.host[vm]
                if left[host]:
                    place[vm], left[host] = host, left[host] - 1
            place[vms[place[vms] == NOWHERE]] = np.repeat(np.arange(len(left)), left)
        return ints(place)


def choices_of(
    arrays: Arrays,
    start: Target | None,
    free: Ints | None,
    candidates: Sequence[Ints] | None,
    scope: Scope,
    *,
    counted: bool = False,
) -> Choices:
    """The candidate hosts of `free` VMs, by capacity and hard Allow rules. Other VMs are fixed as in `start`.

    `counted`: interchangeable VMs share a row.
    """
    runs = arrays.runs
    here = np.where(arrays.runs_now & runs, arrays.host, NOWHERE)
    fixed = (here if start is None else start.place).astype(np.int32)
    chosen = np.arange(len(runs)) if free is None else free
    placed = runs[chosen]
    vms = ints(chosen[placed])
    fixed[vms] = NOWHERE
    lists = None if candidates is None else [c for c, used in zip(candidates, placed, strict=True) if used]
    groups = scope.alike(vms, lists) if counted else [[i] for i in range(len(vms))]
    members = [vms[group] for group in groups]
    row_of = np.full(len(runs), -1, dtype=np.int32)
    row_of[vms] = np.arange(len(vms))
    for number, group in enumerate(members if counted else ()):
        row_of[group] = number
    vms = ints([group[0] for group in members])
    if lists is None:
        row = np.repeat(np.arange(len(vms), dtype=np.int32), len(arrays.nodes))
        node = np.tile(np.arange(len(arrays.nodes), dtype=np.int32), len(vms))
    else:
        lists = [lists[group[0]] for group in groups]
        row = np.repeat(np.arange(len(vms), dtype=np.int32), [len(nodes) for nodes in lists])
        node = ints(np.concatenate(lists)) if lists else ints([])
    load = load_of(arrays, fixed)
    keep = ~arrays.closed[node] & np.all(arrays.need[vms[row]] <= (arrays.capacity - load)[node], axis=1)
    for number in scope.touching(vms):
        primitive = arrays.primitives[number]
        if isinstance(primitive, Allow):
            bound = np.zeros(len(vms) + 1, dtype=np.bool_)
            bound[row_of[primitive.vms]] = True  # fixed VMs (row -1) land in the spare last entry
            keep &= ~bound[row] | primitive.nodes[node]
    row, node = row[keep], node[keep]
    vm, most = vms[row], np.ones(len(row), dtype=np.int32)
    if len(members) < len(row_of[row_of >= 0]):
        row, node, vm, most = _counted(arrays, members, (row, node), load)
    first = ints(np.searchsorted(row, np.arange(len(vms) + 1)))
    return Choices(members, vms, row, node, vm, most, first, row_of, fixed, load)


def _counted(
    arrays: Arrays, members: list[Ints], pairs: tuple[Ints, Ints], load: Amounts
) -> tuple[Ints, Ints, Ints, Ints]:
    """Row, host, VM and maximum count of each pair. Shared rows split into staying and arriving VMs."""
    row, node = pairs
    first = np.searchsorted(row, np.arange(len(members) + 1))
    parts = []
    for number, vms in enumerate(members):
        nodes = node[first[number] : first[number + 1]]
        if len(vms) == 1:
            parts.append((number, nodes, np.full(len(nodes), vms[0]), np.ones(len(nodes), np.int64)))
            continue
        need = arrays.need[vms[0]]
        fits = (arrays.capacity[nodes] - load[nodes])[:, need > 0] // need[need > 0]
        available = np.minimum(fits.min(axis=1, initial=len(vms)), len(vms))
        hosts, one = np.unique(np.where(arrays.runs_now[vms], arrays.host[vms], NOWHERE), return_index=True)
        there = np.bincount(arrays.host[vms][arrays.runs_now[vms]], minlength=len(arrays.nodes))[nodes]
        at = np.searchsorted(hosts, nodes).clip(max=len(hosts) - 1)
        here = np.flatnonzero(there)
        parts.append((number, nodes[here], vms[one[at[here]]], np.minimum(available, there)[here]))
        # Pick a representative from elsewhere: from the first host, or for that host, from the last.
        other = np.where(nodes == hosts[0], len(hosts) - 1, 0)
        came = np.flatnonzero(hosts[other] != nodes)
        sources = other[came]
        arrivals = one[sources]
        parts.append((number, nodes[came], vms[arrivals], available[came]))
    sizes = [len(nodes) for _, nodes, _, _ in parts]
    rows = np.repeat(ints([number for number, *_ in parts]), sizes)
    node, vm, most = (ints(np.concatenate([part[i] for part in parts])) for i in (1, 2, 3))
    return rows, node, vm, most
