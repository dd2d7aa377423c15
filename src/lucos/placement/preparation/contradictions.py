"""Rules that contradict each other wherever VMs are placed, found when they are declared.

Every finding is certain: the rules named cannot all hold while their VMs run, or while a plan acts upon
them. Without a finding there may still be no placement: only `solve` answers that.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from lucos.model import Constraint
from lucos.model.lifecycle import HOLDING
from lucos.model.signature import Role
from lucos.placement.cluster import Cluster
from lucos.placement.constraints import meaning_of
from lucos.placement.constraints.checked import group_of, names_in
from lucos.placement.constraints.states import WantedVmState
from lucos.placement.numeric.arrays import RUNNING
from lucos.placement.primitives import When

Rules = Sequence[Constraint]


def named(rule: Constraint) -> str:
    """The rule and where it comes from: `spread({A, B}) (web.luc:12)`."""
    return f"{rule} ({rule.label})" if rule.label else str(rule)


def contradictions(constraints: Iterable[Constraint], cluster: Cluster) -> list[str]:
    """A message for each contradiction between hard rules; each names the rules concerned.

    Names in rules that the cluster does not know are taken as they are. O(names in rules), but for the hosts
    left to VMs, which costs the hosts of each different set of fences and bans.
    """
    rules = [rule for rule in constraints if not rule.weight]
    found: list[str] = []
    for look in (_states, _meetings, _orders):
        found += look(rules)
    places = _Places(rules, cluster)
    found += places.nowhere()
    found += places.rooted()
    found += places.crowded()
    return list(dict.fromkeys(found))


def _both(first: Constraint, second: Constraint, why: str) -> str:
    return f"{named(first)} and {named(second)} contradict each other: {why}"


def _states(rules: Rules) -> Iterator[str]:
    """Find VMs or hosts required in two states, and more hosts required online than allowed."""
    asking = [(rule, kind) for rule in rules if (kind := meaning_of(rule)).states and not kind.total]
    for role in (Role.VMS, Role.NODES):
        wanted: dict[str, Constraint] = {}
        for rule, kind in asking:
            for name in (rule.vms or rule.nodes) if kind.states is role else ():
                first = wanted.setdefault(name, rule)
                if first.kind != rule.kind:
                    yield _both(first, rule, f"{name} cannot be {first.kind} and {rule.kind}")
    online = {name: rule for rule, kind in asking if not kind.closes for name in rule.nodes}
    for rule in rules:
        if meaning_of(rule).states and meaning_of(rule).total:
            forced = [name for name in rule.nodes if name in online]
            if len(forced) > rule.amount:
                others = ", ".join(dict.fromkeys(named(online[name]) for name in forced))
                yield f"{named(rule)} contradicts {others}: {len(forced)} of its nodes are to be online"


def _meetings(rules: Rules) -> Iterator[str]:
    """Find pairs of VMs that must both share a host and be apart."""
    gathers: defaultdict[str, list[Constraint]] = defaultdict(list)
    for rule in rules:
        for vm in rule.vms if meaning_of(rule).gathers else ():
            gathers[vm].append(rule)
    for rule in rules:
        if not meaning_of(rule).separates:
            continue
        seen: dict[int, tuple[int, str]] = {}
        for side, vms in enumerate([(vm,) for vm in rule.vms] or rule.sets):
            for vm in vms:
                for gather in gathers.get(vm, ()):
                    other, first = seen.setdefault(id(gather), (side, vm))
                    if other != side:
                        yield _both(gather, rule, f"{first} and {vm} cannot be together and apart")


def _orders(rules: Rules) -> Iterator[str]:
    """Find cyclic orderings, and actions that must be both simultaneous and sequential."""
    edges: dict[tuple[str, str], Constraint] = {}
    sorter: TopologicalSorter[str] = TopologicalSorter()
    for rule in rules:
        kind = meaning_of(rule)
        if kind.when is When.DEADLINE and rule.amount == 0:
            yield f"{named(rule)} leaves no time for any action"
        if kind.ordered and kind.when is not When.SERIALIZE:
            for first, second in pairwise(rule.vms):
                edges.setdefault((first, second), rule)
                sorter.add(second, first)
    try:
        sorter.prepare()
    except CycleError as error:
        circle: list[str] = error.args[1]
        involved = dict.fromkeys(named(edges[pair]) for pair in pairwise(circle))
        yield f"{' and '.join(involved)} go round in a circle: {' before '.join(circle)}"
    in_turn: dict[str, list[Constraint]] = defaultdict(list)
    for rule in rules:
        for vm in rule.vms if meaning_of(rule).when in (When.SEQUENCE, When.SERIALIZE) else ():
            in_turn[vm].append(rule)
    for rule in rules:
        if meaning_of(rule).when is When.SYNC:
            seen: dict[int, str] = {}
            for vm in rule.vms:
                for other in in_turn.get(vm, ()):
                    first = seen.setdefault(id(other), vm)
                    if first != vm:
                        yield _both(
                            other, rule, f"{first} and {vm} cannot start both together and one by one"
                        )


def _nodes_in(rule: Constraint) -> Collection[str]:
    """The hosts that a rule names. Rules with equal hosts share one object."""
    return names_in(rule.nodes) if rule.nodes else group_of(rule.groups)


class _Places:
    """The hosts on which each VM may run, by rules that do not depend on other VMs."""

    def __init__(self, rules: Rules, cluster: Cluster) -> None:
        self._rules = rules
        self._cluster = cluster
        self._stops, self._starts = set[str](), set[str]()
        # Hosts that are closed to all VMs, each with the first rule that closes it.
        self._closed: dict[str, Constraint] = {}
        self._by_vm: defaultdict[str, list[Constraint]] = defaultdict(list)
        for rule in rules:
            kind = meaning_of(rule)
            if isinstance(kind, WantedVmState):
                (self._starts if kind.wanted == RUNNING else self._stops).update(rule.vms)
            elif kind.closes:
                for node in rule.nodes:
                    self._closed.setdefault(node, rule)
            elif (kind.confines or kind.excludes) and (rule.nodes or rule.groups):
                for vm in rule.vms:
                    self._by_vm[vm].append(rule)
        self._known: dict[tuple[int, ...], tuple[frozenset[str], list[int], Iterable[Constraint]]] = {}

    def _left(self, vm: str) -> tuple[frozenset[str], list[Constraint]]:
        """The hosts on which a VM may run, and the rules that narrowed this set."""
        own = self._by_vm.get(vm, [])
        key = tuple(number for rule in own for number in (meaning_of(rule).excludes, id(_nodes_in(rule))))
        if key not in self._known:
            self._known[key] = self._narrowed(own)
        left, reported, closing = self._known[key]
        return left, [*(own[i] for i in reported), *closing]

    def _narrowed(self, own: list[Constraint]) -> tuple[frozenset[str], list[int], Iterable[Constraint]]:
        left, reported = frozenset(self._cluster.nodes), []
        for number, rule in sorted(enumerate(own), key=lambda pair: meaning_of(pair[1]).excludes):
            names = _nodes_in(rule)
            smaller = left.difference(names) if meaning_of(rule).excludes else left.intersection(names)
            if left and smaller != left:
                left = smaller
                reported.append(number)
        closing = {id(rule): rule for node, rule in self._closed.items() if node in left}
        return left.difference(self._closed), reported, closing.values()

    def _runs(self, vm: str) -> bool:
        """Whether the VM runs in every result."""
        now = self._cluster.vms.get(vm)
        running = now is not None and now.state in HOLDING
        return vm in self._starts or (running and vm not in self._stops)

    def nowhere(self) -> Iterator[str]:
        """VMs to which fences, bans and closed hosts leave no host."""
        reported: set[tuple[int, ...]] = set()
        for vm in dict.fromkeys([*self._by_vm, *self._starts]) if self._cluster.nodes else ():
            left, rules = self._left(vm)
            key = tuple(map(id, rules))
            if not left and vm not in self._stops and key not in reported:
                reported.add(key)
                yield f"{' and '.join(map(named, rules))} leave {vm} no node to run on"

    def rooted(self) -> Iterator[str]:
        """VMs that must stay on a host where they may not be."""
        for rule in self._rules:
            for vm in self._pinned(rule) if meaning_of(rule).pins else ():
                now = self._cluster.vms.get(vm)
                if now is None or now.place is None or not self._runs(vm):
                    continue
                yield from self._away(rule, vm, now.place)

    def _pinned(self, rule: Constraint) -> Sequence[str]:
        if not rule.nodes:
            return rule.vms
        closed = names_in(rule.nodes)
        return [vm.name for vm in self._cluster.vms.values() if vm.place in closed]

    def _away(self, stay: Constraint, vm: str, node: str) -> Iterator[str]:
        why = f"{vm} has to stay on {node} and to leave it"
        if node in self._closed:
            yield _both(stay, self._closed[node], why)
        for rule in self._by_vm.get(vm, ()):
            if (node in _nodes_in(rule)) == meaning_of(rule).excludes:
                yield _both(stay, rule, why)

    def crowded(self) -> Iterator[str]:
        """Find spread rules with more running VMs than allowed hosts."""
        for rule in self._rules:
            if meaning_of(rule).separates:
                running = [vm for vm in rule.vms if self._runs(vm)]
                left = [self._left(vm) for vm in running]
                if any(len(nodes) >= len(running) for nodes, _ in left):
                    continue
                available = frozenset[str]().union(*(nodes for nodes, _ in left))
                if 0 < len(available) < len(running):
                    others = dict.fromkeys(named(other) for _, rules in left for other in rules)
                    with_them = f" with {' and '.join(others)}" if others else ""
                    nodes_are = "node is" if len(available) == 1 else "nodes are"
                    count = f"{len(running)} VMs run, {len(available)} {nodes_are} left to them"
                    yield f"{named(rule)}{with_them}: {count}"
