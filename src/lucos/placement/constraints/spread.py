"""Running VMs stay on distinct hosts (anti-affinity), so that a host failure affects at most one of them.

Continuous: at every instant, also while one VM leaves the destination of another.
Discrete: in the result; VMs may share a host temporarily.

Tip: a spread needs one host per running VM. If it is continuous, migrating any of its VMs needs one more
host.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from lucos.model import Constraint
from lucos.model.signature import Role, Signature
from lucos.placement.constraints.base import Breach, Example, Kind
from lucos.placement.constraints.checked import places
from lucos.placement.constraints.examples import cluster
from lucos.placement.constraints.lowered import lasting, places_now
from lucos.placement.moment import Moment
from lucos.placement.numeric.arrays import Arrays
from lucos.placement.primitives import AnyPrimitive, Apart

_RULE = Constraint("spread", ("A", "B"))


class Spread(Kind):
    signature = Signature("spread", (Role.VMS,))
    local = private = direct = separates = True
    examples = (
        Example("each on its own node", _RULE, cluster({"A": "N1", "B": "N2"}), True),
        Example("both on N1", _RULE, cluster({"A": "N1", "B": "N1"}), False),
    )

    def admits(self, rule: Constraint, _node: str, guests: Set[str]) -> bool:
        return guests.isdisjoint(rule.vms)

    def broken(self, rule: Constraint, moment: Moment) -> Breach | None:
        seen: dict[str, str] = {}
        for vm, node in places(rule.vms, moment):
            if node in seen:
                return Breach(f"{vm} and {seen[node]} are both on {node}", (node,), (seen[node], vm))
            seen[node] = vm
        return None

    def lower(self, rule: Constraint, number: int, arrays: Arrays) -> Iterable[AnyPrimitive]:
        vms = arrays.vms_of(rule.vms)
        held = False
        if lasting(rule):
            nodes = places_now(arrays, vms).tolist()
            held = len(set(nodes)) == len(nodes)
        yield Apart(rule=number, continuous=held, weight=rule.weight, sides=tuple(vms.reshape(-1, 1)))
