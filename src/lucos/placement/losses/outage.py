"""Builds the problem of restarting the VMs of failed hosts."""

from __future__ import annotations

from collections.abc import Collection, Container

from msgspec.structs import replace

from lucos.model import Constraint, VmState
from lucos.model.lifecycle import HOLDING
from lucos.model.signature import Role
from lucos.placement.constraints import KINDS
from lucos.placement.problem import Problem


def victims(problem: Problem) -> dict[str, list[str]]:
    """The VMs that are recorded as running or sleeping on each offline host."""
    down = {name for name, node in problem.cluster.nodes.items() if not node.online}
    found: dict[str, list[str]] = {}
    for name, vm in problem.cluster.vms.items() if down else ():
        if (node := vm.place) is not None and node in down:
            found.setdefault(node, []).append(name)
    return found


def after_loss(problem: Problem, nodes: Collection[str], without: Container[str] = ()) -> Problem:
    """`problem` after these hosts failed permanently. Their running VMs must restart, except `without`.

    An existing rule on the state of a VM or host takes precedence.
    """
    cluster, asked = problem.cluster, {Role.VMS: set[str](), Role.NODES: set[str]()}
    for rule in problem.constraints:
        if rule.kind in KINDS and (role := KINDS[rule.kind].states):
            asked[role].update(rule.vms, rule.nodes)
    vms, rules = dict(cluster.vms), list[Constraint]()
    for name, vm in cluster.vms.items():
        if vm.place in nodes:
            vms[name] = replace(vm, node=None, state=VmState.READY)
            if vm.state in HOLDING and name not in without and name not in asked[Role.VMS]:
                rules.append(
                    Constraint("running", (name,), continuous=False, label=f"after {vm.node} failed")
                )
    if kept_off := tuple(node for node in nodes if node not in asked[Role.NODES]):
        rules.append(Constraint("offline", nodes=kept_off, continuous=False, label="down"))
    hosts = cluster.nodes | {name: replace(cluster.nodes[name], online=False) for name in nodes}
    cluster = replace(cluster, nodes=hosts, vms=vms)
    return replace(problem, cluster=cluster, constraints=(*problem.constraints, *rules))
