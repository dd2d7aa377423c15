"""Explains infeasibility with a minimal set of rules and capacities that cannot hold together.

Shortages that show in totals are found directly. Otherwise QuickXplain (Junker, AAAI 2004) bisects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec
import numpy as np
from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.placement.cluster import Cluster, amount_text
from lucos.placement.constraints import KINDS, meaning_of
from lucos.placement.constraints.states import WantedVmState
from lucos.placement.numeric.arrays import SLEEPING, Arrays
from lucos.placement.preparation.contradictions import contradictions
from lucos.placement.primitives import Allow, Amounts, Ints, Mask, ints
from lucos.placement.problem import Capacity, Core, Problem
from lucos.placement.solver.lowering import arrays_of

Feasible = Callable[[Problem], bool | None]
"""Whether a problem (fewer rules, some capacities unlimited) has a result; None: not known."""

Element = int | Capacity
"""A rule by its index, or a capacity."""

Group = tuple[Ints, Mask, list[Allow]]
"""VMs, their allowed hosts, and the rules that restrict them to these hosts."""

# Up to this many capacities are tested individually. All capacities of a shortage belong in the core, because
# dropping one makes the total unlimited.
_TRIED_MAX = 64
# Up to this many host sets, VMs that are restricted to a subset also count towards its supersets.
_NESTED_MAX = 200


def clash_core(arrays: Arrays) -> Core:
    """The rules that contradict each other outright; `arrays.clashes` has some."""
    rules = arrays.problem.constraints
    return Core(tuple(rules[i] for i in min(arrays.clashes, key=len)))


def conflict(problem: Problem, feasible: Feasible) -> Core:
    """A minimal core of an infeasible problem.

    If `feasible` returns None, the element is kept. The core is then sound, but may not be minimal.
    """
    arrays = arrays_of(problem)
    if arrays.clashes:
        return clash_core(arrays)
    found = _shortage(arrays)
    hard = [i for i, r in enumerate(problem.constraints) if not (r.weight or meaning_of(r).overbooks)]
    names = [(r, n) for r in arrays.resources for n in arrays.nodes]
    elements: list[Element] = [*hard, *(Capacity(n, r) for r, n in names)]
    sure: list[Element] = []
    if found is not None:
        elements = [*found.rules, *found.capacities(arrays)]
        if len(elements) - len(found.rules) > _TRIED_MAX:
            elements, sure = elements[: len(found.rules)], elements[len(found.rules) :]

    def fails(kept: list[Element]) -> bool:
        return feasible(_reduced(problem, kept)) is False

    return _core(problem, [*_quick_xplain(sure, bool(sure), elements, fails), *sure])


def _core(problem: Problem, elements: Iterable[Element]) -> Core:
    elements = list(elements)
    rules = sorted(e for e in elements if isinstance(e, int))
    order = {name: i for i, name in enumerate(problem.cluster.nodes)}
    capacities = [e for e in elements if isinstance(e, Capacity)]
    capacities.sort(key=lambda c: (order[c.node], c.resource))
    return Core(tuple(problem.constraints[i] for i in rules), tuple(capacities))


def _quick_xplain(
    kept: list[Element], grown: bool, elements: list[Element], fails: Callable[[list[Element]], bool]
) -> list[Element]:
    """A minimal subset of `elements` that is infeasible together with `kept`."""
    if (grown and fails(kept)) or not elements:
        return []
    if len(elements) == 1:
        return elements
    half = len(elements) // 2
    first, second = elements[:half], elements[half:]
    needed = _quick_xplain([*kept, *first], True, second, fails)
    return [*_quick_xplain([*kept, *needed], bool(needed), first, fails), *needed]


def _reduced(problem: Problem, kept: list[Element]) -> Problem:
    """The problem with these rules and capacities only; other capacities hold all VMs at once.

    What hosts are overbooked by is part of their capacity.
    """
    rules = tuple(r for i, r in enumerate(problem.constraints) if i in kept or meaning_of(r).overbooks)
    limited = {(e.node, e.resource) for e in kept if isinstance(e, Capacity)}
    endless: dict[str, float] = {}
    for vm in problem.cluster.vms.values():
        for resource, amount in vm.demand.items():
            endless[resource] = endless.get(resource, 0.0) + amount
    for rule in problem.constraints:
        if rule.resource:
            more = rule.amount * max(len(rule.vms), 1)
            endless[rule.resource] = endless.get(rule.resource, 0.0) + more
    nodes = {}
    for name, node in problem.cluster.nodes.items():
        offered = {
            r: a if (name, r) in limited else a + endless.get(r, 0.0) for r, a in node.capacity.items()
        }
        offered |= {r: a for r, a in endless.items() if r not in offered and (name, r) not in limited}
        nodes[name] = replace(node, capacity=offered)
    cluster = replace(problem.cluster, nodes=nodes)
    return replace(problem, cluster=cluster, constraints=rules)


class Shortage(msgspec.Struct, frozen=True, eq=False):
    """`vms` may run on `nodes` only, and need more of the resource together than these offer."""

    vms: Ints
    nodes: Mask
    resource: int
    rules: tuple[int, ...]

    def capacities(self, arrays: Arrays) -> list[Capacity]:
        resource = arrays.resources[self.resource]
        return [Capacity(arrays.nodes[n], resource) for n in np.flatnonzero(self.nodes)]


def aggregate_conflict(arrays: Arrays) -> Core | None:
    """A core from totals: a resource shortage on all usable hosts, or on the hosts allowed for some VMs.

    The core is sound, and minimal in its capacities. `conflict` also removes unnecessary rules.
    """
    found = _shortage(arrays)
    if found is None:
        return None
    return _core(arrays.problem, [*found.rules, *found.capacities(arrays)])


def _shortage(arrays: Arrays) -> Shortage | None:
    usable = (arrays.node_target != 0) & ~arrays.closed
    runs = np.flatnonzero(arrays.runs)
    for vms, nodes, allows in _bound_groups(arrays, runs.astype(np.int32), usable):
        needed, offered = arrays.need[vms], arrays.capacity[nodes]
        short = (needed.sum(axis=0) > offered.sum(axis=0)) | _fragmented(needed, offered)
        if short.any():
            resource = int(np.argmax(short))
        else:
            # A VM may stay on an overbooked host that it could not enter.
            home = arrays.place_now[vms]
            stays = ((home >= 0) & nodes[home])[:, None]
            entered = _for_one(arrays)[nodes].max(axis=0, initial=0)
            tall = needed > np.where(stays, offered.max(axis=0, initial=0), entered)
            if not tall.any():
                continue
            row, resource = (int(i) for i in np.argwhere(tall)[0])
            vms = vms[row : row + 1]
        return Shortage(vms, nodes, resource, _rules_behind(arrays, vms, nodes, resource, allows))
    return None


def _for_one(arrays: Arrays) -> Amounts:
    """[N, R] the maximum size of a single VM that enters a host."""
    most = arrays.capacity.copy() if arrays.physical else arrays.capacity
    for key, amount in arrays.physical.items():
        most[key] = amount
    return most


def _fragmented(needed: Amounts, offered: Amounts) -> Mask:
    """[R] whether the VMs would not fit even if all had the smallest size."""
    smallest = np.where(needed > 0, needed, np.iinfo(np.int64).max).min(
        axis=0, initial=np.iinfo(np.int64).max
    )
    return np.asarray((needed > 0).sum(axis=0) > (offered // smallest).sum(axis=0))


def _bound_groups(arrays: Arrays, runs: Ints, usable: Mask) -> list[Group]:
    """All VMs with all usable hosts; then VMs with the same hosts left to them by hard Allow rules."""
    found: list[Group] = [(runs, usable, [])]
    allows: list[Allow] = [p for p in arrays.primitives if isinstance(p, Allow) and not p.weight]
    # What overbooking forbids is part of the capacities, not a rule of a core.
    rules = arrays.problem.constraints
    allows = [allow for allow in allows if allow.rule < 0 or not meaning_of(rules[allow.rule]).overbooks]
    of_vm: dict[int, list[int]] = {}
    wanted = arrays.runs
    for number, allow in enumerate(allows):
        for vm in allow.vms[wanted[allow.vms]].tolist():
            of_vm.setdefault(vm, []).append(number)
    by_rules: dict[tuple[int, ...], list[int]] = {}
    for vm, mine in of_vm.items():
        by_rules.setdefault(tuple(mine), []).append(vm)
    for numbers, members in by_rules.items():
        mask = usable.copy()
        for number in numbers:
            mask &= allows[number].nodes
        found.append((ints(members), mask, [allows[n] for n in numbers]))
    if len(found) > _NESTED_MAX:
        return found
    return [_with_nested(group, found) for group in found]


def _with_nested(group: Group, groups: list[Group]) -> Group:
    """Extend the group with the VMs that are restricted to a subset of its hosts."""
    mask = group[1]
    if not group[2]:
        return group
    inner = [other for other in groups if other[2] and not (other[1] & ~mask).any()]
    rules = {id(allow): allow for _, _, theirs in inner for allow in theirs}
    return np.concatenate([other[0] for other in inner]), mask, list(rules.values())


def _rules_behind(
    arrays: Arrays, vms: Ints, nodes: Mask, resource: int, allows: list[Allow]
) -> tuple[int, ...]:
    """The rules behind a shortage: they start, enlarge or confine these VMs, or close other hosts."""
    behind = {allow.rule for allow in allows}
    for vm in vms.tolist():
        behind.update(arrays.target_rules.get(vm, ()))
        behind.update(arrays.need_rules.get((vm, resource), ()))
    for node, rules in arrays.node_rules.items():
        if not nodes[node]:
            behind.update(rules)
    return tuple(sorted(rule for rule in behind if rule >= 0))


def sentence(core: Core, problem: Problem) -> str:
    """The core in words: `101 VMs of 2 memory must run, and N1..N4 have room for 100`."""
    kept: list[Element] = [i for i, rule in enumerate(problem.constraints) if rule in core.constraints]
    arrays = arrays_of(_reduced(problem, [*kept, *core.capacities]))
    rules = listed(core.constraints)
    because = f" ({rules})" if rules else ""
    found = _shortage(arrays)
    if found is not None:
        return _shortage_text(arrays, found) + because
    if not core.capacities:
        where = _names(problem.cluster.nodes, problem.cluster)
        why = _kept_awake(arrays) or _dead_end(arrays, core) or _contradiction(core, problem.cluster)
        return (
            f"these rules cannot hold together on {where}: {rules}{why}"
            if rules
            else f"the cluster allows no result{why}"
        )
    resources = ", ".join(dict.fromkeys(c.resource for c in core.capacities))
    where = _names(dict.fromkeys(c.node for c in core.capacities), problem.cluster)
    return f"what must run does not fit the {resources} of {where} whatever goes where{because}"


def _kept_awake(arrays: Arrays) -> str:
    """Explain if a host must go offline but stores a suspended VM's memory; "" otherwise."""
    sleeping = np.flatnonzero((arrays.target == SLEEPING) & (arrays.host >= 0))
    for vm in sleeping[arrays.node_target[arrays.host[sleeping]] == 0].tolist():
        node = arrays.nodes[arrays.host[vm]]
        return f"; {arrays.vms[vm]} sleeps on {node}, which keeps its memory and so stays on"
    return ""


