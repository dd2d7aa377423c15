"""Hosts that receive a VM in this plan keep the fraction `amount` of their capacity of a resource free.

It is hysteresis: a host that was just filled to the brim is the next one to be overloaded.

Discrete: in the result. Hosts that receive nobody may be fuller. The fraction is of what the host offers,
overbooking included.

Tip: 0.1 to 0.2 for CPU; declare it soft so that a move that leaves less is still better than none.
"""

from __future__ import annotations

from collections.abc import Iterable

from lucos.model import Constraint, Migrate
from lucos.model.signature import Modes, Role, Signature
from lucos.placement.cluster import Cluster, amount_text
from lucos.placement.constraints.base import Breach, Example, Kind
from lucos.placement.constraints.examples import cluster, plan
from lucos.placement.constraints.lowered import nodes_of, shared
from lucos.placement.constraints.overbook import ratios_of
from lucos.placement.moment import Moment
from lucos.placement.numeric.arrays import Arrays
from lucos.placement.numeric.lazy_numpy import np
from lucos.placement.numeric.units import as_fraction
from lucos.placement.primitives import AnyPrimitive, Margin

_RULE = Constraint("headroom", nodes=("N2", "N3"), resource="memory", amount=0.25, continuous=False)
_CLUSTER = cluster({"A": "N1", "B": "N2", "C": "N3"}, A=2, C=2)


class Headroom(Kind):
    signature = Signature("headroom", (Role.NODES, Role.RESOURCE, Role.AMOUNT), Modes.DISCRETE)
    local = room = True
    owned = True
    examples = (
        Example(
            "1 of 4 units stays free on N2", _RULE, _CLUSTER, True, plan((Migrate("A", "N1", "N2"), 0, 3))
        ),
        Example("nothing stays free on N3", _RULE, _CLUSTER, False, plan((Migrate("A", "N1", "N3"), 0, 3))),
    )

    def mistakes(self, rule: Constraint, _cluster: Cluster) -> Iterable[str]:
        if rule.amount > 1:
            yield f"the fraction {rule.amount:g} is above 1"

    def broken(self, rule: Constraint, moment: Moment) -> Breach | None:
        for node in rule.nodes:
            before, guests = moment.origin.guests(node), moment.guests(node)
            received = [vm for vm in guests if vm not in before]
            if not received:
                continue
            used = sum(moment.allocated(vm, rule.resource, node) for vm in guests)
            offered = moment.offered(node, rule.resource)
            if moment.units.exceeds(used, offered * (1 - as_fraction(rule.amount)), rule.resource):
                free = amount_text(float(offered) - used, rule.resource)
                text = f"{node} received {received[0]} and has {free} free"
                return Breach(
                    f"{text}, less than {rule.amount:g} of what it offers", (node,), tuple(received)
                )
        return None

    def lower(self, rule: Constraint, number: int, arrays: Arrays) -> Iterable[AnyPrimitive]:
        resource, share = arrays.resource_of(rule.resource), 1 - as_fraction(rule.amount)
        ratios = shared(arrays, "ratios", (), lambda: ratios_of(arrays.problem))
        limit = np.zeros(len(arrays.nodes), dtype=np.int64)
        for name in rule.nodes:
            physical = as_fraction(arrays.problem.cluster.nodes[name].capacity.get(rule.resource, 0.0))
            offered = physical * as_fraction(ratios.get((name, rule.resource), 1.0))
            limit[arrays.node_index[name]] = arrays.units.most(offered * share, rule.resource)
        mask = nodes_of(arrays, rule.nodes)
        yield Margin(rule=number, weight=rule.weight, nodes=mask, resource=resource, limit=limit)
