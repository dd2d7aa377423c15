"""[rules] of a scenario: the administrator's script, in force from the start."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.texts import suggestion
from lucos.environments.cluster_rules.record import compiled
from lucos.model import Node, Resources
from lucos.model.rules.script import ClusterRules, HostFacts
from lucos.model.tags import Tag
from lucos.simulator.inputs.fields import Table
from lucos.simulator.platform import HostPlan


class RulesTable(Table, frozen=True):
    """[rules]: `plasma` is a script as for `luc rules apply`. `tags` has the hosts of each tag.

    The VMs of [vms] are the VE `sim`, those of [arrivals] `new`, and those of [owners] `ve1`, `ve2`, ...
    """

    plasma: str = ""
    tags: dict[Tag, tuple[str, ...]] = {}


def rules_of(table: RulesTable, hosts: Sequence[HostPlan]) -> ClusterRules | None:
    """Compile [rules], or return None if it is empty. Raises `InputError`, also for an unknown host."""
    if not (table.plasma or table.tags):
        return None
    facts = {
        host.name: HostFacts(host.site, tuple(tag for tag, named in table.tags.items() if host.name in named))
        for host in hosts
    }
    _check_known([host for named in table.tags.values() for host in named], facts)
    rules, _, named = compiled(ClusterRules(table.plasma, "rules.plasma", facts, revision=1))
    _check_known(named, facts)
    return rules


def _check_known(named: Sequence[str], hosts: dict[str, HostFacts]) -> None:
    for host in named:
        if host not in hosts:
            hint = f"hosts are {next(iter(hosts))} to {next(reversed(hosts))}"
            raise InputError(f"there is no host {host}{suggestion(host, hosts)}", hint=hint)


def under_rules(hosts: Sequence[HostPlan], rules: ClusterRules | None, ve: str) -> Sequence[HostPlan]:
    """The hosts with the capacity that the rules leave to the VMs of this VE."""
    if rules is None:
        return hosts
    nodes = (Node(h.name, h.capacity).under(rules.terms_of(h.name, h.site), h.capacity) for h in hosts)
    return [
        replace(host, capacity=Resources() if node.refusal(ve) else node.capacity)
        for host, node in zip(hosts, nodes, strict=True)
    ]