def _dead_end(arrays: Arrays, core: Core) -> str:
    """A VM that no action brings from its state to the one that a rule wants."""
    for rule in core.constraints:
        kind = KINDS[rule.kind]
        if not isinstance(kind, WantedVmState):
            continue
        for vm in rule.vms:
            if not kind.reachable(int(arrays.state[arrays.vm_index[vm]])):
                state = arrays.problem.cluster.vms[vm].state
                return f"; {vm} is {state}, and no action leads from there to {rule.kind}"
    return ""


def _contradiction(core: Core, cluster: Cluster) -> str:
    """Explain which VM or host the core's rules conflict on, if they name several; "" otherwise."""
    names = {name for rule in core.constraints for name in (*rule.vms, *rule.nodes)}
    on_progress = contradictions(core.constraints, cluster) if len(names) > 1 else []
    return f"; {on_progress[0].rpartition(': ')[2]}" if on_progress else ""


def _shortage_text(arrays: Arrays, found: Shortage) -> str:
    resource = arrays.resources[found.resource]

    def on_progress(units: int) -> str:
        return amount_text(arrays.shown(units, found.resource), resource)

    needs: Amounts = arrays.need[found.vms, found.resource]
    offers: Amounts = arrays.capacity[found.nodes, found.resource]
    where = _names((arrays.nodes[n] for n in np.flatnonzero(found.nodes)), arrays.problem.cluster)
    have = "has" if len(offers) == 1 else "have"
    if not len(offers):
        return f"{listed(arrays.vms[v] for v in found.vms)} must run, and no node is left for that"
    if len(needs) == 1:
        wide = needs[0] <= offers.max()
        most = on_progress(int((_for_one(arrays)[found.nodes, found.resource] if wide else offers).max()))
        name, need = arrays.vms[found.vms[0]], on_progress(int(needs[0]))
        bound = " at most" if len(offers) > 1 else ""
        return f"{name} of {need} must run, and {where} {have} {most}{bound}"
    if needs.sum() <= offers.sum() or (needs == needs[0]).all():
        needs = needs[needs > 0]
        least = "at least " if (needs != needs[0]).any() else ""
        each = on_progress(int(needs.min()))
        available = int((offers // needs.min()).sum())
        return f"{len(needs)} VMs of {least}{each} must run, and {where} {have} room for {available}"
    total = on_progress(int(needs.sum()))
    offered = on_progress(int(offers.sum()))
    return f"{len(needs)} VMs that need {total} together must run, and {where} {have} {offered}"


def _names(names: Iterable[str], cluster: Cluster) -> str:
    """Format host names, as `N1..N4` if they are consecutive in the cluster."""
    names = list(names)
    order = list(cluster.nodes)
    if len(names) > 2:
        first = order.index(names[0])
        if order[first : first + len(names)] == names:
            return f"{names[0]}..{names[-1]}"
    return listed(names)
