"""Finds violations of the cluster rules, and builds the placement problem that repairs them. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from lucos.environments.messages import Surveyed
from lucos.model import Configuration, Constraint, Instance, Node, Resources, VirtualEnvironment, VmState
from lucos.model.lifecycle import HOLDING
from lucos.model.rules.script import ClusterRules, uses_names
from lucos.placement import cluster
from lucos.placement.live import barred, judged, moment_of, problem_of
from lucos.placement.preparation.contradictions import contradictions
from lucos.placement.problem import Problem
from lucos.placement.verification.instants import broken
from lucos.resources.load.anchors import load_pct
from lucos.resources.repair_problem import holding


class Standing:
    """The surveyed cluster evaluated against `rules`, with the `changed` VEs replacing the recorded ones.

    `against` has the VMs that violate a cluster rule, or a VE rule that uses cluster variables.
    """

    def __init__(
        self, survey: Surveyed, rules: ClusterRules, changed: Collection[VirtualEnvironment] = ()
    ) -> None:
        self._survey = survey
        self._nodes: dict[str, Node] = {}
        self._instances: dict[str, Instance] = {}
        self.against: dict[str, str] = {}
        self._overfull: dict[str, set[str]] = {}  # by host, the VEs that share its reserve
        specs = {vm.id: vm for ve in changed for vm in ve.vms}
        for name, snapshot in sorted(survey.snapshots.items()):
            node, terms = snapshot.node, rules.terms_of(name, snapshot.node.site)
            self._nodes[name] = node = node.under(terms, node.unreserved)
            here = [vm for vm in snapshot.instances if vm.state in HOLDING]
            if node.kept_terms.reserved_mib and holding(here).memory_mib > node.capacity.memory_mib:
                self._overfull[name] = {vm.spec.ve for vm in here}
                limits = " and ".join(str(limit) for limit in terms.limits if limit.resource == "memory_mib")
                self.against |= {vm.spec.id: f"{limits}: the VMs of {name} take too much" for vm in here}
            for vm in here:
                if bar := terms.bar(vm.spec.ve):
                    self.against[vm.spec.id] = f"{bar}: it is on {name}"
            for vm in snapshot.instances:
                own = specs.get(vm.spec.id, vm.spec).constraints
                self._instances[vm.spec.id] = replace(vm, spec=replace(vm.spec, constraints=own))
        self._rules = dict.fromkeys(rule for vm in self._instances.values() for rule in vm.spec.constraints)
        moment = moment_of(Configuration(self._nodes, self._instances))
        self._broken = {rule: why for rule in judged(self._rules) if (why := broken(rule, moment))}
        for rule, why in self._broken.items():
            if uses_names(rule):
                self.against |= {vm: why for vm in rule.members if moment.of(vm) and vm not in self.against}

    @property
    def ves(self) -> list[str]:
        return sorted({self._instances[vm].spec.ve for vm in self.against})

    def problem(self, ves: Collection[str], *, overload: bool = False) -> Problem:
        """The problem of repairing these VEs' violations with the fewest migrations.

        Other violations stay.
        """
        nodes = {}
        for name, node in self._nodes.items():
            snapshot = self._survey.snapshots[name]
            available, used_mib = node.capacity - snapshot.reserved, holding(snapshot.instances).memory_mib
            if name in self._overfull and self._overfull[name] <= {*ves}:
                used_mib = 0.0
            available = Resources(
                max(available.cpu_pct, load_pct(snapshot.instances) + 0.1),
                max(available.memory_mib, used_mib),
            )
            drained = replace(node.kept_terms, closed="is draining", closed_to=())
            terms = drained if node.draining else node.terms
            nodes[name] = replace(node, capacity=available, draining=False, terms=terms)
        mine = {vm for vm in self.against if self._instances[vm].spec.ve in ves}
        rules = (
            rule
            for rule in self._rules
            if rule not in self._broken or (uses_names(rule) and not mine.isdisjoint(rule.members))
        )
        return problem_of(
            Configuration(nodes, self._instances), rules, evicted=sorted(mine), overload=overload
        )


def hosts_under(rules: ClusterRules) -> dict[str, Node]:
    """Every host in the rules, even if it is down, with the restrictions that apply to it."""
    return {
        name: Node(name, Resources(), terms=replace(rules.terms_of(name, facts.site), closed=""))
        for name, facts in rules.hosts.items()
    }


def never_holds(ve: VirtualEnvironment, hosts: Mapping[str, Node]) -> Iterator[str]:
    """Contradictions between the hosts' restrictions and the VE's rules, even if all hosts are empty."""
    vms = ve.vms if ve.constraints else ve.vms[:1]
    bans = [*barred(hosts, (Instance(vm, None, VmState.READY, Resources()) for vm in vms))]
    if bans or any(map(uses_names, ve.constraints)):
        wanted = Constraint("running", tuple(vm.id for vm in vms))
        empty = cluster.Cluster.of(
            [cluster.Node(name, {}) for name in hosts], [cluster.Vm(vm.id, {}) for vm in vms]
        )
        yield from contradictions([*ve.constraints, *bans, wanted], empty)
