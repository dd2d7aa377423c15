"""Running VMs are allocated at least `amount` of a resource. Allocations are never reduced.

The rule declares a VM's upcoming demand. The solver meets it in place if the host has capacity, and on
another host otherwise.

Discrete: in the result. VMs that do not run in the result cannot break the rule.

Tip: feed it with the predicted demand, so that VMs migrate before their host is overloaded.
"""

from __future__ import annotations

from lucos.model import Constraint
from lucos.model.signature import Modes, Role, Signature
from lucos.placement.cluster import amount_text
from lucos.placement.constraints.base import Breach, Example, Kind
from lucos.placement.constraints.examples import cluster
from lucos.placement.moment import Moment
from lucos.placement.numeric.arrays import Arrays

_RULE = Constraint("preserve", ("A",), resource="memory", amount=2, continuous=False)


class Preserve(Kind):
    signature = Signature("preserve", (Role.VMS, Role.RESOURCE, Role.AMOUNT), Modes.DISCRETE, soft=False)
    local = room = allocates = True
    examples = (
        Example("A is allocated 3 units", _RULE, cluster({"A": "N1", "B": "N2"}, A=3), True),
        Example("A is allocated 1 unit", _RULE, cluster({"A": "N1", "B": "N2"}), False),
    )

    def broken(self, rule: Constraint, moment: Moment) -> Breach | None:
        wanted = moment.units.whole(rule.amount, rule.resource)
        for vm in rule.vms:
            has = moment.allocated(vm, rule.resource)
            if moment.of(vm) and moment.units.whole(has, rule.resource) < wanted:
                text = f"{vm} is allocated {amount_text(has, rule.resource)}, less than {rule.amount:g}"
                return Breach(text, tuple(sorted(moment.of(vm))), (vm,))
        return None

    def prepare(self, rule: Constraint, number: int, arrays: Arrays) -> None:
        resource = arrays.resource_of(rule.resource)
        wanted = arrays.scaled(rule.amount, resource)
        for vm in arrays.vms_of(rule.vms).tolist():
            if wanted > arrays.need[vm, resource]:
                arrays.need[vm, resource] = wanted
                arrays.need_rules[vm, resource] = [number]
