"""A cluster at one instant, as the checker sees it. This module shares nothing with the solver."""

from __future__ import annotations

from collections.abc import Mapping, Set
from fractions import Fraction

import msgspec

from lucos.model import Constraint, VmState
from lucos.placement.cluster import Cluster
from lucos.placement.numeric.units import Units, on_paper

NOWHERE: frozenset[str] = frozenset()


class Moment(msgspec.Struct):
    """`hosts`: VM -> the nodes on which it holds resources, running or paused: two while it migrates.

    `states`: states of VMs, those that are absent run if they have hosts. `online`: nodes that are on
    (None: all). `allocations`: what VMs hold now, where it differs from the cluster's. `start` is the
    instant at which the plan began (None: this one), for rules about what stays. `ratios` tell of overbooked
    nodes how many times its capacity each offers of a resource. Amounts are compared in `units`.
    """

    hosts: Mapping[str, frozenset[str]]
    cluster: Cluster = Cluster()
    states: Mapping[str, VmState] = {}
    online: Set[str] | None = None
    allocations: Mapping[str, Mapping[str, float]] = {}
    start: Moment | None = None
    ratios: Mapping[tuple[str, str], float] = {}
    units: Units = Units()

    def of(self, vm: str) -> frozenset[str]:
        """The nodes on which `vm` holds resources now."""
        return self.hosts.get(vm, NOWHERE)

    def state(self, vm: str) -> VmState:
        known = self.states.get(vm)
        return known if known is not None else VmState.RUNNING if self.of(vm) else VmState.READY

    def allocated(self, vm: str, resource: str, _node: str = "") -> float:
        """What `vm` holds of a resource; on `_node`, where a VM that migrates gets another amount there."""
        own = self.allocations.get(vm, {})
        return own[resource] if resource in own else self.cluster.vms[vm].demand.get(resource, 0.0)

    def offered(self, node: str, resource: str) -> Fraction:
        """What VMs may take of a resource on a node, overbooking included."""
        physical = on_paper(self.cluster.nodes[node].capacity.get(resource, 0.0))
        ratio = self.ratios.get((node, resource))
        return physical if ratio is None else physical * on_paper(ratio)

    def guests(self, node: str) -> list[str]:
        """The VMs that hold resources of `node`."""
        return [vm for vm, nodes in self.hosts.items() if node in nodes]

    @property
    def origin(self) -> Moment:
        return self.start if self.start is not None else self


def guests_of(rule: Constraint, moment: Moment, node: str) -> list[str]:
    """The VMs on a node that a rule about nodes counts: all, unless it names some."""
    guests = moment.guests(node)
    return [vm for vm in guests if vm in rule.vms] if rule.vms else guests
