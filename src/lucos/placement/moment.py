"""A cluster at one instant, as the checker sees it. This module shares nothing with the solver."""

from __future__ import annotations

from collections.abc import Mapping, Set
from fractions import Fraction

import msgspec

from lucos.model import Constraint, VmState
from lucos.placement.cluster import Cluster
from lucos.placement.numeric.units import Units, as_fraction

NOWHERE: frozenset[str] = frozenset()


class Moment(msgspec.Struct):
    """A cluster at one instant.

    `hosts`: the hosts that each running or paused VM occupies; two while it migrates.
    `states`: VM states. An unlisted VM is running if it has a host.
    `online`: the online hosts (None: all).
    `allocations`: current allocations, where they differ from those in `cluster`.
    `start`: the start of the plan (None: this instant), for rules that keep VMs in place.
    `ratios`: overbooking ratios by host and resource. Amounts are compared in `units`.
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
        """The hosts on which `vm` holds resources now."""
        return self.hosts.get(vm, NOWHERE)

    def state(self, vm: str) -> VmState:
        known = self.states.get(vm)
        return known if known is not None else VmState.RUNNING if self.of(vm) else VmState.READY

    def allocated(self, vm: str, resource: str, _node: str = "") -> float:
        """The VM's allocation of a resource. `_node` selects the host if a migration changes the amount."""
        own = self.allocations.get(vm, {})
        return own[resource] if resource in own else self.cluster.vms[vm].demand.get(resource, 0.0)

    def offered(self, node: str, resource: str) -> Fraction:
        """What VMs may take of a resource on a host, overbooking included."""
        physical = as_fraction(self.cluster.nodes[node].capacity.get(resource, 0.0))
        ratio = self.ratios.get((node, resource))
        return physical if ratio is None else physical * as_fraction(ratio)

    def guests(self, node: str) -> list[str]:
        """The VMs that hold resources of `node`."""
        return [vm for vm, nodes in self.hosts.items() if node in nodes]

    @property
    def origin(self) -> Moment:
        return self.start if self.start is not None else self


def guests_of(rule: Constraint, moment: Moment, node: str) -> list[str]:
    """The VMs on a host that a rule about hosts counts: all, unless it names some."""
    guests = moment.guests(node)
    return [vm for vm in guests if vm in rule.vms] if rule.vms else guests
