"""Restricts rules about hosts to one VE's VMs, so that they do not bind other VEs.

The solver applies such rules to all VMs. So each host gets plenty of an extra resource that only the rule's
VMs use, and the rewritten rule limits that resource.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from lucos.model import Constraint
from lucos.placement.cluster import Cluster
from lucos.placement.constraints import meaning_of
from lucos.placement.moment import Moment, guests_of

# The ratio of the extra resource's capacity to its demand. It is large so that no host looks full.
_PLENTY = 1000.0


class Owned:
    """Rewrites a VE's host rules for the solver. `cluster` gains the extra resources."""

    def __init__(self, cluster: Cluster, now: Moment) -> None:
        self.cluster = cluster
        self._now = now
        self._resources: dict[tuple[str, tuple[str, ...]], str] = {}

    def plain(self, rule: Constraint) -> Iterable[Constraint]:
        """Equivalent rules for the VMs of `rule`, which leave other VMs free."""
        kind = meaning_of(rule)
        if not rule.vms or not kind.owned:
            return (rule,)
        if kind.pins:
            return self._quarantine(rule)
        if kind.room:
            return self._headroom(rule)
        return (self._limit(rule, rule.nodes, rule.resource, rule.amount),)

    def _limit(self, rule: Constraint, nodes: tuple[str, ...], resource: str, amount: float) -> Constraint:
        """A rule that limits the total usage, or the number, of the rule's VMs on these hosts to `amount`."""
        return msgspec.structs.replace(
            rule,
            kind="resourceCapacity",
            vms=(),
            nodes=nodes,
            resource=self._resource(resource, rule.vms),
            amount=amount,
        )

    def _resource(self, base: str, vms: tuple[str, ...]) -> str:
        """An extra resource that only these VMs use. Each VM's demand equals its demand for `base`, or 1."""
        if (base, vms) in self._resources:
            return self._resources[base, vms]
        # Small letters: the solver takes the first resource that has "cpu" in its name for the processor.
        name = f"{base or 'vms'} of {vms[0].partition('.')[0]}"
        if name in self._resources.values():
            name += f" ({len(self._resources) + 1})"
        self._resources[base, vms] = name
        replace, cluster = msgspec.structs.replace, self.cluster
        demands = {vm: cluster.vms[vm].demand for vm in vms}
        takes = {vm: demand.get(base, 0.0) if base else 1.0 for vm, demand in demands.items()}
        plenty = _PLENTY * (1.0 + sum(takes.values()))
        nodes = {
            node: replace(known, capacity={**known.capacity, name: plenty})
            for node, known in cluster.nodes.items()
        }
        takers = {
            vm: replace(cluster.vms[vm], demand={**demand, name: takes[vm]}) for vm, demand in demands.items()
        }
        self.cluster = replace(cluster, nodes=nodes, vms={**cluster.vms, **takers})
        return name

    def _quarantine(self, rule: Constraint) -> Iterator[Constraint]:
        inside = tuple(vm for vm in rule.vms if self._now.of(vm) & set(rule.nodes))
        if inside:
            yield msgspec.structs.replace(rule, kind="root", vms=inside, nodes=())
        if outside := tuple(vm for vm in rule.vms if vm not in inside):
            yield msgspec.structs.replace(rule, kind="ban", vms=outside)

    def _headroom(self, rule: Constraint) -> Iterator[Constraint]:
        """Limit the rule's VMs to their current usage of each host, plus the free capacity beyond the
        headroom.
        """
        for node in rule.nodes:
            used, own = (
                sum(self._now.allocated(vm, rule.resource, node) for vm in guests)
                for guests in (self._now.guests(node), guests_of(rule, self._now, node))
            )
            offered = self.cluster.nodes[node].capacity.get(rule.resource, 0.0)
            more = max((1 - rule.amount) * offered - used, 0.0)
            yield self._limit(rule, (node,), rule.resource, round(own + more, 1))
