"""Lifts the hosts' capacity limit on one resource, so that a plan exists even during a shortage.

All rules still hold, including rules on that resource. The solver spreads the shortage (`Problem.nominal`).
"""

from __future__ import annotations

from collections.abc import Collection, Container

from msgspec.structs import replace

from lucos.model import Boot, Constraint, Kill, Migrate, Plan, Resume, Shutdown, Suspend
from lucos.model.lifecycle import HOLDING
from lucos.model.overload import Overload, overload_of
from lucos.placement.cluster import Cluster
from lucos.placement.constraints import meaning_of
from lucos.placement.constraints.overbook import ratios_of
from lucos.placement.problem import Problem

# Each preserved VM that is free to move adds a resource to the problem.
FREE_MAX = 64


def forbids_overload(rule: Constraint, resource: str, node: str, guests: Container[str]) -> bool:
    """Whether `rule` forbids exceeding the capacity of `resource` on `node`, which runs `guests`."""
    kind = meaning_of(rule)
    if rule.weight or not kind.room or rule.resource != resource:
        return False
    if kind.allocates:
        return any(vm in guests for vm in rule.vms)
    return node in rule.nodes and not (kind.owned and rule.vms)


def with_overload(problem: Problem, resource: str, preserved: Collection[str]) -> Problem:
    """`problem` in which hosts take any amount of `resource`, unless a rule or a `preserved` VM is there.

    No VM has to leave a host for lack of `resource`.
    """
    cluster, ratios = problem.cluster, ratios_of(problem)
    loads = loads_after(cluster, Plan(), resource)
    ample = round(sum(vm.demand.get(resource, 0.0) for vm in cluster.vms.values()) + 1.0, 1)
    has = {name: max(node.capacity.get(resource, 0.0), 0.0) for name, node in cluster.nodes.items()}
    ratio = {name: ratios.get((name, resource), 1.0) for name in has}
    firm = {n for rule in problem.constraints for n in rule.nodes if forbids_overload(rule, resource, n, ())}
    emptied = {node for rule in problem.constraints if meaning_of(rule).closes for node in rule.nodes}
    homes = {vm: cluster.vms[vm].node if cluster.vms[vm].state in HOLDING else None for vm in preserved}
    staying = {vm: node for vm, node in homes.items() if node and node not in emptied}
    ranked = sorted(preserved, key=lambda vm: (vm in staying, vm))
    free, pinned = ranked[:FREE_MAX], tuple(vm for vm in ranked[FREE_MAX:] if vm in staying)
    firm |= {staying[vm] for vm in pinned} if len(free) + len(pinned) == len(ranked) else has.keys()

    def least(node: str) -> float:
        return max(has[node], round(loads[node] / ratio[node] + 0.1, 1))

    capacities = {n: {**cluster.nodes[n].capacity, resource: least(n) if n in firm else ample} for n in has}
    demands = {name: dict(vm.demand) for name, vm in cluster.vms.items()}
    for vm in free:
        # A copy of the resource, with a surplus on each host that only this VM uses up.
        copy = f"{resource} to preserve {vm}"
        for node, capacity in capacities.items():
            capacity[copy] = round(ample + ratio[node] * (least(node) if node == homes[vm] else has[node]), 1)
        for name, demand in demands.items():
            demand[copy] = round(demand.get(resource, 0.0) + ample * (name == vm), 1)
    nodes = {name: replace(node, capacity=capacities[name]) for name, node in cluster.nodes.items()}
    vms = {name: replace(vm, demand=demands[name]) for name, vm in cluster.vms.items()}
    return replace(
        problem,
        cluster=replace(cluster, nodes=nodes, vms=vms),
        constraints=problem.constraints + ((Constraint("root", pinned),) if pinned else ()),
        nominal={resource: {node: has[node] * ratio[node] for node in has}},
    )


def loads_after(cluster: Cluster, plan: Plan, resource: str) -> dict[str, float]:
    """Each host's demand for `resource` after `plan`."""
    where = {name: vm.node for name, vm in cluster.vms.items() if vm.node and vm.state in HOLDING}
    for step in plan.actions:
        match step.action:
            case Boot(vm=vm, node=node) | Resume(vm=vm, node=node) | Migrate(vm=vm, destination=node):
                where[vm] = node
            case Suspend(vm=vm) | Shutdown(vm=vm) | Kill(vm=vm):
                where.pop(vm, None)
            case _:
                pass
    loads = dict.fromkeys(cluster.nodes, 0.0)
    for vm, node in where.items():
        loads[node] += cluster.vms[vm].demand.get(resource, 0.0)
    return loads


def overloads(problem: Problem, plan: Plan, cpu: str) -> tuple[Overload, ...]:
    """The hosts whose load of the resource `cpu` the plan raises beyond the nominal amount."""
    before, after = (loads_after(problem.cluster, each, cpu) for each in (Plan(), plan))
    grown = ((node, has) for node, has in problem.nominal.get(cpu, {}).items() if after[node] > before[node])
    return tuple(over for node, has in grown if (over := overload_of(node, after[node], has)))
