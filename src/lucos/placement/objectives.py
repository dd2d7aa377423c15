"""The definitions of objectives that solver and planner share, and the value of a plan.

In arrays every objective is an integer: ticks, counts, units of memory, milliwatts, parts of capacity;
`shown` turns it into the number that people see.
"""

from __future__ import annotations

import numpy as np

from lucos.model import (
    Allocate,
    Boot,
    BootNode,
    Kill,
    Migrate,
    Pause,
    Plan,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    Unpause,
)
from lucos.placement.constraints.lowered import shared
from lucos.placement.numeric.arrays import NOWHERE, Arrays
from lucos.placement.primitives import Amounts, Mask
from lucos.placement.problem import Objective, Problem
from lucos.placement.solver.lowering import arrays_of
from lucos.placement.solver.satisfaction import holds

# One unit of BALANCE is a thousandth of a resource's total capacity; arrays count in millionths of that, or
# in finer parts where a resource has more units than `_COARSE_MAX`.
_BALANCE_FINE, _COARSE_MAX = 1_000_000, 10**9
PERCENT = 100


def objectives_of(problem: Problem) -> tuple[Objective, ...]:
    """The problem's objectives in order; soft rules put PENALTY first unless it is named."""
    named = tuple(dict.fromkeys(problem.objective))
    soft = any(rule.weight for rule in problem.constraints)
    return (Objective.PENALTY, *named) if soft and Objective.PENALTY not in named else named


def shown(objective: Objective, arrays: Arrays, amount: int) -> float:
    """Convert an objective value from array units to display units."""
    match objective:
        case Objective.SUM_OF_ENDS | Objective.MAKESPAN:
            return arrays.seconds(amount)
        case Objective.MIGRATED_MEMORY:
            memory = memory_resource(arrays)
            return arrays.shown(amount, memory) if memory is not None else amount
        case Objective.BALANCE:
            return amount / _balance_fine(_offered(arrays).sum(axis=0))
        case Objective.ENERGY:
            return amount / 1000
        case _:
            return amount


def memory_resource(arrays: Arrays) -> int | None:
    """The resource that counts as memory: the one named in the durations, else one whose name says so."""
    names = arrays.resources
    if arrays.problem.durations.memory in names:
        return names.index(arrays.problem.durations.memory)
    return next((i for i, name in enumerate(names) if name.lower().startswith("mem")), None)


def memory_of(arrays: Arrays) -> Amounts:
    """[V] what a VM's migration moves, for MIGRATED_MEMORY (1 each when no resource is memory)."""
    memory = memory_resource(arrays)
    if memory is None:
        return np.ones(len(arrays.vms), np.int64)

    def make() -> Amounts:
        disks = [
            arrays.scaled(vm.disk, memory) if vm.disk else 0 for vm in arrays.problem.cluster.vms.values()
        ]
        return np.asarray(disks, np.int64)

    return np.asarray(arrays.use[:, memory] + shared(arrays, "disks", (), make))


def cpu_resource(arrays: Arrays) -> int:
    """The resource that power depends on: the first whose name contains `cpu`, else the first."""
    return next((i for i, name in enumerate(arrays.resources) if "cpu" in name.lower()), 0)


def balanced_nodes(arrays: Arrays) -> Mask:
    """[N] the hosts over which BALANCE spreads: online now and not to be emptied."""
    return np.asarray(arrays.online & ~arrays.closed)


def _offered(arrays: Arrays) -> Amounts:
    """[N, R] the capacity of the hosts that BALANCE covers."""
    return np.where(balanced_nodes(arrays)[:, None], arrays.capacity, 0)


