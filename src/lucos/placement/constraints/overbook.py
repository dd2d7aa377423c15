"""Hosts offer `amount` times their physical capacity of a resource.

Most VMs do not use all they are allocated: a ratio of 1.5 sells half as much again.

Continuous and discrete are the same here: as for any capacity, use may not grow above it at any instant, nor
exceed it in the result. Of several ratios for one host and resource the smallest counts.

VMs share what is overbooked, but one VM does not get more than its host has: a VM of 12 CPUs enters no
host of 4. One that is there already may stay.

Tip: overbook CPU rather than memory: a host short of CPU is slow, a host short of memory kills.
"""

from __future__ import annotations

from collections.abc import Iterable

from lucos.model import Constraint
from lucos.model.signature import Role, Signature
from lucos.placement.cluster import Cluster, amount_text
from lucos.placement.constraints.amounts import virtual
from lucos.placement.constraints.base import Breach, Example, Kind
from lucos.placement.constraints.examples import cluster
from lucos.placement.constraints.lowered import nodes_of
from lucos.placement.moment import Moment
from lucos.placement.numeric.arrays import NOWHERE, Arrays
from lucos.placement.numeric.lazy_numpy import np
from lucos.placement.primitives import Allow, AnyPrimitive, ints
from lucos.placement.problem import Problem

_RULE = Constraint("overbook", nodes=("N1",), resource="memory", amount=1.5)


class Overbook(Kind):
    signature = Signature("overbook", (Role.NODES, Role.RESOURCE, Role.AMOUNT), soft=False)
    local = room = overbooks = True
    examples = (
        Example("6 units on a node of 4", _RULE, cluster({"A": "N1", "B": "N1", "C": "N2"}, A=3, B=3), True),
        Example("7 units on a node of 4", _RULE, cluster({"A": "N1", "B": "N1", "C": "N1"}, A=3, B=3), False),
    )

    def own(self, _rule: Constraint, _vms: tuple[str, ...]) -> None:
        return None

    def mistakes(self, rule: Constraint, _cluster: Cluster) -> Iterable[str]:
        if rule.amount < 1:
            yield f"the ratio {rule.amount:g} is below 1"

    def broken(self, rule: Constraint, moment: Moment) -> Breach | None:
        for node in rule.nodes:
            guests = tuple(moment.guests(node))
            used = sum(moment.allocated(vm, rule.resource, node) for vm in guests)
            offered = virtual(moment.cluster.nodes[node].capacity.get(rule.resource, 0.0), rule.amount)
            if moment.units.exceeds(used, offered, rule.resource):
                text = f"{node} is used {amount_text(used, rule.resource)}, more than {offered:g}"
                return Breach(text, (node,), guests)
            for vm in guests:
                if text := too_wide(
                    moment, vm, node, rule.resource, moment.allocated(vm, rule.resource, node)
                ):
                    return Breach(text, (node,), (vm,))
        return None

    def prepare(self, rule: Constraint, number: int, arrays: Arrays) -> None:
        resource = arrays.resource_of(rule.resource)
        for name in rule.nodes:
            node = arrays.node_index[name]
            physical = arrays.problem.cluster.nodes[name].capacity.get(rule.resource, 0.0)
            capacity = arrays.units.most(virtual(physical, rule.amount), rule.resource)
            known = arrays.capacity_rules.get((node, resource))
            if known is None or capacity < arrays.capacity[node, resource]:
                arrays.capacity[node, resource] = capacity
                arrays.capacity_rules[node, resource] = [number]
            arrays.physical[node, resource] = arrays.units.most(physical, rule.resource)

    def lower(self, rule: Constraint, number: int, arrays: Arrays) -> Iterable[AnyPrimitive]:
        resource, named = arrays.resource_of(rule.resource), nodes_of(arrays, rule.nodes)
        if rule.amount <= 1 or not rule.nodes:
            return
        has = np.full(len(arrays.nodes), np.iinfo(np.int64).max)
        has[named] = [arrays.physical[node, resource] for node in np.flatnonzero(named).tolist()]
        alike: dict[tuple[int, int], list[int]] = {}
        homes, needs = arrays.place_now, arrays.need[:, resource]
        for vm in np.flatnonzero(needs > has.min()).tolist():
            stays = homes[vm] != NOWHERE and needs[vm] > has[homes[vm]]
            alike.setdefault((int(needs[vm]), int(homes[vm]) if stays else NOWHERE), []).append(vm)
        for (need, home), vms in alike.items():
            nodes = (has >= need) | (np.arange(len(has)) == home)
            yield Allow(rule=number, continuous=True, vms=ints(vms), nodes=nodes)


def too_wide(moment: Moment, vm: str, node: str, resource: str, amount: float) -> str:
    """Why a VM that needs `amount` is too large for an overbooked host's physical capacity; "" if it fits."""
    has = moment.cluster.nodes[node].capacity.get(resource, 0.0)
    if node in moment.origin.of(vm) or not moment.units.exceeds(amount, has, resource):
        return ""
    return f"{vm} needs {amount_text(amount, resource)}, and {node} has {has:.10g} in all"


def overbooking(rules: Iterable[Constraint]) -> dict[tuple[str, str], Constraint]:
    """By (host, resource), the rule that overbooks it: the one with the least ratio."""
    ordered = sorted((rule for rule in rules if rule.kind == _RULE.kind), key=lambda rule: rule.amount)
    return {(node, rule.resource): rule for rule in reversed(ordered) for node in rule.nodes}


def ratios_of(problem: Problem) -> dict[tuple[str, str], float]:
    """By (host, resource), how many times its capacity an overbooked host offers."""
    return {key: rule.amount for key, rule in overbooking(problem.constraints).items()}
