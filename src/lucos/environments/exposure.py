"""Builds the input of the host failure analysis from a survey. Mirrors `workflows.restart`."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from lucos.compat.message_texts import caveat_of
from lucos.environments.durability import copies_of, fails_over_from_store
from lucos.environments.machine_state import cold
from lucos.environments.messages import Surveyed
from lucos.model import Configuration, Resources, VmState
from lucos.model.caveats import Caveat
from lucos.model.vm.exposure import Exposure
from lucos.placement.interchange.native import write_problem
from lucos.placement.live import problem_of, shortage_bans
from lucos.volumes.lineage import Lineage


def exposure_of(survey: Surveyed, lineages: Mapping[str, Lineage], voters: tuple[str, ...]) -> Exposure:
    """Build the failover problem. Only memory and rules count: CPUs may be overloaded, and disks are thin."""
    nodes, snapshots = {}, survey.snapshots
    for name, snapshot in sorted(snapshots.items()):
        available = snapshot.node.capacity - snapshot.reserved
        nodes[name] = replace(
            snapshot.node, capacity=Resources(max(available.cpu_pct, 0), max(available.memory_mib, 0))
        )
    instances = {vm.spec.id: vm for name in nodes for vm in snapshots[name].instances}
    for spec in (vm for ve in survey.ves for vm in ve.vms if vm.leased and vm.id in instances):
        # A failover needs the pending memory. The VM's present host does not.
        now = instances[spec.id]
        if now.node and (more := Resources(0.0, spec.plain_mib - now.spec.plain_mib)).memory_mib > 0:
            instances[spec.id] = replace(now, demand=now.demand + more)
            nodes[now.node] = replace(nodes[now.node], capacity=nodes[now.node].capacity + more)
    rules = [rule for vm in instances.values() for rule in vm.spec.constraints]
    diskless = Configuration(nodes, {name: replace(vm, disk_mib=0) for name, vm in instances.items()})
    problem = problem_of(diskless, rules, overload=True)
    # A VM that boots may have another processor than one that moves.
    booting = {
        name: replace(vm, spec=cold(vm.spec), node=None, state=VmState.READY, disk_mib=0)
        for name, vm in instances.items()
    }
    # Only a migrating VM needs free space for its whole disks.
    moving, at_boot = (shortage_bans(Configuration(nodes, vms)) for vms in (instances, booting))
    superseded = set(shortage_bans(diskless))
    others = (rule for rule in problem.constraints if rule not in superseded)
    at_boot = tuple(
        replace(rule, vms=vms)
        for rule in at_boot
        if (vms := tuple(vm for vm in rule.vms if instances[vm].node not in rule.nodes))
    )
    copies = {
        vm.id: copies_of(vm, lineages)
        for ve in survey.ves
        for vm in ve.vms
        if vm.leased and not fails_over_from_store(ve, vm, lineages)
    }
    for host, view in ((name, it) for name in nodes for it in snapshots[name].vms):
        lacks_space = caveat_of(view.caveat, view.at_risk) is Caveat.NO_FAILOVER_SPACE
        if lacks_space and view.instance.spec.id in copies:
            copies[view.instance.spec.id] = ((host,),)
    return Exposure(
        write_problem(replace(problem, constraints=(*others, *at_boot))).decode(),
        moving,
        tuple(name for name, vm in instances.items() if not vm.spec.leased),
        copies,
        voters,
        tuple(
            sorted({*survey.silent, *survey.lost, *voters, *(n for n, _ in survey.away.values())} - {*nodes})
        ),
    )
