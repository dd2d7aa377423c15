"""From a problem's names to arrays: amounts to integers, durations to ticks, rules to primitives."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from lucos.model import (
    Allocate,
    Boot,
    BootNode,
    Kill,
    Migrate,
    Pause,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    Unpause,
    VmState,
)
from lucos.placement.cluster import Node, Vm
from lucos.placement.constraints import KINDS
from lucos.placement.constraints.lowered import only
from lucos.placement.numeric.arrays import KILLED, NOWHERE, READY, ROUNDING, RUNNING, SLEEPING, Arrays
from lucos.placement.numeric.units import Units, units_of
from lucos.placement.precopy import best_copy_s
from lucos.placement.primitives import Allow, Amounts, AnyPrimitive, ints
from lucos.placement.problem import Problem

_STATES = {
    VmState.READY: READY,
    VmState.RUNNING: RUNNING,
    VmState.PAUSED: RUNNING,
    VmState.SLEEPING: SLEEPING,
    VmState.KILLED: KILLED,
}

_KINDS = ("migrate", "allocate", "resume", "resume_remote", "boot", "suspend", "shutdown", "kill")
# Ticks of one `tick_s` where some actions take no time.
PARTS_MAX = 1000


def arrays_of(problem: Problem, *, naps: bool = False) -> Arrays:
    """The arrays of a valid problem (see `validation.validate`). O(VMs + hosts + rules).

    With `naps`, whole groups may be suspended and resumed elsewhere.
    """
    cluster = problem.cluster
    nodes, vms = list(cluster.nodes.values()), list(cluster.vms.values())
    resources = tuple(
        sorted({name for n in nodes for name in n.capacity} | {r for v in vms for r in v.demand})
    )
    node_index = {node.name: i for i, node in enumerate(nodes)}
    vm_index = {vm.name: i for i, vm in enumerate(vms)}
    offered = _table((node.capacity for node in nodes), resources, len(nodes))
    used = _table((vm.demand for vm in vms), resources, len(vms))
    units = units_of(problem)
    use = np.rint(used * [units.scale[r] for r in resources]).astype(np.int64)
    state = ints([_STATES[vm.state] for vm in vms])
    ticks, node_ticks = _vm_ticks(problem, vms), _node_ticks(problem, nodes)
    # A remote resume takes at least one tick, so that its source host shuts down strictly later.
    ticks[:, 3] = np.maximum(ticks[:, 3], 1)
    # Subdivide a tick into more parts than the longest chain of zero-duration actions.
    parts = 1 if ticks.all() and node_ticks.all() else min(len(vms) + len(nodes) + 1, PARTS_MAX)
    ticks, node_ticks = (np.maximum(durations * parts, 1) for durations in (ticks, node_ticks))
    arrays = Arrays(
        problem=problem,
        resources=resources,
        units=units,
        nodes=tuple(node_index),
        vms=tuple(vm_index),
        node_index=node_index,
        vm_index=vm_index,
        capacity=_capacities(offered, resources, units),
        use=use,
        need=use.copy(),
        host=ints([NOWHERE if (node := vm.place) is None else node_index[node] for vm in vms]),
        state=state,
        target=state.copy(),
        pinned=np.asarray([vm.state is VmState.PAUSED for vm in vms], dtype=np.bool_),
        online=np.asarray([node.online for node in nodes], dtype=np.bool_),
        node_target=np.full(len(nodes), -1, dtype=np.int32),
        closed=np.zeros(len(nodes), dtype=np.bool_),
        barred=np.zeros(len(nodes), dtype=np.bool_),
        horizon=0,
        migrate_ticks=ticks[:, 0],
        allocate_ticks=ticks[:, 1],
        resume_local_ticks=ticks[:, 2],
        resume_remote_ticks=ticks[:, 3],
        # By the state wanted, which is known once the rules were prepared: see `_fix_changes`.
        change_ticks=ticks[:, 4:],
        node_ticks=node_ticks,
        naps=naps,
        parts=parts,
    )
    arrays.horizon = arrays.latest(problem.horizon_s)
    _add_ongoing(arrays)
    _lower_rules(arrays)
    _fix_changes(arrays)
    return arrays


def _table(rows: Iterable[dict[str, float]], resources: tuple[str, ...], count: int) -> np.ndarray:
    table = np.zeros((count, len(resources)))
    column = {name: j for j, name in enumerate(resources)}
    for i, row in enumerate(rows):
        for name, amount in row.items():
            table[i, column[name]] = amount
    return table


def _capacities(offered: np.ndarray, resources: tuple[str, ...], units: Units) -> Amounts:
    """Host capacities in integer units. Each distinct amount is converted once."""
    table = np.zeros(offered.shape, dtype=np.int64)
    for column, resource in enumerate(resources):
        amounts = offered[:, column].tolist()
        known = {amount: units.most(amount, resource) for amount in set(amounts)}
        table[:, column] = [known[amount] for amount in amounts]
    return table


def _ticks(problem: Problem, seconds: float) -> int:
    return math.ceil(seconds / problem.durations.tick_s - ROUNDING)


def _vm_ticks(problem: Problem, vms: list[Vm]) -> Amounts:
    """[V, kinds of `_KINDS`] action durations in ticks. VMs with equal inputs are computed once."""
    durations, network = problem.durations, problem.cluster.network
    known: dict[object, list[int]] = {}
    rows = []
    for vm in vms:
        own = tuple(vm.durations_s.items()) if vm.durations_s else ()
        copied = None
        if network is not None and vm.memory_used_mib and "migrate" not in vm.durations_s:
            # A lower bound. The planner knows the available bandwidth.
            copied = best_copy_s(vm, network)
        key = (own, vm.demand.get(durations.memory, 0.0), copied)
        row = known.get(key)
        if row is None:
            row = known[key] = [_ticks(problem, durations.of_vm(kind, vm)) for kind in _KINDS]
            if copied is not None:
                row[0] = _ticks(problem, copied)
        rows.append(row)
    return np.asarray(rows, dtype=np.int64).reshape(len(vms), len(_KINDS))


def _node_ticks(problem: Problem, nodes: list[Node]) -> Amounts:
    kinds = ("shutdown_node" if node.online else "boot_node" for node in nodes)
    ticks = [_ticks(problem, problem.durations.of_node(k, n)) for k, n in zip(kinds, nodes, strict=True)]
    return np.asarray(ticks, dtype=np.int64)


def _add_ongoing(arrays: Arrays) -> None:
    """Apply ongoing actions. A VM counts on its destination, and on its source until the action ends."""
    for step in arrays.problem.ongoing:
        action = step.action
        if isinstance(action, BootNode | ShutdownNode):
            arrays.node_target[arrays.node_index[action.node]] = isinstance(action, BootNode)
            arrays.barred[arrays.node_index[action.node]] = isinstance(action, ShutdownNode)
            continue
        vm = arrays.vm_index[action.vm]
        arrays.pinned[vm] = True
        if isinstance(action, Migrate | Suspend | Shutdown | Kill) and arrays.state[vm] == RUNNING:
            arrays.leaving.append((int(arrays.host[vm]), vm, arrays.ticks(step.end_s)))
        match action:
            case Migrate(destination=node) | Boot(node=node) | Resume(node=node):
                arrays.host[vm] = arrays.node_index[node]
                arrays.state[vm] = RUNNING
            case Suspend():
                arrays.state[vm] = SLEEPING
            case Shutdown() | Kill():
                arrays.state[vm] = READY if isinstance(action, Shutdown) else KILLED
                arrays.host[vm] = NOWHERE
            case Pause() | Unpause() | Allocate():
                pass
        arrays.target[vm] = arrays.state[vm]
        for resource, amount in getattr(action, "amounts", ()):
            r = arrays.resource_of(resource)
            arrays.use[vm, r] = max(arrays.use[vm, r], arrays.scaled(amount, r))
        arrays.need[vm] = arrays.use[vm]


def _lower_rules(arrays: Arrays) -> None:
    rules = arrays.problem.constraints
    for number, rule in enumerate(rules):
        KINDS[rule.kind].prepare(rule, number, arrays)
    arrays.closed |= arrays.node_target == 0
    for number, rule in enumerate(rules):
        arrays.primitives += KINDS[rule.kind].lower(rule, number, arrays)
    stay = np.flatnonzero(arrays.pinned & arrays.runs & arrays.runs_now)
    for vm in stay:
        arrays.primitives.append(Allow(rule=-1, vms=ints([vm]), nodes=only(arrays, int(arrays.host[vm]))))


def _fix_changes(arrays: Arrays) -> None:
    """Pick each VM's change duration by the state it will be in: boot, suspend, shutdown or kill."""
    boot, suspend, shutdown, kill = (arrays.change_ticks[:, j] for j in range(4))
    arrays.change_ticks = np.select(
        [arrays.target == RUNNING, arrays.target == SLEEPING, arrays.target == KILLED],
        [boot, suspend, kill],
        shutdown,
    )


def rules_by_vm(primitives: list[AnyPrimitive], count: int) -> list[list[AnyPrimitive]]:
    """For each VM the primitives that restrict where it may be."""
    found: list[list[AnyPrimitive]] = [[] for _ in range(count)]
    for primitive in primitives:
        for vms in primitive.places:
            for vm in vms:
                found[vm].append(primitive)
    return found