def _balance_fine(total: Amounts) -> int:
    """The number of array units in one unit of BALANCE."""
    most = int(total.max(initial=0))
    return _BALANCE_FINE * (1 if most <= _COARSE_MAX else min(1000 * most // _COARSE_MAX, 10**9))


def fair_shares(arrays: Arrays) -> tuple[Amounts, Amounts]:
    """([N, R] each host's load under perfect balance, rounded down; [R] weight of a unit of deviation)."""
    offered = _offered(arrays)
    total = np.maximum(offered.sum(axis=0), 1)
    needed = arrays.need[arrays.runs].sum(axis=0)
    weight = np.maximum(1000 * _balance_fine(total) // total, 1)
    if int(total.max(initial=1)) * int(needed.max(initial=1)) < 2**62:
        return offered * needed // total, weight
    # Python integers do not overflow.
    return (offered.astype(object) * needed // total).astype(np.int64), weight


def mean_host_capacity(arrays: Arrays) -> int:
    """What an average host offers, in arrays' units of BALANCE."""
    offered = _offered(arrays).sum(axis=0)
    nodes = max(int(balanced_nodes(arrays).sum()), 1)
    return 1000 * _balance_fine(offered) * int((offered > 0).sum()) // nodes


def milliwatts(arrays: Arrays) -> list[Amounts | None]:
    """For each host its power at 0..100 % of load (whole percents, rounded down); None: it costs nothing."""
    tables: dict[tuple[float, ...], Amounts | None] = {(): None}
    found = []
    for node in arrays.problem.cluster.nodes.values():
        if node.watts not in tables:
            at = np.linspace(0, PERCENT, len(node.watts))
            watts = np.interp(np.arange(PERCENT + 1), at, node.watts)
            tables[node.watts] = np.rint(watts * 1000).astype(np.int64)
        found.append(tables[node.watts])
    return found


def moves_of(arrays: Arrays, place: np.ndarray) -> int:
    """How many VMs a result migrates."""
    return int((arrays.runs & arrays.runs_now & (place != arrays.host)).sum())


def load_of(arrays: Arrays, place: np.ndarray) -> Amounts:
    """[N, R] what hosts hold in the result when VMs are at `place`."""
    there = place >= 0
    load = np.zeros_like(arrays.capacity)
    np.add.at(load, place[there], arrays.need[there])
    return load


def result_value(objective: Objective, arrays: Arrays, place: np.ndarray, online: Mask) -> int:
    """NODES_USED, BALANCE, ENERGY, MIGRATIONS or MIGRATED_MEMORY of a result, in arrays' units."""
    if objective is Objective.NODES_USED:
        return len(np.unique(place[place >= 0]))
    if objective in (Objective.MIGRATIONS, Objective.MIGRATED_MEMORY):
        moved = arrays.runs & arrays.runs_now & (place != arrays.host)
        return int(memory_of(arrays)[moved].sum() if objective is Objective.MIGRATED_MEMORY else moved.sum())
    load = load_of(arrays, place)
    if objective is Objective.BALANCE:
        shares, weight = fair_shares(arrays)
        nodes = balanced_nodes(arrays)
        return int((np.abs(load - shares)[nodes] * weight).sum())
    assert objective is Objective.ENERGY, objective
    cpu = cpu_resource(arrays)
    total = 0
    for node, table in enumerate(milliwatts(arrays)):
        if table is not None and online[node]:
            available = max(int(arrays.capacity[node, cpu]), 1)
            total += int(table[min(PERCENT * int(load[node, cpu]) // available, PERCENT)])
    return total


def migrations_of(plan: Plan) -> list[Migrate]:
    return [step.action for step in plan.actions if isinstance(step.action, Migrate)]


def broken_rules(arrays: Arrays, place: np.ndarray, online: Mask) -> dict[int, int]:
    """The soft rules that the result breaks, by number, and their weights."""
    load = load_of(arrays, place)
    soft = [rule for rule in arrays.primitives if rule.weight]
    return {rule.rule: rule.weight for rule in soft if not holds(rule, arrays, place, online, load)}


def value_of(objective: Objective, arrays: Arrays, plan: Plan, place: np.ndarray, online: Mask) -> float:
    """A plan's value for one objective, in display units."""
    match objective:
        case Objective.SUM_OF_ENDS:
            return sum(step.end_s for step in plan.actions)
        case Objective.MAKESPAN:
            return plan.makespan_s
        case Objective.MIGRATIONS:
            return len(migrations_of(plan))
        case Objective.MIGRATED_MEMORY:
            memory = memory_of(arrays)
            moved = sum(int(memory[arrays.vm_index[step.vm]]) for step in migrations_of(plan))
            return shown(objective, arrays, moved)
        case Objective.PENALTY:
            return sum(broken_rules(arrays, place, online).values())
        case _:
            return shown(objective, arrays, result_value(objective, arrays, place, online))


def values_of(problem: Problem, plan: Plan) -> tuple[float, ...]:
    """A plan's value for each of the problem's objectives, in the order of `objectives_of`."""
    arrays = arrays_of(problem)
    place = arrays.place_now
    online = arrays.online.copy()
    for step in sorted(plan.actions, key=lambda step: (step.end_s, step.start_s, step.number)):
        vm = arrays.vm_index.get(step.action.vm, NOWHERE)
        match step.action:
            case Boot(node=node) | Resume(node=node) | Migrate(destination=node):
                place[vm] = arrays.node_index[node]
            case Shutdown() | Kill() | Suspend():
                place[vm] = NOWHERE
            case BootNode(node=node):
                online[arrays.node_index[node]] = True
            case ShutdownNode(node=node):
                online[arrays.node_index[node]] = False
            case Pause() | Unpause() | Allocate():
                pass
    return tuple(value_of(o, arrays, plan, place, online) for o in objectives_of(problem))
