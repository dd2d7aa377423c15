"""Plans one VM's migration to a site, if a host there has capacity and all hard rules allow it."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.common.plain import listed
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, instances_of, locations
from lucos.environments.placement import ask_solver, move_problem
from lucos.model import Instance, Migrate, VirtualEnvironment
from lucos.model.migration_cost import pool_obstacle
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import POLICY, holding

HOSTS_MAX = 16
BUSY_MAX = 2


async def plan_move(
    ctx: TrackerContext, ve: VirtualEnvironment, vm: str, site: str, known: Iterable[str]
) -> Migrate:
    """`known` are hosts of the site, maybe outside the view. Raises `LucError` if the VM must stay."""
    survey = await ctx.survey(ve.name, known)
    try:
        return await _plan(ctx, survey, ve, vm, site)
    except _NoCapacity:
        if not survey.partial:
            raise
    return await _plan(ctx, await ctx.survey(), ve, vm, site)


class _NoCapacity(Refused):
    pass


async def _plan(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, vm: str, site: str) -> Migrate:
    if find_ve(survey, ve.name) != ve:
        raise Busy(f"{ve.name} is being changed")
    instances, where = instances_of(survey, ve.name), locations(survey)
    if missing := [
        each.id for each in ve.on if each.id not in instances and (ve.constraints or each.id == vm)
    ]:
        raise Refused(f"no host reports {listed(missing, 3)}")
    instance = instances[vm]
    there = [s for _, s in sorted(survey.snapshots.items()) if s.node.site.lower() == site]
    if there and all(s.node.refusal(ve.name) for s in there):
        raise _NoCapacity(there[0].node.refusal(ve.name))
    takers = [s for s in there if _spare_pct(s, instance) >= 0 and s.node.name != where[vm]]
    if not takers:
        raise _NoCapacity("no host there has capacity for it" if there else "no host there answers")
    takers.sort(key=lambda s: (s.node.name != instance.replica, s.busy, -_spare_pct(s, instance)))
    # Rules may allow only hosts that are far down this order.
    hosts = [s.node.name for s in (takers if instance.spec.constraints else takers[:HOSTS_MAX])]
    needed = {*hosts, *(where[each] for each in instances)}
    survey = replace(survey, snapshots={node: survey.snapshots[node] for node in sorted(needed)})
    pose = partial(move_problem, ve=ve, vm=vm, hosts=tuple(hosts))
    posed = await ask_solver(ctx.calls, survey, pose, None, 0.0)
    if posed.failure:
        raise Refused(posed.failure)
    actions = posed.actions
    if len(actions) != 1 or not isinstance(actions[0], Migrate):
        raise Refused("no single migration brings it there")
    for node in (actions[0].source, actions[0].destination):
        if survey.snapshots[node].busy >= BUSY_MAX:
            raise Busy(f"{node} is busy with other migrations")
    return actions[0]


class Busy(Refused):
    """A temporary refusal: the migration can be retried soon."""


def _spare_pct(host: Snapshot, vm: Instance) -> float:
    """The CPU that the host would have left beyond its headroom; negative if it cannot take the VM."""
    free = host.node.capacity - host.reserved - holding(host.instances) - vm.demand
    if (
        host.node.refusal(vm.spec.ve)
        or pool_obstacle(vm, host.node)
        or free.memory_mib < 0
        or host.violation
        or host.node.draining
        or not host.node.online
    ):
        return -1.0
    return free.cpu_pct - POLICY.packing * host.node.capacity.cpu_pct
